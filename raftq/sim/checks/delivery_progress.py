"""Checks that a simulated Raft group delivers what it can, and the highest priorities first.

A *free* message is one that is certainly deliverable now, as `free_messages.py` determines.

The checker knows none of the state machine's internal bounds.

Rules

1. A subscription with a free message reports that it has one, so that the leader serves its receives.
2. A receive from such a subscription gets a message.
3. While a free message waits, at most every tenth message that is delivered has a lower priority.
4. A group may break these rules while it works off timers, as when it indexes a bulk send. But it may not
   neglect the same message for `GRACE_US` of working time.

`delivery_limits.py` checks progress under pauses and limits. Timestamp order and SQS semantics are not checked.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from raftq.base.limits import SECOND
from raftq.broker.queue.config import BY_TIME, QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.log.machine import Meta
from raftq.sim.checks.free_messages import free_offsets
from raftq.sim.checks.partition_model import PartitionKey, PartitionModel
from raftq.sim.checks.replication import ViolationError

GRACE_US: Final = 4 * SECOND
_GAP_US_MAX: Final = SECOND // 10
"""Only this much of the time between two entries is working time, because a fault may have stopped the group."""
_SCAN_US: Final = SECOND // 5
"""How often rule 1 is checked. It visits every waiting message, which costs too much after each entry."""
_HIGHER_PER_LOWER: Final = 9


class _PartitionSubscription(NamedTuple):
    """One subscription of one partition."""

    where: PartitionKey
    subscription: str


class _NeglectedMessage(NamedTuple):
    """A free message that should have been delivered."""

    source: _PartitionSubscription
    offset: int
    delivery_count: int


class DeliveryProgress:
    """Follows the `partitions` that a group has in service."""

    def __init__(self, partitions: Mapping[PartitionKey, PartitionModel]) -> None:
        self._partitions = partitions
        self._working_us = 0
        self._next_scan = 0
        self._applied_at = 0
        self._term = 0
        self._was_behind = False
        """Whether timers were due after the previous entry."""
        self._has_new_work = False
        self._problems: dict[_NeglectedMessage, str] = {}
        """What the current entry has done wrong, unless rule 4 excuses it."""
        self._neglected_since: dict[_NeglectedMessage, int] = {}
        """The working time at which rule 4 first excused each."""
        self._higher_owed: dict[_PartitionSubscription, int] = {}
        """The messages that must be delivered before the next one of a lower priority."""

    def note_new_work(self) -> None:
        """Record that the current entry may begin work that is done in steps, and may also end it."""
        self._has_new_work = True

    def note_empty_receive(self, where: PartitionKey, name: str, now: int) -> None:
        """Record that a receive got nothing, which is wrong if the partition has a free message (rule 2)."""
        self._expect_nothing_free(_PartitionSubscription(where, name), now, "a receive got nothing")

    def note_delivery(self, where: PartitionKey, name: str, offsets: Sequence[int], now: int) -> None:
        """Check the priorities of what one receive has taken (rule 3). The model must have recorded it."""
        partition = self._partitions[where]
        if partition.config.priorities < 2:
            return
        source = _PartitionSubscription(where, name)
        priorities = partition.priorities
        urgent = max(self._free(source, now), key=priorities.__getitem__, default=None)
        waiting_priority = 0 if urgent is None else priorities[urgent]
        lower = [offset for offset in offsets if priorities[offset] < waiting_priority]
        owed = self._higher_owed.pop(source, 0)
        owed += _HIGHER_PER_LOWER * len(lower) - (len(offsets) - len(lower))
        if urgent is not None and owed > _HIGHER_PER_LOWER:
            self._note_problem(source, urgent, f"lower priorities went first: {lower}")
        else:
            self._higher_owed[source] = max(owed, 0)

    def after_entry(self, machine: QueueMachine, meta: Meta, applied_at: int) -> None:
        """Check the entry, which was applied at true time `applied_at`. Raises: ViolationError."""
        self._working_us += min(applied_at - self._applied_at, _GAP_US_MAX)
        self._applied_at = applied_at
        if meta.term != self._term:
            self._term = meta.term
            self._neglected_since.clear()

        next_timer = machine.next_deadline()
        # Work that is done in steps, such as a purge, sets its next timer a microsecond ahead.
        is_behind = next_timer is not None and next_timer <= meta.log_time + 1
        was_busy = is_behind or self._was_behind or self._has_new_work
        self._was_behind = is_behind
        self._has_new_work = False
        self._raise_unexcused(is_busy=was_busy)
        if was_busy:
            self._higher_owed.clear()
        if self._working_us >= self._next_scan:
            self._next_scan = self._working_us + _SCAN_US
            self._scan_subscriptions(machine, meta.log_time)
            self._raise_unexcused(is_busy=is_behind)

    def _scan_subscriptions(self, machine: QueueMachine, now: int) -> None:
        """Check that every subscription with a free message reports that it has one (rule 1)."""
        for where, partition in self._partitions.items():
            queue, number = where
            for name in partition.subscriptions:
                if number not in machine.ready_in(queue, name):
                    self._expect_nothing_free(_PartitionSubscription(where, name), now, "nothing is deliverable")

    def _expect_nothing_free(self, source: _PartitionSubscription, now: int, problem: str) -> None:
        partition = self._partitions[source.where]
        subscription = partition.subscriptions.get(source.subscription)
        if subscription is None or _is_limited(partition.config_of(subscription)):
            return
        free = self._free(source, now)
        if free:
            self._note_problem(source, free[0], problem)

    def _free(self, source: _PartitionSubscription, now: int) -> list[int]:
        partition = self._partitions[source.where]
        subscription = partition.subscriptions.get(source.subscription)
        if subscription is None or subscription.may_be_deleted:
            return []
        if partition.config.is_sqs or partition.config.ordering == BY_TIME:
            return []
        return free_offsets(partition, subscription, now)

    def _note_problem(self, source: _PartitionSubscription, offset: int, problem: str) -> None:
        subscription = self._partitions[source.where].subscriptions[source.subscription]
        message = subscription.messages.get(offset)
        self._problems[_NeglectedMessage(source, offset, message.count if message else 0)] = problem

    def _raise_unexcused(self, *, is_busy: bool) -> None:
        """Raise the first problem that rule 4 does not excuse, and forget the others."""
        for neglected, problem in self._problems.items():
            where, name = neglected.source
            if where not in self._partitions:
                continue
            since = self._neglected_since.setdefault(neglected, self._working_us)
            if is_busy and self._working_us < since + GRACE_US:
                continue
            raise ViolationError(f"{where}: offset {neglected.offset} of {name} is free, but {problem}")
        self._problems.clear()


def _is_limited(config: QueueConfig) -> bool:
    """Whether a pause or a delivery limit may hold back a free message."""
    return bool(
        config.paused
        or config.max_in_flight
        or config.max_in_flight_per_key
        or config.delivery_rate
        or config.delivery_rate_per_key
    )
