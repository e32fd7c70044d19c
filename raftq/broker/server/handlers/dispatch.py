"""Matches messages with the receives that wait for them, and proposes DELIVER commands.

It runs on a group's leader, for `receive.py`.

A waiting receive is credit, as in AMQP: the consumer's permission to deliver up to `max_messages`. When the
group builds an entry that publishes to a subscription with credit, or that may unblock one of its keys, a
DELIVER command ends that entry. Messages that become ready in any other way get a DELIVER in the next entry.

A *watch* is a receive that only wants a notification. It gets READY for a message that no credit covers.

Rules:

1. The leader only predicts what is ready; applying DELIVER decides who gets it. Credit that got
   nothing waits again, at the front.
2. No receive is in two DELIVER commands at once, and one that is in a DELIVER responds only with
   its result, which may be sent early if it is certain (`log/host/proposals/predicted.py`). So the
   response to a cancelled receive says for certain what it got.
3. Credit comes before watches, and each is served oldest first.
4. One watch is notified for each uncovered message. A client that cannot use its notification
   passes it on. If it does neither, a timer notifies the next.
5. A receive enters a DELIVER only once memory is reserved for its response. So nothing is delivered
   that cannot be sent, and no visibility timeout runs while a receive waits for memory.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Final

from raftq.base.ids import GroupId, Index, Micros, QueueId
from raftq.base.limits import APPLY_BUDGET_US
from raftq.base.wire import requests
from raftq.base.wire.errors import Moved
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue import commands
from raftq.broker.queue.commands.peek import acked_queues
from raftq.broker.queue.producing.admit import QueueAdmission
from raftq.broker.queue.replies import Delivered, Delivery
from raftq.broker.server.context import NodeContext
from raftq.broker.server.handlers.delivered_batches import OwnEntry
from raftq.broker.server.handlers.waiting import ReceiveTimeouts, SubscriptionWaiters, WaitingReceive
from raftq.broker.server.routing.answering import EarlyResponse
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.response_sizes import delivery_need
from raftq.errors import RaftqError
from raftq.log.host import Group, LogPosition
from raftq.log.host.proposals.acks import Done
from raftq.log.host.proposals.predicted import PreparingCallback
from raftq.log.machine import Admission
from raftq.log.raft import Command

RECEIVES_PER_DELIVER: Final = 256
"""Receives per DELIVER command; a larger burst is split over several."""

_SPREAD_MAX: Final = 32
"""Up to this many messages are divided evenly. More fill whole receives: each gets the entire batch."""

_RETRY_SECONDS: Final = 0.025
"""While messages stay ready although receives wait, dispatch again at this interval."""

_SEARCHED_COMMANDS_MAX: Final = 16
"""The batches of a longer entry are read from the log, which has an index."""

_ALL: Final = 1 << 62

NOTHING: Final = requests.encode_delivered(requests.Delivered((), ()))

Respond = Callable[[WaitingReceive, tuple[Delivery, ...], OwnEntry | None], None]
Prepare = Callable[[WaitingReceive, tuple[Delivery, ...], OwnEntry | None], EarlyResponse | None]
"""Encodes a response before the DELIVER is applied. `OwnEntry` has that entry's publishes, still in memory."""


