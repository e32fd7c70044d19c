"""The `pass_letters` operation: acknowledges in bulk the foreign letters that a subscription would receive next.

The leader receives them in a session of its own, with ordinary commands, so this needs no feature level.

Rules:
1. It asks for exactly as many messages as its preview shows to be foreign. Requeuing a surplus would raise
   the delivery counts of the subscription's own messages.
2. It previews and proposes in one step, once the group has applied all earlier proposals. In a group that is
   never idle, it is enough that no receive of this subscription is on its way.
3. It acknowledges only what it has seen to be foreign. A message that has moved to the front in between, as by
   a timeout, is requeued without a failure.
4. Requests for one subscription take turns. So its receivers wait here, and do not disturb rule 2.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import count, groupby
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from raftq.errors import QueueNotFound
from raftq.ids import GroupId, Partition, QueueId, SessionId
from raftq.limits import SECOND
from raftq.queue import commands
from raftq.queue.commands import By, Item, Taker
from raftq.queue.replies import Delivered, Delivery, SessionOpened
from raftq.server.dead_letters.foreign_runs import ForeignRun
from raftq.server.handlers.standbys import check_in_service
from raftq.server.routing.dispatcher import serves
from raftq.server.routing.server_call import ServerCall
from raftq.server.stats.presence import NodeStats
from raftq.wire import operations as ops

_RUN_MIN: Final = 4
"""Fewer letters are not worth the log entries of a session."""
_RUN_MAX: Final = 1_000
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
        self._turns: WeakValueDictionary[_Key, asyncio.Lock] = WeakValueDictionary()

    @serves(ops.PASS_LETTERS)
    async def _pass_letters(self, call: ServerCall, fields: ops.PassLetters) -> ops.PassedLetters:
        check_in_service(call.context.metadata, call.group, fields["queue"])
        queue = call.metadata.queue_by_id(fields["queue"])
        if queue is None:
            raise QueueNotFound(f"queue {fields['queue']} was deleted")
        key = (call.group.group, queue.queue, fields["subscription"])
        passing = _Passing(call, fields, queue.name, self._stats, partial(self._has_receives, key))
        async with self._turns.setdefault(key, asyncio.Lock()):
            return {"passed": await passing.run()}

    def _has_receives(self, key: _Key) -> bool:
        return any(is_receiving(*key) for is_receiving in self._is_receiving)


class _Plan(NamedTuple):
    run: ForeignRun
    length: int


class _Passing:
    """One request."""

    def __init__(
        self,
        call: ServerCall,
        fields: ops.PassLetters,
        queue_name: str,
        stats: NodeStats,
        has_receives: Callable[[], bool],
    ) -> None:
        self._call = call
        self._queue = fields["queue"]
        self._partition = Partition(fields["partition"])
        self._subscription = fields["subscription"]
        self._queue_name = queue_name
        self._stats = stats
        self._has_receives = has_receives
        self._until = call.context.now() + _REQUEST_MICROS
        self._numbers = count(1)

    async def run(self) -> int:
        call = self._call
        if not self._has_time() or await self._plan(_RUN_MIN) is None:
            return 0
        session = (await call.propose(commands.encode_open_session(), SessionOpened)).session
        total = 0
        try:
            while plan := await self._plan(_RUN_MAX):
                passed = await self._pass(session, plan)
                total += passed
                if not passed or not self._has_time():
                    break
        finally:
            await call.submit(commands.encode_release(session, 0, goodbye=True))
        return total

    def _has_time(self) -> bool:
        return self._call.context.now() < self._until and not self._call.request.is_cancelled

    async def _plan(self, most: int) -> _Plan | None:
        """Apply rule 2. The plan holds until the caller waits for anything."""
        group = self._call.group
        for check in count():
            if not self._has_receives() and (not group.backlog_bytes or check >= _IDLE_CHECKS):
                break
            if not self._has_time():
                return None
            await asyncio.sleep(_IDLE_PAUSE_SECONDS)
        for partition in self._call.machine.partitions_of(self._queue):
            subscription = partition.subscriptions.get(self._subscription)
            if partition.number == self._partition and subscription is not None:
                run = ForeignRun(group.log, self._queue_name, partition, subscription)
                length = run.length(most, expects_acks=bool(group.backlog_bytes))
                return _Plan(run, length) if length >= _RUN_MIN else None
        return None

    async def _pass(self, session: SessionId, plan: _Plan) -> int:
        taker = Taker(
            *self._next_command(session),
            queue=self._queue,
            subscription=self._subscription,
            max_messages=plan.length,
            visibility_us=_VISIBILITY_MICROS,
            partitions=(self._partition,),
        )
        reply = await self._call.propose(commands.encode_deliver([taker]), Delivered)
        [result] = reply.results
        if not result.deliveries:
            return 0
        [delivery] = result.deliveries
        foreign, own = self._split(delivery, plan.run)
        if foreign:
            await self._call.propose(commands.encode_ack(self._next_command(session), foreign))
        if own:
            nack = commands.encode_nack(self._next_command(session), own, count=False)
            await self._call.propose(nack)
        passed = sum(item.stop - item.start for item in foreign)
        self._stats.counts.delivered(self._queue, self._partition, self._subscription, passed)
        self._stats.counts.settled(self._queue, self._partition, self._subscription, passed)
        return passed

    def _next_command(self, session: SessionId) -> By:
        number = next(self._numbers)
        return By(session, attachment=0, number=number, wanted=number - 1)

    def _split(self, delivery: Delivery, run: ForeignRun) -> tuple[list[Item], list[Item]]:
        """Return a delivery's foreign letters, and its other messages (rule 3)."""
        foreign: list[Item] = []
        own: list[Item] = []
        item = partial(Item, self._queue, self._partition, self._subscription, delivery.delivery)
        for part in delivery.ranges:
            for is_foreign, adjacent in groupby(range(part.start, part.stop), run.has):
                offsets = list(adjacent)
                items = foreign if is_foreign else own
                items.append(item(offsets[0], offsets[-1] + 1))
        return foreign, own
