"""Serves `pass_letters`: acknowledges in bulk those of a subscription's next messages that are meant for others.

A dead letter that is sent back from a dead-letter queue reaches every subscription, but is for only one of
them. In the others it is foreign. A consumer that meets such messages calls this instead of receiving them.

The leader receives them in a session of its own, with ordinary commands.

Rules:
1. It asks for exactly as many messages as a preview of the next delivery shows to be foreign. Requeuing a
   surplus would raise the delivery counts of the subscription's own messages.
2. It previews and proposes in one step, once the group has applied all earlier proposals. In a group that is
   never idle, it is enough that no receive of this subscription is in flight.
3. Where a preview would stall the node, it doubles the size of its deliveries until one is not all foreign.
4. It acknowledges only what it has seen to be foreign, and requeues the rest without a failure.
   Its deliveries count as prefetched, so that a crash of the leader fails no message either.
5. Requests for one subscription run one at a time. So its receivers wait here, and do not disturb
   rule 2. One that has waited skips rule 3, or each would take and requeue the same own message.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import count, groupby
from typing import Final
from weakref import WeakValueDictionary

from raftq.base.ids import GroupId, Partition, QueueId, SessionId
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.broker.queue import commands
from raftq.broker.queue.commands import CommandSender, DeliverRequest, DeliveryItem
from raftq.broker.queue.consuming.preview import can_preview
from raftq.broker.queue.replies import Delivered, Delivery, SessionOpened
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.server.dead_letters.foreign_runs import RUN_MIN, ForeignMessageScan
from raftq.broker.server.handlers.standbys import check_in_service
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import Busy, QueueNotFound

_RUN_MAX: Final = 250
_REQUEST_MICROS: Final = 1 * SECOND
"""No delivery is begun later than this after a request's arrival."""
_VISIBILITY_MICROS: Final = 10 * SECOND
_IDLE_CHECKS: Final = 10
_IDLE_PAUSE_SECONDS: Final = 0.002

_Key = tuple[GroupId, QueueId, str]
IsReceiving = Callable[[GroupId, QueueId, str], bool]
"""Whether a receive or a lease of a subscription has been proposed and not yet applied."""


class PassLettersOperation:
    """Handles `pass_letters`."""

    def __init__(self, stats: NodeStats, *is_receiving: IsReceiving) -> None:
        self._stats = stats
        self._is_receiving = is_receiving
        self._locks: WeakValueDictionary[_Key, asyncio.Lock] = WeakValueDictionary()

    @serves(ops.PASS_LETTERS)
    async def _pass_letters(self, call: ServerCall, fields: ops.PassLetters) -> ops.PassedLetters:
        check_in_service(call.context.metadata, call.group, fields["queue"])
        queue = call.metadata.queue_by_id(fields["queue"])
        if queue is None and not call.metadata.was_deleted(fields["queue"]):
            raise Busy(f"this node does not know queue {fields['queue']} yet", retry_after=0.1)
        if queue is None:
            raise QueueNotFound(f"queue {fields['queue']} was deleted")
        key = (call.group.group, queue.queue, fields["subscription"])
        for partition in call.machine.partitions_of(queue.queue):
            subscription = partition.subscriptions.get(fields["subscription"])
            if partition.number == fields["partition"] and subscription is not None:
                break
        else:
            return {"passed": 0}
        lock = self._locks.setdefault(key, asyncio.Lock())
        passing = _PassRequest(
            call,
            fields,
            subscription=subscription,
            run=ForeignMessageScan(call.group.log, queue.name, partition, subscription),
            stats=self._stats,
            has_receives=partial(self._has_receives, key),
            may_guess=not lock.locked(),
        )
        async with lock:
            return {"passed": await passing.run()}

    def _has_receives(self, key: _Key) -> bool:
        return any(is_receiving(*key) for is_receiving in self._is_receiving)


