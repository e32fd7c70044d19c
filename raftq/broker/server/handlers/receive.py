"""Handles RECEIVE: validates it, and responds with the messages.

A receive that waits is a long poll in the leader's memory (`dispatch.py`). It costs no log entry, and ends
with its connection, its timeout or the leadership. A *watch* is a receive with `notify_only`: it is told
that a message is ready, and takes none.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from raftq.base import last_release
from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import MAX_RECEIVE_BYTES, MAX_RECEIVE_MESSAGES, MAX_WAIT_US, VISIBILITY_US_MAX
from raftq.base.observability.histogram import Histogram
from raftq.base.wire import control, requests
from raftq.base.wire.errors import Moved
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.refusals import missing_subscription
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.replies import Delivery
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.handlers.delivered_batches import OpenBatches, OwnEntry, just_published, only_delivered, stored
from raftq.broker.server.handlers.dispatch import NOTHING, ReceiveDispatcher
from raftq.broker.server.handlers.forwarded import ForwardedReceives
from raftq.broker.server.handlers.own_messages import may_read_all
from raftq.broker.server.handlers.relay.receives import RelayedReceives
from raftq.broker.server.handlers.relay.sending import RequestRelay
from raftq.broker.server.handlers.standbys import check_in_service
from raftq.broker.server.handlers.waiting import WaitingReceive
from raftq.broker.server.routing.answering import EarlyResponse
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.broker.server.subscriptions.queue_use import QueueUse
from raftq.broker.server.subscriptions.upkeep import SubscriptionUpkeep, Work
from raftq.errors import Busy, InvalidArgument, QueueNotFound, RaftqError, SessionExpired
from raftq.log.host import Group


class ReceiveHandler:
    """Handles RECEIVE."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        calls: NodeCalls,
        stats: NodeStats,
        relay: RequestRelay,
        arriving_bytes: Callable[[QueueId], int],
    ) -> None:
        self._relay = relay
        # For partitions that have moved to other groups.
        self._relayed = RelayedReceives(relay, self._serve)
        self._forwarded = ForwardedReceives(context, router)  # For groups that another node leads.
        self._context = context
        self._router = router
        self._stats = stats
        self._recent = OpenBatches()
        self.dispatcher = ReceiveDispatcher(context, self._respond, self._prepare, arriving_bytes)
        self.queue_use = QueueUse(context, calls)
        self.queue_use.waiters.append(self.dispatcher.has_waiters)
        self.upkeep = SubscriptionUpkeep(context, calls, self.dispatcher.find, self.queue_use)
        self.delivery_ages = Histogram()
        router.serve(FrameKind.RECEIVE, self.handle)
        context.events.led.listen(self._led)
        context.events.deposed.listen(self.dispatcher.deposed)
        context.events.metadata_changed.listen(self._queues_changed)
        context.events.closed.listen(self.dispatcher.stop)

    def handle(self, request: Request) -> None:
        receive = requests.decode_receive(request.body)
        request.is_long_poll |= receive.wait_us > 0  # A request may start over without its wait.
        group = self._router.leading(self._router.queue_group(receive.group))
        if group is None:
            request.receives = receive
            self._forwarded.forward(request, receive)
            return
        request.free_memory()  # It may have reserved for forwarding before this node was elected.
        _check(receive)
        check_in_service(self._context.metadata, group, receive.queue)  # Refuses a standby queue.
        if receive.queue in self._context.metadata.restoring:
            raise Busy(f"queue {receive.queue} is moving into its group; retry", retry_after=0.1, reason="moving")
        request.receives = receive
        if machine_of(group).has_moves or receive.queue in self._context.metadata.placements:
            self._relayed.handle(group, request, receive)
        else:
            self._serve(group, request, receive)

    def _serve(self, group: Group, request: Request, receive: requests.Receive) -> None:
        """Handle a request with the partitions that are in service in its group."""
        machine, key = machine_of(group), (receive.group, receive.queue, receive.subscription)
        if not (machine.has_queue(receive.queue) or self._relay.is_moving(group, receive.queue)):
            self._refuse(request, receive)
        # A client passes on a notification that it cannot use.
        elif receive.notify_only and not (receive.max_messages or receive.wait_us):
            self.dispatcher.available(*key, notify=1)
            request.answer(FrameKind.DELIVERED, *NOTHING)
        elif work := self.upkeep.needs(group, receive.queue, receive.subscription):
            self._serve_after(work, group, request, receive)
        elif self._misses_partitions(receive):
            request.fail(Moved())
        elif receive.notify_only:
            self.dispatcher.wait(group, request, receive)
        else:
            self._receive(group, request, receive)

    def _refuse(self, request: Request, receive: requests.Receive) -> None:
        """Fail a receive from a queue that this group does not have. Raises: QueueNotFound."""
        metadata = self._context.metadata.machine
        if metadata is not None and metadata.was_deleted(receive.queue):
            request.fail(QueueNotFound(f"queue {receive.queue} was deleted"))
        elif metadata is not None and metadata.group_of(receive.queue, PartitionNumber(0)) is not None:
            request.fail(Busy(f"queue {receive.queue} is being created"))
        else:
            problem = f"group {receive.group} hosts no partition of queue {receive.queue}"
            raise QueueNotFound(problem)

    def _serve_after(self, work: Work, group: Group, request: Request, receive: requests.Receive) -> None:
        """Complete or renew the subscription, and then handle the request again."""

        def done(error: RaftqError | None) -> None:
            if request.is_answered:
                return
            if error is None:
                self._router.handle(request)
            else:
                request.fail(error)

        name = control.check_subscription(receive.subscription)
        if work == "create" and not _asks_to_create(receive):
            work = "complete"  # That fails unless another partition has the subscription.
        self.upkeep.start(work, group, receive.queue, name, done)

    def _receive(self, group: Group, request: Request, receive: requests.Receive) -> None:
        machine = machine_of(group)
        if not machine.session_exists(receive.session):
            raise SessionExpired("the group no longer has this session; open a new one")
        # The session has a reply to this request number.
        if machine.knows_number(receive.session, receive.number):
            self.dispatcher.deliver(group, request, receive, is_retry=True)
        elif receive.wait_us:
            self.dispatcher.wait(group, request, receive)
        elif machine.has_ready(receive.queue, receive.subscription):
            self.dispatcher.deliver(group, request, receive)
        elif not _is_blocked(machine, receive):
            request.answer(FrameKind.DELIVERED, *NOTHING)
        elif group.proposals.is_pending:
            self.dispatcher.deliver(group, request, receive)
        else:
            self._context.loop.call_soon(self._receive_blocked, group, request, receive)

    def _receive_blocked(self, group: Group, request: Request, receive: requests.Receive) -> None:
        """Serve a receive that was put off by one loop iteration because its messages are blocked by their keys.

        The ack that unblocks a key often follows the receive in one write, and the two can then share an entry.
        """
        if group.proposals.is_pending and not request.is_cancelled:
            self.dispatcher.deliver(group, request, receive)
        else:
            request.answer(FrameKind.DELIVERED, *NOTHING)

    def _prepare(
        self, waiter: WaitingReceive, deliveries: tuple[Delivery, ...], entry: OwnEntry | None
    ) -> EarlyResponse | None:
        """Encode the response to a predicted delivery; None leaves it to `_respond`."""
        if waiter.request.flush is None:
            return None
        reply = just_published(entry, deliveries) if entry and self._may_read_all(waiter) else None
        if reply is None and _are_applied(waiter.waiters.machine, deliveries):
            with suppress(RaftqError):
                reply = self._from_log(waiter, deliveries)
        if reply is None:
            return None
        waiter.prepared = reply
        return EarlyResponse(waiter.request, FrameKind.DELIVERED, requests.encode_delivered(reply))

    def _respond(self, waiter: WaitingReceive, deliveries: tuple[Delivery, ...], entry: OwnEntry | None) -> None:
        """Respond with applied deliveries, unless that was done early, and count them."""
        group, request, reply = waiter.waiters.group, waiter.request, waiter.prepared
        if not request.is_answered:
            reply = just_published(entry, deliveries) if entry and self._may_read_all(waiter) else None
            try:
                reply = reply or self._from_log(waiter, deliveries)
            except RaftqError as damage:
                request.fail(damage)
                return
            parts = requests.encode_delivered(reply, with_failures=waiter.receive.failures)
            request.answer(FrameKind.DELIVERED, *parts)
        if reply is not None and reply.batches:
            self.delivery_ages.observe(max(group.raft.log_time() - reply.batches[0].log_time, 0))
        for _, queue, partition, subscription, _, ranges, _, _ in deliveries:
            messages = sum([stop - start for start, stop, _ in ranges])
            self._stats.counts.delivered(queue, partition, subscription, messages)

    def _may_read_all(self, waiter: WaitingReceive) -> bool:
        request = waiter.request
        return not request.user_id or may_read_all(request, self._context.metadata.name_of(waiter.receive.queue))

    def _from_log(self, waiter: WaitingReceive, deliveries: tuple[Delivery, ...]) -> requests.Delivered:
        group, receive = waiter.waiters.group, waiter.receive
        if self._may_read_all(waiter):
            return stored(group, deliveries, self._recent, waiter.request.response_room, merges=receive.merges)
        queue = self._context.metadata.name_of(receive.queue)
        return only_delivered(group, deliveries, self._recent, queue, merges=receive.merges)

    def _misses_partitions(self, receive: requests.Receive) -> bool:
        """Whether a watch states a partition count, and the queue has grown beyond it."""
        if not (receive.notify_only and receive.prefetch):
            return False
        return self._context.metadata.group_of(receive.queue, PartitionNumber(receive.wanted)) is not None

    # --- Events -------------------------------------------------------------------------------

    def _led(self, group: Group) -> None:
        if isinstance(group.machine, QueueMachine):
            group.proposals.trailer = partial(self.dispatcher.trailer, group)

    def _queues_changed(self) -> None:
        """End the receives of queues that were deleted or moved, and the watches of those that have grown."""
        machine, dispatcher = self._context.metadata.machine, self.dispatcher
        assert machine is not None, "called after a metadata change"
        for waiters in list(dispatcher.subscriptions(self._context.metadata.changed)):
            if machine.was_deleted(waiters.queue):
                for waiter in waiters.all():
                    dispatcher.fail(waiter, QueueNotFound(f"queue {waiters.queue} was deleted"))
            elif (queue := machine.queue_by_id(waiters.queue)) is None:
                continue
            elif queue.placement != waiters.placement:
                waiters.placement = queue.placement
                dispatcher.interrupt(waiters)
            elif queue.has_grown:
                for waiter in waiters.all():
                    if self._misses_partitions(waiter.receive):
                        dispatcher.fail(waiter, Moved())

    def moved(self, group: Group, queue: QueueId) -> None:
        """Make the queue's waiting receives start again, because a moving partition has closed or opened here."""
        for waiters in list(self.dispatcher.subscriptions([queue])):
            if waiters.group is group:
                self.dispatcher.interrupt(waiters)

    def available(self, group: Group, queue: QueueId, subscription: str) -> None:
        """Wake the subscription's waiting receives, because messages may have become ready."""
        self.dispatcher.available(group.group, queue, subscription)

    def ended(self, group: Group, queue: QueueId, subscription: str) -> None:
        """Fail the waiting receives of a deleted subscription."""
        if waiters := self.dispatcher.find(group.group, queue, subscription):
            name = self._context.metadata.name_of(queue) or str(queue)
            for waiter in waiters.all():
                if waiter.receive.existing:
                    self.dispatcher.fail(waiter, missing_subscription(name, subscription))
                else:
                    waiter.request.cancel()

    def waiting(self, group: GroupId, queue: QueueId, subscription: str) -> int:
        """The number of consumers that wait on the subscription. This counts them one by one."""
        waiters = self.dispatcher.find(group, queue, subscription)
        return waiters.consumers() if waiters else 0


