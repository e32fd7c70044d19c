"""Finds the subscriptions with ordering="key" whose new messages a tick must go on sorting into per-key FIFOs.

That work is called a scan (`ordering.per_key`). The result follows from the replicated state alone. `KeyScans` only
remembers where it may have changed, so replicas can differ in its contents.

A message that is dead-lettered as it is published does not extend the range that is scanned. If it is redriven below
feature level 8 while it is still the newest, it is *stranded*: it counts as ready, but is in no FIFO, and no scan
reaches it. The group recovers such messages when it activates that feature level.
"""

from collections.abc import Iterator, Mapping
from itertools import chain
from typing import NamedTuple

from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.ordering.traits import ScanBudget
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import union

_Key = tuple[int, int]
"""A queue and a partition number."""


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

    __slots__ = ("_changed", "_partitions", "budget")

    def __init__(self, partitions: Mapping[_Key, Partition]) -> None:
        self._partitions = partitions
        self.budget = ScanBudget()
        self._changed: dict[_Key, None] = {}
        """The partitions with keys that have changed since they were last found to need nothing."""

    def note_change(self, partition: Partition) -> None:
        self._changed[partition.queue, partition.number] = None

    def forget(self, partition: Partition) -> None:
        """Drop what is known of a partition that leaves the group."""
        self._changed.pop((partition.queue, partition.number), None)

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


def recover_stranded(partition: Partition) -> None:
    """Enqueue the stranded messages of a partition as it reaches feature level 8. Call `touch` on it first."""
    for subscription in partition.subscriptions.values():
        ready_queue = subscription.ready_queue
        if not isinstance(ready_queue, PerKeyQueue):
            continue
        if _outside_fifos(subscription, ready_queue) > ready_queue.unscanned:
            missing = union(subscription.finished.missing(subscription.start, partition.next_offset))
            for span in chain(ready_queue.spans(), subscription.outstanding()):
                missing.take(span.start, span.stop)
            for start, stop in missing:
                ready_queue.recover(start, stop)


def _outside_fifos(subscription: Subscription, ready_queue: PerKeyQueue) -> int:
    """Count the ready and scheduled messages that are unscanned or stranded."""
    return ready_queue.messages + subscription.scheduled_messages - ready_queue.in_fifos