class _PassRequest:
    """Serves one `pass_letters` request, in a session that it opens and closes."""

    def __init__(
        self,
        call: ServerCall,
        fields: ops.PassLetters,
        *,
        subscription: Subscription,
        run: ForeignMessageScan,
        stats: NodeStats,
        has_receives: Callable[[], bool],
        may_guess: bool,
    ) -> None:
        self._call = call
        self._queue = fields["queue"]
        self._partition = Partition(fields["partition"])
        self._subscription = fields["subscription"]
        self._state = subscription
        self._run = run  # Previews and reads the messages, to tell which are foreign.
        self._may_guess = may_guess
        self._passed = 0
        self._stats = stats
        self._has_receives = has_receives
        self._until = call.context.now() + _REQUEST_MICROS
        self._numbers = count(1)

    async def run(self) -> int:
        call = self._call
        if not self._has_time() or not await self._plan(RUN_MIN):
            return 0
        session = (await call.propose(commands.encode_open_session(), SessionOpened)).session
        try:
            while size := await self._plan(_RUN_MAX):
                may_continue = await self._pass(session, size)
                if not may_continue or not self._has_time():
                    break
        finally:
            await call.submit(commands.encode_release(session, 0, goodbye=True))
        return self._passed

    def _has_time(self) -> bool:
        return self._call.context.now() < self._until and not self._call.request.is_cancelled

    async def _plan(self, most: int) -> int:
        """Return the size of the next delivery, or 0 for none. It holds until the caller waits for anything."""
        state = self._state
        if can_preview(state) and not await self._wait_until_idle():
            return 0
        if not self._is_current():
            return 0
        if state.throttle is not None:  # The queue is paused, or limits its deliveries.
            most = min(most, max(state.throttle.room(state.in_flight_messages), 0))
        size = 0
        if can_preview(state):
            # `backlog_bytes` counts the group's unapplied proposals.
            size = self._run.length(most, expects_acks=bool(self._call.group.backlog_bytes))
        elif self._may_guess and state.ready_queue.deliverable:
            size = min(most, max(self._passed, RUN_MIN))
        return size if size >= RUN_MIN else 0

    def _is_current(self) -> bool:
        """Whether the subscription has been neither deleted nor moved since the request arrived."""
        partitions = self._call.machine.partitions_of(self._queue)
        return any(each.subscriptions.get(self._subscription) is self._state for each in partitions)

    async def _wait_until_idle(self) -> bool:
        """Wait until no other proposal could change what is delivered next (rule 2). False if time is up."""
        checks = 0
        while self._has_receives() or (self._call.group.backlog_bytes and checks < _IDLE_CHECKS):
            if not self._has_time():
                return False
            checks += 1
            await asyncio.sleep(_IDLE_PAUSE_SECONDS)
        return True

    async def _pass(self, session: SessionId, size: int) -> bool:
        """Take and settle one delivery. Returns whether it had foreign messages and nothing else."""
        taker = DeliverRequest(
            *self._next_command(session),
            queue=self._queue,
            subscription=self._subscription,
            max_messages=size,
            visibility_us=_VISIBILITY_MICROS,
            partitions=(self._partition,),
            prefetch=True,
        )
        reply = await self._call.propose(commands.encode_deliver([taker]), Delivered)
        [result] = reply.results
        if not result.deliveries:
            return False
        [delivery] = result.deliveries
        for part in delivery.ranges:
            await self._run.read(range(part.start, part.stop))
        foreign, own = self._split(delivery)
        if foreign:
            await self._call.propose(commands.encode_ack(self._next_command(session), foreign))
        if own:
            nack = commands.encode_nack(self._next_command(session), own, count=False)
            await self._call.propose(nack)
        passed = sum(item.stop - item.start for item in foreign)
        self._stats.counts.delivered(self._queue, self._partition, self._subscription, passed)
        self._stats.counts.settled(self._queue, self._partition, self._subscription, passed)
        self._passed += passed
        return not own

    def _next_command(self, session: SessionId) -> CommandSender:
        number = next(self._numbers)
        # Commands are numbered to make retries safe. The group may drop the replies below `wanted`.
        return CommandSender(session, attachment=0, number=number, wanted=number - 1)

    def _split(self, delivery: Delivery) -> tuple[list[DeliveryItem], list[DeliveryItem]]:
        """Return a delivery's foreign messages, and its others (rule 4)."""
        foreign: list[DeliveryItem] = []
        own: list[DeliveryItem] = []
        item = partial(DeliveryItem, self._queue, self._partition, self._subscription, delivery.delivery)
        for part in delivery.ranges:
            for is_foreign, adjacent in groupby(range(part.start, part.stop), self._run.has):
                offsets = list(adjacent)
                items = foreign if is_foreign else own
                items.append(item(offsets[0], offsets[-1] + 1))
        return foreign, own