def _asks_to_create(receive: requests.Receive) -> bool:
    is_first = not receive.existing or (receive.notify_only and not receive.wait_us)
    return is_first and last_release.RECEIVES_CREATE


def _are_applied(machine: QueueMachine, deliveries: tuple[Delivery, ...]) -> bool:
    """Whether applied entries hold the messages. The log's index may not have later ones yet."""
    return all(
        stop <= (machine.next_offset(each.queue, each.partition) or 0)
        for each in deliveries
        for _, stop, _ in each.ranges
    )


def _is_blocked(machine: QueueMachine, receive: requests.Receive) -> bool:
    """Whether a subscription with nothing deliverable has messages that wait for earlier ones of their keys."""
    for partition in machine.partitions_of(receive.queue):
        subscription = partition.subscriptions.get(receive.subscription)
        if subscription is not None and subscription.ready_queue.messages:
            return True
    return False


def _check(receive: requests.Receive) -> None:
    if receive.wait_us > MAX_WAIT_US:
        raise InvalidArgument(f"wait must be at most {MAX_WAIT_US // 1000000} s")
    if receive.notify_only:
        return
    if receive.wanted > receive.number:
        raise InvalidArgument("a receive's `wanted` must not exceed its `number`")
    if not 1 <= receive.max_messages <= MAX_RECEIVE_MESSAGES:
        raise InvalidArgument(f"max_messages must be 1 to {MAX_RECEIVE_MESSAGES}")
    if not 1 <= receive.max_bytes <= MAX_RECEIVE_BYTES:
        raise InvalidArgument(f"max_bytes must be 1 to {MAX_RECEIVE_BYTES}")
    if receive.visibility_us > VISIBILITY_US_MAX:
        raise InvalidArgument(f"visibility must be at most {VISIBILITY_US_MAX // 1000000} s")
