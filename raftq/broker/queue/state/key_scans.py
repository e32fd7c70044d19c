"""Finds the subscriptions with ordering="key" whose new messages a tick must go on sorting into per-key FIFOs.

That work is called a scan (`ordering.per_key`). Below feature level 8 a scan looks only a fixed distance ahead, so
this module also tells the leader when a queue needs that feature level. Both results follow from the replicated
state alone. `KeyScans` only remembers where they may have changed, so replicas can differ in its contents.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from raftq.broker.queue.ordering import per_key
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.ordering.scan_budget import ScanBudget
from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.state import stranded
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription

_Key = tuple[int, int]
"""A queue and a partition number."""


class _OnePriority(NamedTuple):
    """All of a partition's messages below `stop` have one priority, `level`."""

    level: int
    stop: int


class PendingScan(NamedTuple):
    """A subscription whose scan must go on."""

    partition: Partition
    subscription: Subscription
    ready_queue: PerKeyQueue

    @property
    def place(self) -> tuple[int, int, str]:
        """A sort key that is equal on all replicas."""
        return self.partition.queue, self.partition.number, self.subscription.name


def pending_scan(subscription: Subscription) -> PerKeyQueue | None:
    """The subscription's ready queue, if its scan must go on without a receive."""
    ready_queue = subscription.ready_queue
    if type(ready_queue) is not PerKeyQueue or not ready_queue.needs_scan:
        return None
    # A new subscription's backlog counts as finished until ticks have enqueued it, so a scan would pass over it.
    return None if subscription.is_joining else ready_queue


def continue_scans(partition: Partition) -> None:
    """Spend the command's budget on a partition. The caller has called `QueueGroupState.touch`."""
    for subscription in partition.subscriptions.values():
        if ready_queue := pending_scan(subscription):
            ready_queue.scan()


class KeyScans:
    """One group's budget for scanning, and the partitions that may need some."""

    __slots__ = ("_changed", "_one_priority", "_partitions", "budget")

    def __init__(self, partitions: Mapping[_Key, Partition]) -> None:
        self._partitions = partitions
        self.budget = ScanBudget()
        self._changed: dict[_Key, None] = {}
        """The partitions with keys that have changed since they were last found to need nothing."""
        self._one_priority: dict[_Key, _OnePriority] = {}

    def note_change(self, partition: Partition) -> None:
        self._changed[partition.queue, partition.number] = None

    def forget(self, partition: Partition) -> None:
        """Drop what is known of a partition that leaves the group."""
        self._changed.pop((partition.queue, partition.number), None)
        self._one_priority.pop((partition.queue, partition.number), None)

    def _changed_partitions(self) -> Iterator[tuple[_Key, Partition]]:
        for key in list(self._changed):
            if key in self._partitions:
                yield key, self._partitions[key]
            else:
                del self._changed[key]

    def pending(self) -> Iterator[PendingScan]:
        """The subscriptions with a `pending_scan`, in any order. Call it only from feature level 8 on."""
        for key, partition in self._changed_partitions():
            is_scanned = True
            for subscription in partition.subscriptions.values():
                if ready_queue := pending_scan(subscription):
                    is_scanned = False
                    yield PendingScan(partition, subscription, ready_queue)
            if is_scanned:
                del self._changed[key]

    def may_miss_messages(self) -> bool:
        """Whether a scan can miss a message that should be delivered. Call it only below feature level 8."""
        for key, partition in self._changed_partitions():
            for subscription in partition.subscriptions.values():
                if _fills_window(subscription) or stranded.is_at_risk(partition, subscription):
                    return True
            if self._has_mixed_priorities(key, partition):
                return True
            del self._changed[key]
        return False

    def _has_mixed_priorities(self, key: _Key, partition: Partition) -> bool:
        column = partition.traits.levels
        if column is None:
            return False
        known = self._one_priority.get(key)
        start = max(column.first, known.stop if known else 0)
        stop = partition.next_offset
        found = {known.level} if known else set()
        if not known or column.count(known.level, start, stop) < stop - start:
            levels = range(partition.config.priorities)
            found.update([level for level in levels if _was_sent(partition, column, level, start)])
        if len(found) == 1:
            self._one_priority[key] = _OnePriority(min(found), stop)
        return len(found) > 1


def _was_sent(partition: Partition, column: MessageColumn, level: int, start: int) -> bool:
    """Whether a message from `start` on has this priority. Offsets that a standby's promotion skipped do not count."""
    if not column.count(level, start, partition.next_offset):
        return False
    runs = column.where(level, start, partition.next_offset)
    return any(partition.bounds.annulled.first_missing(low) < high for low, high in runs)


def _fills_window(subscription: Subscription) -> bool:
    """Whether the subscription has reached the limit on scanned messages.

    Scheduled messages count before they are scanned, so that the next ready one need not wait for that.
    """
    ready_queue = subscription.ready_queue
    if type(ready_queue) is not PerKeyQueue:
        return False
    return ready_queue.is_window_full or subscription.scheduled_messages >= per_key.WINDOW
