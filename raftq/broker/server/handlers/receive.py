"""Handles RECEIVE: validates it, and responds with the messages.

A receive that waits is a long poll in the leader's memory (`receive_dispatch.py`). It costs no log entry, and ends
with its connection, its timeout or the leadership. A *watch* is a receive with `notify_only`: it is told
that a message is ready, and takes none.

The queue's partitions may be moving, or have moved, to other groups. A request's `placement` is the version of their
assignment to groups that its client knows. A consumer that must stay in one group names partitions instead. That group
takes messages for it from other groups, under guest sessions (`move_relay.py`).

Rules for moved partitions:

1. A request that names partitions and no placement is for those, wherever they are now. Any other is for its
   group's own partitions, and fails with Moved if its placement is outdated.
2. Before it takes anything from another group, a receive looks there for what an earlier attempt with the
   same request number got.
3. One response has the messages of one group, so that a transaction can acknowledge all of them.
4. While a move has fenced a partition, a receive waits rather than report an empty queue. If a group stays
   unavailable, the others are served without it.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from itertools import starmap
from struct import Struct
from typing import Any, Final

from xxhash import xxh3_64_intdigest

from raftq.base import last_release
from raftq.base.ids import GroupId, PartitionNumber, QueueId, SessionId
from raftq.base.limits import (
    MAX_PARTITIONS,
    MAX_RECEIVE_BYTES,
    MAX_RECEIVE_MESSAGES,
    MAX_WAIT_US,
    SECOND,
    VISIBILITY_US_MAX,
)
from raftq.base.observability.histogram import Histogram
from raftq.base.task_groups import finish_all
from raftq.base.wire import names, requests
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import Moved
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.refusals import missing_subscription
from raftq.base.wire.requests import Delivered, Receive
from raftq.broker.metadata import Queue
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.replies import Delivery
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.handlers.delivered_batches import (
    OpenBatches,
    OwnEntry,
    just_published,
    may_read_all,
    only_delivered,
    shown_name,
    stored,
)
from raftq.broker.server.handlers.forwarded_polls import ForwardedReceives
from raftq.broker.server.handlers.move_relay import (
    FAILURES,
    HOLD_US,
    RelayCaller,
    RequestRelay,
    attached,
    without_leader_hint,
)
from raftq.broker.server.handlers.receive_dispatch import NOTHING, ReceiveDispatcher, WaitingReceive
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.request import EarlyResponse, Request, Subrequest
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.hosted_partitions import check_in_service
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.broker.server.subscriptions.subscription_upkeep import SubscriptionUpkeep, Work
from raftq.broker.server.subscriptions.use_records import QueueUse
from raftq.errors import Busy, InvalidArgument, QueueNotFound, RaftqError, SessionExpired
from raftq.log.host import Group
from raftq.log.machine import Buffer

_PREFERENCE_US: Final = SECOND // 4
"""For this long a session prefers one partition, so that the receives of a transaction stay together."""

_LEFT_OUT_US: Final = 5 * SECOND
_FENCED_WATCH_US: Final = SECOND // 4
_NO_PARTITION: Final = PartitionNumber(MAX_PARTITIONS)
_ORDER: Final = Struct("<qQI")

Serve = Callable[[Group, Request, Receive], None]
RelayedWork = Callable[[Group, Request, Receive], Coroutine[Any, Any, None]]
GuestStates = dict[GroupId, ops.GuestSurvey]


class RelayedReceives:
    """Routes the receives of moved queues. `serve_here` serves one from its own group's partitions."""

    def __init__(self, relay: RequestRelay, serve_here: Serve) -> None:
        self._relay = relay
        self._serve_here = serve_here
        self._incomplete_until: dict[tuple[GroupId, QueueId], int] = {}
        """Until when receives do not wait for the unavailable partitions of a queue."""

    def handle(self, group: Group, request: Request, receive: Receive) -> None:
        queue = self._relay.router.metadata().queue_by_id(receive.queue)
        # Such a request passes on a notification that its client cannot use.
        is_passing_on = receive.notify_only and not (receive.max_messages or receive.wait_us)
        if queue is None or is_passing_on:
            self._serve_here(group, request, receive)
        elif not receive.notify_only and self._is_retry(group, receive):
            self._serve_later(self._repeat, group, request, receive)
        elif not self._relay.is_moving(group, receive.queue):
            self._serve_here(group, request, receive)
        else:
            try:
                self._route(group, request, receive, queue)
            except FAILURES as error:
                request.fail(error)

    def _serve_later(self, work: RelayedWork, group: Group, request: Request, receive: Receive) -> None:
        try:
            # This fails if the session has expired, or is bound to a newer connection.
            attached(group, receive.session, receive.attachment)
        except SessionExpired as error:
            request.fail(error)
        else:
            work_on_it = partial(work, group, request, receive)
            self._relay.serve_command(group, request, receive, work_on_it)

    def _is_retry(self, group: Group, receive: Receive) -> bool:
        """Whether a client's own session, or one of its guests here, has a reply to this number."""
        machine = machine_of(group)
        session = machine.session(receive.session)
        if session is None or session.guest is not None:
            return False
        guests = machine.guests_of(self._relay.origin(group), session.id)
        return any(receive.number in each.replies for each in (session, *guests))

    def _route(self, group: Group, request: Request, receive: Receive, queue: Queue) -> None:
        if _is_outdated(receive, queue):
            raise Moved
        wanted = self._wanted(group, receive, queue)
        # `fenced` is the error for the partitions that no group serves just now.
        by_group, fenced = self._relay.places(group, queue.queue, wanted)
        is_elsewhere = _follows_partitions(receive) and any(each != group.group for each in by_group)
        waits = bool(receive.wait_us or receive.notify_only)
        if is_elsewhere and receive.notify_only:
            self._relay.serve(request, partial(self._notify, group, request, receive))
        elif is_elsewhere or (fenced and not waits and not _is_guest(group, receive)):
            self._serve_later(self._receive, group, request, receive)
        elif fenced and not waits:
            raise fenced
        else:
            self._serve_here(group, request, receive)

    def _wanted(self, group: Group, receive: Receive, queue: Queue) -> list[PartitionNumber]:
        if _follows_partitions(receive):
            return list(receive.partitions)
        own = self._relay.own_partitions(group, queue)
        return [each for each in own if not receive.partitions or each in receive.partitions]

    # --- Deliveries ---------------------------------------------------------------------------

    async def _repeat(self, group: Group, request: Request, receive: Receive) -> None:
        """Serve a retried receive with what it got before, which may have passed to guest sessions since."""

        async def attempt() -> Delivered | None:
            known = self._relay.former_partitions(group, self._relay.queue(receive.queue))
            caller = self._relay.caller(group, receive.session, receive.attachment)
            states, problem = await self._query_groups(group, receive, caller, known)
            if problem is not None:
                raise problem
            return _already_delivered(states)

        if (delivered := await self._relay.retry(attempt)) is not None:
            parts = requests.encode_delivered(delivered, with_failures=receive.failures)
            request.answer(FrameKind.DELIVERED, *parts)
        else:
            self._route(group, request, receive, self._relay.queue(receive.queue))

    async def _receive(self, group: Group, request: Request, receive: Receive) -> None:
        now = self._relay.context.now
        until = now() + receive.wait_us
        while True:
            attempt = partial(self._take, group, request, receive, now() + HOLD_US // 2)
            found = await self._relay.retry(attempt)
            if found is None and _is_outdated(receive, self._relay.queue(receive.queue)):
                raise Moved
            if found is not None or request.is_cancelled or now() >= until:
                break
            await self._watch(group, request, receive._replace(wait_us=until - now()))
        request.answer(FrameKind.DELIVERED, *(NOTHING if found is None else [found]))

    async def _take(self, group: Group, request: Request, receive: Receive, waits_until: int) -> Buffer | None:
        """Make one attempt to take messages. Return the body of a DELIVERED that has some, or None."""
        queue, now = self._relay.queue(receive.queue), self._relay.context.now()
        if _is_outdated(receive, queue):
            return None
        caller = self._relay.caller(group, receive.session, receive.attachment)
        states, problem = await self._query_groups(group, receive, caller, self._wanted(group, receive, queue))
        if (delivered := _already_delivered(states)) is not None:
            return b"".join(requests.encode_delivered(delivered, with_failures=receive.failures))
        key = (group.group, queue.queue)
        keeps_waiting = problem is not None and now >= self._incomplete_until.get(key, 0)
        if problem is None:
            self._incomplete_until.pop(key, None)
        elif keeps_waiting and now >= waits_until:
            self._incomplete_until[key], keeps_waiting = now + _LEFT_OUT_US, False
        elif keeps_waiting and _follows_partitions(receive) and queue.placement:
            raise problem  # An earlier attempt may have taken messages there.
        for target, partitions in self._candidates(group, receive, states):
            relayed = receive._replace(group=target, partitions=partitions, placement=queue.placement, wait_us=0)
            body = await self._take_from(group, request, caller, relayed)
            if body is not None and requests.decode_delivered(body).deliveries:
                return body
        if problem is not None and (keeps_waiting or not any(s["hosted"] for s in states.values())):
            raise problem
        return None

    async def _query_groups(
        self, group: Group, receive: Receive, caller: RelayCaller, partitions: list[PartitionNumber]
    ) -> tuple[GuestStates, Exception | None]:
        """Query this group and those of the partitions for ready and already delivered messages.

        Returns their responses, and the reason if any is missing.
        """
        by_group, fenced = self._relay.places(group, receive.queue, partitions)
        problems: list[Exception] = [fenced] if fenced else []
        states: GuestStates = {}

        async def query(target: GroupId, asked: list[PartitionNumber]) -> None:
            fields = ops.SURVEY_GUESTS(
                group=target, queue=receive.queue, partitions=asked, origin=caller.origin,
                subscription=receive.subscription, session=caller.session, number=receive.number,
            )  # fmt: skip
            try:
                state = states[target] = await self._relay.call(fields)
            except FAILURES as error:
                if isinstance(error, RaftqError) and not error.retriable:
                    raise
                problems.append(Busy(str(error), reason=error.reason) if isinstance(error, RaftqError) else error)
                return
            if len(state["hosted"]) < len(asked):
                problems.append(Moved())
            if state["missing"] and not state["delivered"]:  # Partitions lack the subscription.
                # A short watch completes or renews the subscription, as the receive itself would.
                watch = _as_watch(receive._replace(wait_us=1), target, asked, self._relay.queue(receive.queue))
                await _body(self._send(group, None, watch))
                state["ready"] += state["missing"]

        await finish_all(starmap(query, ({group.group: []} | by_group).items()))
        return states, next(iter(problems), None)

    def _candidates(
        self, group: Group, receive: Receive, states: GuestStates
    ) -> list[tuple[GroupId, tuple[PartitionNumber, ...]]]:
        """Where messages are ready, in the order to try. A guest takes from one partition only."""
        period = self._relay.context.now() // _PREFERENCE_US
        ready = [(each, target) for target, state in states.items() for each in state["ready"]]
        ready.sort(key=lambda each: xxh3_64_intdigest(_ORDER.pack(period, receive.session, each[0])))
        here = tuple(states[group.group]["hosted"]) if group.group in states else ()
        found = ((target, here if target == group.group else (each,)) for each, target in ready)
        return list(dict.fromkeys(found))

    async def _take_from(
        self, group: Group, request: Request, caller: RelayCaller, receive: Receive
    ) -> memoryview | None:
        async def send(session: SessionId) -> memoryview | None:
            if request.is_cancelled:
                return None  # Its session's deliveries may have been requeued already.
            return await _body(self._send(group, request, receive._replace(session=session)))

        if receive.group == group.group:
            return await send(caller.session)
        key = (receive.queue, receive.partitions[0])
        return await self._relay.as_guest(caller, receive.group, key, send)

    def _send(self, group: Group, parent: Request | None, receive: Receive) -> Subrequest:
        sent = Subrequest(parent, FrameKind.RECEIVE, *requests.encode_receive(receive))
        if receive.group != group.group:
            self._relay.router.handle(sent.request)
        elif group.leading:
            self._serve_here(group, sent.request, receive)
        else:
            sent.request.fail(group.redirect())
        return sent

    # --- Watches ------------------------------------------------------------------------------

    async def _notify(self, group: Group, request: Request, receive: Receive) -> None:
        if await self._watch(group, request, receive):
            request.answer(FrameKind.READY)
        else:
            request.answer(FrameKind.DELIVERED, *NOTHING)

    async def _watch(self, group: Group, request: Request, receive: Receive) -> bool:
        """Watch in every group that has a wanted partition. Returns whether a message may be ready.

        The watch in this group ends with Moved when the placement changes or the queue grows.
        """
        queue = self._relay.queue(receive.queue)
        by_group, fenced = self._relay.places(group, queue.queue, self._wanted(group, receive, queue))
        by_group.setdefault(group.group, [_NO_PARTITION])
        if fenced:
            receive = receive._replace(wait_us=min(receive.wait_us, _FENCED_WATCH_US))
        watches = [
            self._send(group, request, _as_watch(receive, target, partitions, queue))
            for target, partitions in by_group.items()
        ]
        ended: asyncio.Future[Subrequest | None] = self._relay.context.loop.create_future()

        def end(watch: Subrequest | None, _: object = None) -> None:
            if not ended.done():
                ended.set_result(watch)

        for watch in watches:
            watch.response.add_done_callback(partial(end, watch))
        request.on_cancel = partial(end, None)
        try:
            first = None if request.is_cancelled else await ended
        finally:
            for watch in watches:
                watch.request.cancel()
        if first is None:
            return False
        await _body(first)
        return fenced is not None or first.response.result()[0] == FrameKind.READY


async def _body(sent: Subrequest) -> memoryview:
    with without_leader_hint():
        return await sent.body()


def _is_outdated(receive: Receive, queue: Queue) -> bool:
    return receive.placement < queue.placement and not _follows_partitions(receive)


def _follows_partitions(receive: Receive) -> bool:
    return bool(receive.partitions) and not receive.placement


def _is_guest(group: Group, receive: Receive) -> bool:
    """Whether the session is a guest. An unknown one is: it has left with its partition, or will arrive."""
    session = machine_of(group).session(receive.session)
    return session is None or session.guest is not None


def _as_watch(receive: Receive, target: GroupId, partitions: list[PartitionNumber], queue: Queue) -> Receive:
    # In a watch, `prefetch` and `wanted` ask for Moved when the queue grows.
    return receive._replace(
        group=target, partitions=tuple(partitions), placement=queue.placement, notify_only=True,
        prefetch=receive.notify_only and receive.prefetch,
    )  # fmt: skip


def _already_delivered(states: GuestStates) -> Delivered | None:
    """What an earlier attempt has delivered."""
    bodies = [each["delivered"] for each in states.values() if each["delivered"]]
    found = [requests.decode_delivered(memoryview(each)) for each in bodies]
    deliveries = tuple(delivery for each in found for delivery in each.deliveries)
    batches = tuple(stored for each in found for stored in each.batches)
    return Delivered(deliveries, batches) if deliveries else None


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

        name = names.check_subscription(receive.subscription)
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
        shown = partial(shown_name, self._context, waiter.request.principal, queue)
        return only_delivered(group, deliveries, self._recent, queue, shown=shown, merges=receive.merges)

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
