"""Keeps receives correct while the group is still catching up on overdue timers or requeues.

That work takes several ticks, between which receives are applied. `source_for` gives each a view of the ready
queue that follows these rules.

Rules:
1. A message whose expiry a tick has postponed is not delivered: the receive that reaches it expires it.
   The same goes for one whose tick the leader may postpone (`state/expiry_slack.py`).
2. A queue ordered by timestamp delivers nothing while messages are waiting to be requeued, since they may be older.
   The same applies during a redrive, which goes by offset.
3. A subscription with `MAX_IN_FLIGHT_MESSAGES` in flight delivers no more, which bounds its state.
4. A new subscription delivers nothing until it has its whole backlog. A consumer that gets a message may rely on
   getting all that the other subscriptions settle afterwards.
"""

from dataclasses import dataclass
from typing import Final

from raftq.base import levels
from raftq.base.limits import MAX_IN_FLIGHT_MESSAGES, SECOND
from raftq.broker.queue.commands.sweep import REDRIVE
from raftq.broker.queue.consuming.bulk_expiry import OFFSETS_PER_WORK, block_around, expire_ranges
from raftq.broker.queue.consuming.checked_source import CheckedSource
from raftq.broker.queue.consuming.receive_limit import receivable
from raftq.broker.queue.consuming.requeueing import expire
from raftq.broker.queue.effects import Effect
from raftq.broker.queue.ordering.ready_queue import SpanSource
from raftq.broker.queue.state.expiry_slack import has_gathered_expiries
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.state.sweeps import RUNNING
from raftq.broker.queue.structures.ranges import union
from raftq.broker.queue.structures.spans import MessageSpan
from raftq.errors import Busy

EXPIRED_SPANS_MAX: Final = 200
"""Bounds the work of one receive. The next one continues."""
_LOOK_AHEAD: Final = 64
"""The most adjacent messages whose expiry times are read at once."""


def source_for(
    state: QueueGroupState, partition: Partition, subscription: Subscription, now: int, effects: list[Effect]
) -> SpanSource | None:
    """The messages for one receive; None if it must wait. Taking some may expire others, and add to `effects`."""
    if subscription.is_joining:
        return None
    # This applies an SQS queue's delivery limit.
    source = receivable(partition, subscription, now, effects)
    ticked = state.shared.unfinished_tick  # The time of the last tick if it left timers due, or 0.
    is_full = subscription.in_flight_messages >= MAX_IN_FLIGHT_MESSAGES
    if is_full and state.has(levels.IN_FLIGHT_LIMIT):
        return None
    if subscription.sweeps and _awaits_redrive(partition, subscription, now):
        effects += subscription.available  # This wakes the waiting receives, to try again.
        return None
    # `requeueing` has the disconnected sessions whose deliveries are still being requeued.
    # Only a queue ordered by timestamp has `times`.
    if (ticked or state.requeueing) and partition.traits.times is not None and _awaits_requeue(state, subscription):
        effects += subscription.available
        return None
    if has_gathered_expiries(state.level, partition, now):
        ticked = now
    elif not (ticked or state.requeueing):
        return source
    expiry = partition.timers.next_expiry()
    if expiry is not None:
        expires_at, _, _ = expiry
        if expires_at <= ticked:
            return _UnexpiredSource(source, partition, subscription, now, effects, state=state, ticked=ticked)
    return source


def too_many_in_flight(state: QueueGroupState, queue: int, name: str) -> Busy | None:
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
    """Whether a queue ordered by timestamp must wait for a redrive in progress (rule 2).

    The redrive of a bounded queue pauses without its caller, and must not block receives then.
    """
    is_bounded = partition.config.max_messages or partition.config.max_bytes
    return partition.traits.times is not None and any(
        (each.action, each.stage) == (REDRIVE, RUNNING)
        and each.cursor
        and not (is_bounded and now >= each.polled + SECOND)
        for each in subscription.sweeps
    )


def _awaits_requeue(state: QueueGroupState, subscription: Subscription) -> bool:
    """Whether a delivery has timed out or lost its consumer, but is not yet requeued."""
    first = subscription.in_flight.first_expiry()
    if first is None:
        return False
    if first.deadline <= state.shared.unfinished_tick:
        return True
    return any(session in state.requeueing for session in subscription.in_flight.holders())


@dataclass(slots=True, kw_only=True)
class _UnexpiredSource(CheckedSource):
    """A view of a ready queue that expires the next messages if a tick should have done so (rule 1)."""

    state: QueueGroupState
    ticked: int
    """The log time of the tick that left timers due, or that of the receive if expiries gather."""

    def head(self) -> MessageSpan | None:
        subscription = self.subscription
        while self.ended < EXPIRED_SPANS_MAX:  # `ended` counts the ranges that it has removed.
            head = self.source.head()
            if head is None:
                break
            expired = self._first_expired(head.start, head.start + 1)
            if expired is None:
                stop = min(head.stop, head.start + _LOOK_AHEAD)
                later = self._first_expired(head.start + 1, stop)
                if later is not None:
                    stop, _ = later
                return head._replace(stop=stop)
            _, expired_stop = expired
            self.state.has_expired_early = True
            if self.state.has(levels.BULK_EXPIRY):
                self._expire_with_block(head.start, min(head.stop, expired_stop))
            else:
                self._expire(head.start, min(head.stop, expired_stop))
            if self.ended >= EXPIRED_SPANS_MAX:
                self.effects += subscription.available  # So that another receive continues.
        return None

    def _expire(self, start: int, stop: int) -> None:
        for span in self.subscription.ready_queue.withdraw(start, stop):
            self.effects += expire(self.partition, self.subscription, span, self.now)
        self.ended += 1

    def _expire_with_block(self, start: int, stop: int) -> None:
        """Expire a part of the head, and the overdue messages around it."""
        block = block_around(start, 2 * EXPIRED_SPANS_MAX)
        overdue = union(
            part
            for schedule, cutoff in self.partition.timers.expiry_cutoffs(self.ticked)
            for part in schedule.due_within(*block, cutoff)
        )
        self.ended += 1 + overdue.count() // OFFSETS_PER_WORK
        overdue.include(start, stop)
        spans, effects = expire_ranges(self.state, self.partition, self.subscription, overdue, self.now)
        self.ended += spans
        # A delayed message may have blocked its key for other receives.
        self.effects += (*effects, *self.partition.freed_in(self.subscription))

    def _first_expired(self, start: int, stop: int) -> tuple[int, int] | None:
        """The first range that overlaps [start, stop) and was due to expire."""
        due = [
            (low, high)
            for schedule, cutoff in self.partition.timers.expiry_cutoffs(self.ticked)
            for time, low, high in schedule.overlapping(start, stop)
            if time <= cutoff
        ]
        return min(due, default=None)
