"""Keeps receives correct while timers are worked off, or a session's deliveries are requeued, in steps.

Rules:
1. A message whose expiry a tick has postponed is not delivered: the receive that reaches it expires it.
2. A queue ordered by timestamp delivers nothing while messages are waiting to be requeued, since they may be older.
   The same holds during a redrive, which goes by offset.
3. A subscription with `MAX_IN_FLIGHT_MESSAGES` in flight delivers no more.
4. A new subscription delivers nothing until it has its whole backlog. A consumer that gets a message may rely on
   getting all that the other subscriptions settle afterwards.
"""

from typing import Final

from raftq import levels
from raftq.errors import Busy
from raftq.limits import MAX_IN_FLIGHT_MESSAGES, SECOND
from raftq.queue.commands.sweep import REDRIVE
from raftq.queue.consuming.receive_limit import receivable
from raftq.queue.consuming.requeueing import expire
from raftq.queue.effects import Effect
from raftq.queue.ordering.ready_queue import SpanSource
from raftq.queue.state.group import State
from raftq.queue.state.partition import Partition
from raftq.queue.state.subscription import Subscription
from raftq.queue.state.sweeps import RUNNING
from raftq.queue.structures.spans import Span, SpanFields

EXPIRED_SPANS_MAX: Final = 200
"""Bounds the work of one receive. The next one continues."""
_LOOK_AHEAD: Final = 64
"""The most messages of a span whose expiry times are read at once."""


def source_for(
    state: State,
    partition: Partition,
    subscription: Subscription,
    now: int,
    effects: list[Effect],
) -> SpanSource:
    """The messages for one receive. Taking from it may end others, which adds to `effects`."""
    if subscription.is_joining:
        return _Nothing()
    source = receivable(partition, subscription, now, effects)
    ticked = state.shared.unfinished_tick
    is_full = subscription.in_flight_messages >= MAX_IN_FLIGHT_MESSAGES
    if is_full and state.has(levels.IN_FLIGHT_LIMIT):
        return _Nothing()
    if subscription.sweeps and _awaits_redrive(partition, subscription, now):
        effects += subscription.available
        return _Nothing()
    if not (ticked or state.requeueing):
        return source
    if partition.traits.times is not None and _awaits_requeue(state, subscription):
        effects += subscription.available
        return _Nothing()
    first = partition.timers.next_expiry()
    if first is None or first[0] > ticked:
        return source
    return _Unexpired(source, partition, subscription, effects, now=now, ticked=ticked)


def too_many_in_flight(state: State, queue: int, name: str) -> Busy | None:
    """The error for a receive that got nothing because of rule 3."""
    for partition in state.queues.get(queue, ()) if state.has(levels.IN_FLIGHT_LIMIT) else ():
        subscription = partition.subscriptions.get(name)
        if subscription and subscription.in_flight_messages >= MAX_IN_FLIGHT_MESSAGES:
            return Busy(
                f"queue {queue}, partition {partition.number} has reached the limit of "
                f"{MAX_IN_FLIGHT_MESSAGES} messages in flight; acknowledge or requeue some",
                retry_after=1,
            )
    return None


def _awaits_redrive(partition: Partition, subscription: Subscription, now: int) -> bool:
    """The redrive of a bounded queue pauses without its caller, and must not block receives then."""
    is_bounded = partition.config.max_messages or partition.config.max_bytes
    return partition.traits.times is not None and any(
        (each.action, each.stage) == (REDRIVE, RUNNING)
        and each.cursor
        and not (is_bounded and now >= each.polled + SECOND)
        for each in subscription.sweeps
    )


def _awaits_requeue(state: State, subscription: Subscription) -> bool:
    first = subscription.in_flight.first_expiry()
    if first is None or first.deadline <= state.shared.unfinished_tick:
        return first is not None
    return any(session in state.requeueing for session in subscription.in_flight.holders())


class _Nothing:
    """A source without messages."""

    __slots__ = ()

    def head(self) -> Span | None:
        return None

    def take_head(self, stop: int) -> None:
        raise AssertionError(f"there is no head to take up to {stop}")

    def take(self, count: int, taken: list[SpanFields]) -> int:
        del count, taken
        return 0

    def finish_delivery(self) -> None:
        """Nothing was taken."""


class _Unexpired(_Nothing):
    """Expires its head if that was due at `ticked`."""

    __slots__ = ("_effects", "_left", "_now", "_partition", "_source", "_subscription", "_ticked")

    def __init__(
        self,
        source: SpanSource,
        partition: Partition,
        subscription: Subscription,
        effects: list[Effect],
        *,
        now: int,
        ticked: int,
    ) -> None:
        self._source = source
        self._partition = partition
        self._subscription = subscription
        self._effects = effects
        self._now = now
        self._ticked = ticked
        self._left = EXPIRED_SPANS_MAX

    def _first_expired(self, start: int, stop: int) -> tuple[int, int] | None:
        """The first range that overlaps [start, stop) and was due to expire."""
        partition, ticked = self._partition, self._ticked
        due = [
            entry[1:]
            for entry in partition.timers.lifetimes.overlapping(start, stop)
            if entry[0] <= ticked
        ]
        if partition.timers.retention_us:
            arrived = ticked - partition.timers.retention_us
            due += [
                each[1:]
                for each in partition.timers.arrivals.overlapping(start, stop)
                if each[0] <= arrived
            ]
        return min(due, default=None)

    def head(self) -> Span | None:
        partition, subscription = self._partition, self._subscription
        while self._left > 0 and (head := self._source.head()) is not None:
            expired = self._first_expired(head.start, head.start + 1)
            if expired is None:
                stop = min(head.stop, head.start + _LOOK_AHEAD)
                later = self._first_expired(head.start + 1, stop)
                return head._replace(stop=stop if later is None else later[0])
            for span in subscription.ready_queue.withdraw(head.start, min(head.stop, expired[1])):
                self._effects += expire(partition, subscription, span, self._now)
            self._left -= 1
            if not self._left:
                self._effects += subscription.available
        return None

    def take_head(self, stop: int) -> None:
        self._source.take_head(stop)

    def finish_delivery(self) -> None:
        self._source.finish_delivery()
