"""Tells the leader which messages of a queue with retain="log" count against `retain_bytes`.

`raftq.log.storage.retained_size` reads this view while it measures their size on disk.
"""

from collections.abc import Callable

from raftq.broker.queue.state.partition import Partition


class RetainedMessages:
    """A live view of one partition. Implements `raftq.log.storage.retained_size.RetainedView`."""

    def __init__(self, partition: Partition, find_in_service: Callable[[], Partition | None]) -> None:
        self._find_in_service = find_in_service
        self._version = partition.version
        self._partition = partition
        self.queue = partition.queue
        self.partition = partition.number
        self.codec = partition.strongest_codec

    @property
    def is_current(self) -> bool:
        in_service = self._find_in_service()
        return in_service is self._partition and self._partition.version == self._version

    @property
    def span(self) -> range:
        partition = self._partition
        stop = partition.examined_to if partition.config.keep_last else partition.next_offset
        return range(partition.bounds.deliverable_from, stop)

    @property
    def may_have_gaps(self) -> bool:
        partition = self._partition
        all_retained_from = max(partition.bounds.removed.end, partition.bounds.keep_from)
        return bool(partition.config.keep_last) or partition.bounds.deliverable_from < all_retained_from

    @property
    def unsplit_from(self) -> int:
        partition = self._partition
        # Only batches that have left the Raft log (below `passed`) are split into partial batches. But a
        # partition that came from another group (`arrival` > 0) may have brought some into the log.
        return partition.next_offset if partition.arrival else partition.bounds.passed

    def first_from(self, start: int) -> int:
        partition = self._partition
        return partition.first_needed(max(start, partition.bounds.deliverable_from))

    def ranges(self, start: int, stop: int) -> list[tuple[int, int]]:
        partition = self._partition
        start = max(start, partition.bounds.deliverable_from)
        if start >= min(stop, partition.bounds.keep_from):
            return list(partition.bounds.removed.missing(start, stop))
        # What is below the floor, or was sent before the queue became a log, counts only until it is settled.
        unsettled = partition.gone(start, stop).missing(start, stop)
        return [part for each in unsettled for part in partition.bounds.removed.missing(*each)]

    def count(self, start: int, stop: int) -> int:
        partition = self._partition
        if start < partition.bounds.keep_from:
            return sum(high - low for low, high in self.ranges(start, stop))
        return stop - start - partition.bounds.removed.count_between(start, stop)
