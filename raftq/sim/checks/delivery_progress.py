"""Checks that a simulated Raft group delivers what it can, soon after it is due, and the highest priorities first.

A *free* message is one that is certainly deliverable now. It is ready and, with order by key, is the next of a key
that has nothing in flight or waiting for a retry. Where the queue model is in doubt about a message, it is not free,
and it blocks its key. The checker knows none of the state machine's internal bounds.

Rules

1. A subscription with a free message reports that it has one, so that the leader serves its receives.
2. A receive from such a subscription gets a message.
3. While a free message waits, at most every tenth message that is delivered has a lower priority.
4. A group may break these rules while it works off timers, as when it indexes a bulk send. But it may not
   neglect the same message for `GRACE_US` of working time.

`limit_model.py` checks progress under pauses and limits. Timestamp order and SQS semantics are not checked.
"""

from collections.abc import Mapping, Sequence
from heapq import heappop, heappush
from typing import Final, NamedTuple

from raftq.base.ids import Offset
from raftq.base.limits import SECOND
from raftq.broker.queue.administration.queries import DELAYED
from raftq.broker.queue.config import BY_KEY, BY_TIME, DEFAULT_SUBSCRIPTION, QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.log.machine import Meta
from raftq.past.accounting.queue_rules import NEVER
from raftq.sim.checks.partition_model import PartitionKey, PartitionModel, SubscriptionModel
from raftq.sim.checks.replicated_log import ViolationError

GRACE_US: Final = 4 * SECOND
_GAP_US_MAX: Final = SECOND // 10
"""Only this much of the time between two entries is working time, because a fault may have stopped the group."""
_SCAN_US: Final = SECOND // 5
"""How often rule 1 is checked. It visits every waiting message, which costs too much after each entry."""
_HIGHER_PER_LOWER: Final = 9

LATE_US: Final = 500_000
SLOW_US: Final = 100_000
"""An entry whose latency exceeds the term's lowest by this much indicates a slow network or disk."""


def free_offsets(partition: PartitionModel, subscription: SubscriptionModel, now: int) -> list[int]:
    """Return the offsets of the free messages, ascending. Limits and pauses are not considered."""
    if subscription.unverified:  # It waits for its leader to match them, and no tick is due meanwhile.
        return []
    offsets = range(subscription.first_unsettled(), partition.next_offset)
    candidates = [each for each in offsets if not _has_ended(partition, subscription, each)]
    if partition.config.ordering == BY_KEY:
        candidates = _heads(partition, subscription, candidates)
    return [each for each in candidates if _is_ready(partition, subscription, each, now)]


def _heads(partition: PartitionModel, subscription: SubscriptionModel, offsets: list[int]) -> list[int]:
    """Return the first offset of each key that has no outstanding message."""
    first_of: dict[int, int] = {}
    blocked: set[int] = set()
    for offset in offsets:
        key = partition.keys[offset]
        first_of.setdefault(key, offset)
        if _may_be_outstanding(partition, subscription, offset):
            blocked.add(key)
    return [offset for key, offset in first_of.items() if key not in blocked]


def _has_ended(partition: PartitionModel, subscription: SubscriptionModel, offset: int) -> bool:
    """Whether the message certainly holds up no other."""
    message = subscription.messages.get(offset)
    if message is not None:
        return bool(message.ended)
    return (
        offset in subscription.withheld or offset in partition.undeliverable or partition.has_certainly_expired(offset)
    )


def _may_be_outstanding(partition: PartitionModel, subscription: SubscriptionModel, offset: int) -> bool:
    """Whether the message may be in flight, or waiting for a retry."""
    message = subscription.messages.get(offset)
    if message is None:
        return False
    has_backoff = bool(partition.config.backoff_us) or subscription.had_own_backoff
    return message.is_unacked or has_backoff or not partition.has_fired(message.due)