class ReceiveDispatcher:
    """Keeps the waiting receives of the groups that this node leads."""

    def __init__(
        self, context: NodeContext, respond: Respond, prepare: Prepare, arriving_bytes: Callable[[QueueId], int]
    ) -> None:
        self._arriving_bytes = arriving_bytes
        self._context = context
        self._loop = context.loop
        self._respond = respond
        self._prepare = prepare
        self._timeouts = ReceiveTimeouts(context, self._stop_waiting)
        self._groups: dict[GroupId, dict[QueueId, dict[str, SubscriptionWaiters]]] = {}
        self._chosen: dict[Group, list[WaitingReceive]] = {}
        """The receives for each group's next DELIVER."""
        self._changed: dict[SubscriptionWaiters, int] = {}
        """The subscriptions to dispatch, each with the most messages to notify watches of."""
        self._is_scheduled = False

    def find(self, group: GroupId, queue: QueueId, name: str) -> SubscriptionWaiters | None:
        queues = self._groups.get(group)
        subscriptions = queues.get(queue) if queues else None
        return subscriptions.get(name) if subscriptions else None

    def has_waiters(self, group: GroupId, queue: QueueId) -> bool:
        """Whether a receive waits on any subscription of the queue."""
        return any(self._groups.get(group, {}).get(queue, {}).values())

    def subscriptions(self, only: Collection[QueueId] | None = None) -> Iterator[SubscriptionWaiters]:
        """Yield the waiters of each subscription: of all queues, or `only` of these."""
        for queues in self._groups.values():
            for queue in queues if only is None else only:
                if queue in queues:
                    yield from queues[queue].values()

    # --- Requests -----------------------------------------------------------------------------

    def wait(self, group: Group, request: Request, receive: requests.Receive) -> None:
        """Respond to the receive once there are messages for it, or when its time is up."""
        waiter = self._waiter(group, request, receive)
        waiters = waiter.waiters
        # Unclaimed messages are ready and not expected by any DELIVER. `concerns` checks their partitions.
        has_messages = waiters.unclaimed() > 0 and waiters.concerns(waiter)
        if has_messages and receive.notify_only and not waiters.credits:
            request.answer(FrameKind.READY)
        elif has_messages and not receive.notify_only and not waiters.credits:
            self._choose_now(waiter)
        else:
            self._park(waiter)
            if has_messages:
                self._dispatch_soon(waiters, notify=int(receive.notify_only))
        self._forget_if_unused(waiters)

    def deliver(self, group: Group, request: Request, receive: requests.Receive, *, is_retry: bool = False) -> None:
        """Put the receive in a DELIVER, whether or not a message is ready."""
        waiter = self._waiter(group, request, receive)
        waiter.is_retry = is_retry
        self._choose_now(waiter)

    def _waiter(self, group: Group, request: Request, receive: requests.Receive) -> WaitingReceive:
        queue, name = receive.queue, receive.subscription
        waiters = self.find(group.group, queue, name)
        if waiters is None:
            # A queue's placement counts the moves of its partitions.
            waiters = SubscriptionWaiters(group, queue, name, self._context.metadata.placements.get(queue, 0))
            self._groups.setdefault(group.group, {}).setdefault(queue, {})[name] = waiters
        waiter = WaitingReceive(request, receive, waiters, self._context.now())
        request.on_cancel = partial(self._stop_waiting, waiter)
        return waiter

    def _choose_now(self, waiter: WaitingReceive) -> None:
        # Its share is the number of messages that it is expected to get.
        share = max(min(waiter.receive.max_messages, waiter.waiters.unclaimed()), 0)
        if self._choose(waiter, share):
            self._schedule()
        elif waiter.request.is_cancelled:
            # No second cancellation would take it out of the wait queue.
            self._stop_waiting(waiter)

    def _park(self, waiter: WaitingReceive, *, in_front: bool = False) -> None:
        if waiter.deadline <= self._context.now() or waiter.request.is_cancelled:
            waiter.request.answer(FrameKind.DELIVERED, *NOTHING)
            return
        waiter.request.free_memory()
        waiting = _waiting_with(waiter)
        waiting[waiter] = None
        if in_front:
            waiting.move_to_end(waiter, last=False)
        self._timeouts.add(waiter)

    def _unpark(self, waiter: WaitingReceive) -> None:
        _waiting_with(waiter).pop(waiter, None)
        waiter.waiters.without_memory.pop(waiter, None)
        self._timeouts.discard(waiter)

    def _stop_waiting(self, waiter: WaitingReceive) -> None:
        if not waiter.is_delivering and not waiter.request.is_answered:
            self._unpark(waiter)
            self._forget_if_unused(waiter.waiters)
            # An empty response would deny that the earlier attempt got messages.
            if waiter.is_retry:
                waiter.request.fail(self._context.buffers.responses.abandoned(outcome="unknown"))
            else:
                waiter.request.answer(FrameKind.DELIVERED, *NOTHING)

    def fail(self, waiter: WaitingReceive, error: BaseException) -> None:
        """End a waiting receive with an error."""
        self._unpark(waiter)
        self._forget_if_unused(waiter.waiters)
        waiter.request.fail(error)

    def interrupt(self, waiters: SubscriptionWaiters) -> None:
        """End the waiting receives with Moved, so that they start over; also those that a DELIVER leaves empty."""
        waiters.epoch += 1
        for waiter in waiters.all():
            self.fail(waiter, Moved())

    def _forget_if_unused(self, waiters: SubscriptionWaiters) -> None:
        if waiters.credits or waiters.watches or waiters.delivering or waiters.without_memory:
            return
        if waiters.timer is not None:
            waiters.timer.cancel()
            waiters.timer = None
        if self.find(waiters.group.group, waiters.queue, waiters.name) is waiters:
            queues = self._groups[waiters.group.group]
            del queues[waiters.queue][waiters.name]
            if not queues[waiters.queue]:
                del queues[waiters.queue]

    def deposed(self, group: Group) -> None:
        """Redirect the group's waiting receives to its new leader."""
        for subscriptions in self._groups.pop(group.group, {}).values():
            for waiters in subscriptions.values():
                for waiter in waiters.all():
                    self.fail(waiter, group.redirect())

    def stop(self) -> None:
        """Drop the receives without a response; their connections are closing."""
        for waiters in self.subscriptions():
            waiters.credits.clear()
            waiters.watches.clear()
            waiters.without_memory.clear()
            if waiters.timer is not None:
                waiters.timer.cancel()
        self._groups.clear()
        self._timeouts.stop()

    # --- Ready messages -----------------------------------------------------------------------

    def available(self, group: GroupId, queue: QueueId, name: str, *, notify: int = _ALL) -> None:
        """Dispatch soon, because messages may be ready. Watches are notified of at most `notify` of them."""
        waiters = self.find(group, queue, name)
        if waiters is not None and (waiters.credits or waiters.watches) and waiters.unclaimed() > 0:
            self._dispatch_soon(waiters, notify=notify)

    def _dispatch_soon(self, waiters: SubscriptionWaiters, *, notify: int) -> None:
        self._changed[waiters] = self._changed.get(waiters, 0) + notify
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._dispatch)

    def _dispatch(self) -> None:
        """Assign ready messages to credit, and propose the DELIVER that this loop iteration's receives share."""
        self._is_scheduled = False
        changed, self._changed = self._changed, {}
        for waiters, notify in changed.items():
            uncovered = self._use_credit(waiters, waiters.unclaimed())
            if uncovered > 0:
                self._notify(waiters, min(uncovered, notify))
                self._retry_later(waiters)
                self._forget_if_unused(waiters)
        chosen, self._chosen = self._chosen, {}
        for group, waiting in chosen.items():
            first = 0
            while first < len(waiting):
                count = _fitting(waiting[first : first + RECEIVES_PER_DELIVER])
                header, _, done = self._command(waiting[first : first + count])
                first += count
                group.propose(header, b"", done, reserve=True)

    def _use_credit(self, waiters: SubscriptionWaiters, messages: int) -> int:
        """Choose credit for this many messages; returns how many it does not cover."""
        # One key's messages go to one receive, however many they are.
        is_spread = 1 < messages <= _SPREAD_MAX and not waiters.is_by_key()
        left = len(waiters.credits)
        while messages > 0 and left:
            waiter, left = next(iter(waiters.credits)), left - 1
            if waiter.receive.partitions and not waiters.concerns(waiter):
                waiters.credits.move_to_end(waiter)
                continue
            share = -(-messages // len(waiters.credits)) if is_spread else messages
            share = min(share, waiter.receive.max_messages)
            self._unpark(waiter)
            if self._choose(waiter, share):
                messages -= share
                waiter.is_capped = is_spread and messages > 0  # It may take only its share.
        return messages

    def _choose(self, waiter: WaitingReceive, share: int) -> bool:
        """Put the receive in the next DELIVER. Returns False if it must wait for memory first."""
        if not self._reserve(waiter):
            return False
        waiters = waiter.waiters
        waiter.is_delivering, waiter.is_capped, waiter.share = True, False, share
        waiters.delivering += 1
        waiters.promised += share
        self._chosen.setdefault(waiters.group, []).append(waiter)
        return True

    def _reserve(self, waiter: WaitingReceive) -> bool:
        waiters, receive = waiter.waiters, waiter.receive
        need = delivery_need(
            waiters.machine.partitions_of(waiters.queue),
            waiters.name,
            max_messages=receive.max_messages,
            max_bytes=receive.max_bytes,
            arriving_bytes=self._arriving_bytes(waiters.queue),
        )
        if waiter.is_retry:
            # Its response cannot be made smaller. It goes first, because its deliveries are running.
            need = need._replace(least=need.wanted)
        on_turn = partial(self._memory_reserved, waiter)
        waiter.request.queue = waiters.queue
        granted = waiter.request.reserve(need, on_turn, in_front=waiter.is_retry)
        if not granted:
            waiters.without_memory[waiter] = None
            return False
        is_reduced = granted < need.wanted
        waiter.max_bytes = min(receive.max_bytes, granted) if is_reduced else receive.max_bytes
        return True

    def _memory_reserved(self, waiter: WaitingReceive) -> None:
        """Resume a receive that has waited for memory. Others may have taken the messages meanwhile."""
        waiters = waiter.waiters
        del waiters.without_memory[waiter]
        if waiter.receive.wait_us and not waiter.is_retry and waiters.unclaimed() <= 0:
            self._park(waiter, in_front=True)
            self._forget_if_unused(waiters)
        else:
            self._choose_now(waiter)

    def _notify(self, waiters: SubscriptionWaiters, messages: int) -> None:
        is_spread = messages <= _SPREAD_MAX
        left = len(waiters.watches)
        while messages > 0 and left and waiters.watches:
            waiter, left = next(iter(waiters.watches)), left - 1
            if waiter.receive.partitions and not waiters.concerns(waiter):
                waiters.watches.move_to_end(waiter)
                continue
            messages -= 1 if is_spread else max(waiter.receive.max_messages, 1)
            self._unpark(waiter)
            waiter.request.answer(FrameKind.READY)

    def _retry_later(self, waiters: SubscriptionWaiters) -> None:
        if waiters.timer is None and (waiters.credits or waiters.watches):
            waiters.timer = self._loop.call_later(_RETRY_SECONDS, self._retry, waiters)

    def _retry(self, waiters: SubscriptionWaiters) -> None:
        waiters.timer = None
        self.available(waiters.group.group, waiters.queue, waiters.name)

    # --- DELIVER commands ---------------------------------------------------------------------

    def trailer(
        self, group: Group, admission: Admission, entry: Sequence[Command], index: Index, log_time: Micros
    ) -> tuple[bytes, Done] | None:
        """Return a validated DELIVER to end the entry that is being built, if any receive can use one."""
        queues = self._groups.get(group.group)
        if not queues:
            return None
        assert isinstance(admission, QueueAdmission), "only queue groups have receives"
        published, acked = admission.publishing(), acked_queues(entry)
        for queue in published | acked if acked else published:
            if queue in admission.expiring:
                continue  # A TICK command must first expire its messages.
            for waiters in queues.get(queue, {}).values():
                if waiters.credits:
                    self._use_credit(waiters, waiters.unclaimed() + published.get(queue, 0))
                if waiters.credits and queue in acked:
                    self._expect_unblocked(waiters, min(acked[queue], waiters.blocked()))
        chosen = self._chosen.pop(group, None)
        if not chosen:
            return None
        count = _fitting(chosen[:RECEIVES_PER_DELIVER])
        if len(chosen) > count:
            self._chosen[group] = chosen[count:]
            self._schedule()
        is_short = len(entry) <= _SEARCHED_COMMANDS_MAX
        own = OwnEntry(entry, log_time) if published and is_short else None
        header, takers, done = self._command(chosen[:count], own)
        if admission.admit_deliver(header, takers, index):
            return header, done
        self._chosen[group] = chosen
        self._schedule()
        return None

    def _expect_unblocked(self, waiters: SubscriptionWaiters, messages: int) -> None:
        """Choose credit for messages that acks may unblock. They are not counted as promised."""
        while messages > 0 and waiters.credits:
            waiter = next(iter(waiters.credits))
            self._unpark(waiter)
            if self._choose(waiter, 0):
                messages -= waiter.receive.max_messages

    def _command(
        self, chosen: list[WaitingReceive], entry: OwnEntry | None = None
    ) -> tuple[bytes, list[commands.DeliverRequest], Done]:
        takers = [_taker(waiter) for waiter in chosen]
        applied = partial(self._applied, chosen, entry)
        done = PreparingCallback(applied, partial(self._predicted, chosen, entry), is_urgent=True)
        return commands.encode_deliver(takers), takers, done

    def _predicted(
        self, chosen: list[WaitingReceive], entry: OwnEntry | None, reply: object, _position: LogPosition
    ) -> list[EarlyResponse]:
        assert isinstance(reply, Delivered)
        responses = []
        for waiter, (_, _, deliveries, _) in zip(chosen, reply.results, strict=True):
            if deliveries and (response := self._prepare(waiter, deliveries, entry)):
                responses.append(response)
        return responses

    def _applied(
        self, chosen: list[WaitingReceive], entry: OwnEntry | None, reply: object, _position: LogPosition | None
    ) -> None:
        changed: dict[SubscriptionWaiters, int] = {}
        for waiter in chosen:
            waiters = waiter.waiters
            waiter.is_delivering = False
            waiters.delivering -= 1
            waiters.promised -= waiter.share
            changed[waiters] = 0
        if isinstance(reply, Delivered):
            self._respond_all(chosen, entry, reply, changed)
        else:
            assert isinstance(reply, RaftqError)
            for waiter in chosen:
                if not waiter.request.is_answered:
                    waiter.request.fail(reply)
        for waiters, notify in changed.items():
            if not (waiters.credits or waiters.watches):
                self._forget_if_unused(waiters)
            elif waiters.unclaimed() > 0:
                # Without progress, dispatching at once could fill the log with empty deliveries.
                if notify:
                    self._dispatch_soon(waiters, notify=notify - 1)
                else:
                    self._retry_later(waiters)

    def _respond_all(
        self,
        chosen: list[WaitingReceive],
        entry: OwnEntry | None,
        reply: Delivered,
        changed: dict[SubscriptionWaiters, int],
    ) -> None:
        """Respond to the receives of an applied DELIVER, and park again those that got nothing.

        For a subscription that made progress, `changed` gets 1 plus the number of messages that were expected
        for its receives but not taken.
        """
        unserved: list[WaitingReceive] = []
        for waiter, (_, _, deliveries, error) in zip(chosen, reply.results, strict=True):
            waiters, request = waiter.waiters, waiter.request
            taken = sum([stop - start for each in deliveries for start, stop, _ in each.ranges])
            if deliveries or request.is_answered:
                self._respond(waiter, deliveries, entry)
            elif error is not None:
                request.fail(error)
            elif waiter.epoch != waiters.epoch:
                request.fail(Moved())
            elif waiter.receive.wait_us and waiters.group.leading and not request.is_cancelled:
                unserved.append(waiter)
                continue
            else:
                request.answer(FrameKind.DELIVERED, *NOTHING)
            # The messages of one key may have filled a receive that was expected to take several.
            left = waiter.share - (min(taken, 1) if taken > 1 and waiters.is_by_key() else taken)
            changed[waiters] = max(changed[waiters], 1) + max(left, 0)
        for waiter in reversed(unserved):
            # A receive from chosen partitions must not hold up those that take any.
            self._park(waiter, in_front=not waiter.receive.partitions)


def _fitting(chosen: list[WaitingReceive]) -> int:
    """How many of the receives one DELIVER can serve within the apply budget; at least one."""
    micros = 0
    for count, waiter in enumerate(chosen[:-1], 1):
        waiters = waiter.waiters
        micros += waiters.machine.delivery_us(waiters.queue, waiters.name, waiter.share)
        if micros >= APPLY_BUDGET_US:
            return count
    return len(chosen)


def _waiting_with(waiter: WaitingReceive) -> OrderedDict[WaitingReceive, None]:
    return waiter.waiters.watches if waiter.receive.notify_only else waiter.waiters.credits


def _taker(waiter: WaitingReceive) -> commands.DeliverRequest:
    receive = waiter.receive
    return commands.DeliverRequest(
        receive.session, receive.attachment, receive.number, receive.wanted, receive.queue,
        receive.subscription, waiter.share if waiter.is_capped else receive.max_messages,
        waiter.max_bytes, receive.visibility_us, receive.partitions,
        receive.prefetch,
    )  # fmt: skip