def _is_ready(partition: PartitionModel, subscription: SubscriptionModel, offset: int, now: int) -> bool:
    """Whether the message is certainly in the subscription, and due."""
    return (
        offset >= partition.trimmed
        and has_certainly_got(partition, subscription, offset)
        and partition.is_certainly_ready(offset, now)
        and not _may_be_outstanding(partition, subscription, offset)
        and not partition.may_end_unsettled(subscription, offset)
    )


def has_certainly_got(partition: PartitionModel, subscription: SubscriptionModel, offset: int) -> bool:
    """Whether the message is newer than the subscription, or the default one has yet to finish it."""
    if offset < subscription.seek_target:
        return False
    if offset >= subscription.inherited_end:
        return True
    default = partition.subscriptions.get(DEFAULT_SUBSCRIPTION)
    if default is None or default.inherited_end or offset in partition.redriven:
        return False
    return not (_has_ended(partition, default, offset) or partition.may_end_unsettled(default, offset))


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


class LatenessCheck:
    """The due times of one group's delayed messages.

    When a message is due, the leader proposes a tick, the command that fires timers. Only one tick is in flight
    at a time, and it may queue behind commands that each wait for another to be applied. So a message is late
    only if, within one term, entries were appended and applied without delay for `LATE_US` after it was due
    and the last tick was applied. Log time (the entries' timestamps) alone is not enough: with wrong clocks, it
    may jump ahead across entries that a stalled group applies all at once.
    """

    def __init__(self) -> None:
        self._dues: list[tuple[int, PartitionKey, int]] = []
        self._new: list[tuple[int, PartitionKey, int]] = []
        """Due times set by the current entry. The leader learns of them only when it applies it."""
        self._overdue_since: tuple[int, int] | None = None
        """The append and apply times of the first entry that could have been a tick."""
        self._free_since = 0
        """When the last tick was applied."""
        self._latency_min = NEVER
        """The lowest append-to-apply latency in this term, in microseconds."""
        self._term = 0

    def add(self, due: int, where: PartitionKey, offset: int) -> None:
        """Record that the current entry delays a message until `due`."""
        self._new.append((due, where, offset))

    def forget(self, where: PartitionKey) -> None:
        """Drop the due times of a partition that is out of service while it moves to another group."""
        self._dues = sorted(each for each in self._dues if each[1] != where)
        self._new = [each for each in self._new if each[1] != where]
        self._overdue_since = None

    def ticked(self, now: int) -> None:
        """Record a tick, which handles everything that was due by `now`."""
        self._overdue_since = None
        while self._dues and self._dues[0][0] <= now:
            heappop(self._dues)

    def after_entry(self, machine: QueueMachine, meta: Meta, *, ticked: int, applied_at: int) -> None:
        """Check an entry that was applied at true time `applied_at`.

        `ticked` is the log time of the last tick. Raises: ViolationError.
        """
        for due, where, offset in self._new:
            heappush(self._dues, (max(due, applied_at), where, offset))
        self._new.clear()
        if meta.term != self._term:
            self._term, self._overdue_since, self._latency_min = meta.term, None, NEVER
        if ticked == meta.log_time:
            self._free_since = applied_at
        latency = applied_at - meta.log_time
        self._latency_min = min(self._latency_min, latency)
        if latency - self._latency_min > SLOW_US:
            self._overdue_since = None
        elif self._dues and max(self._dues[0][0], self._free_since) <= meta.log_time:
            self._overdue_since = self._overdue_since or (meta.log_time, applied_at)
            appended, applied = self._overdue_since
            if min(meta.log_time - appended, applied_at - applied) > LATE_US:
                self._check(machine, meta.log_time)
                self._overdue_since = None

    def _check(self, machine: QueueMachine, now: int) -> None:
        """Check that the earliest due message, which no tick has handled, is no longer delayed."""
        due, where, offset = heappop(self._dues)
        standings = machine.standings(*where, Offset(offset), Offset(offset + 1))
        for name, found in standings.items():
            if any(each.state == DELAYED and each.until <= due for each in found):
                raise ViolationError(
                    f"{where}: offset {offset} has been due for {now - due} us, but is still delayed in {name}"
                )
