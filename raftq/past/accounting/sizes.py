"""Keeps the sizes of the messages that count against `max_bytes`, and judges how many a full queue may evict."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby

from raftq.base.batch import column
from raftq.broker.queue.config import REJECT, QueueConfig
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.past.accounting.range_map import RangeMap
from raftq.past.accounting.times import StoredBatch

SizedRun = tuple[int, int, int]
"""The offsets [start, stop), and the size of each of their messages."""


def uses_sizes(config: QueueConfig) -> bool:
    """Whether a rule depends on the messages' sizes."""
    return config.max_bytes > 0 and config.overflow != REJECT


def sized_runs(sizes: Iterable[int], start: int) -> Iterator[SizedRun]:
    """Group the sizes of the messages from the offset `start` on."""
    for size, equal in groupby(sizes):
        stop = start + len(list(equal))
        yield start, stop, size
        start = stop


def sizes_in(batch: StoredBatch) -> Iterable[int]:
    """The size of each message: its body, its key and its headers."""
    names = ("body_length", "key_length", "header_length")
    columns = (column(batch.body, batch.header, name) for name in names)
    return map(sum, zip(*(lengths for lengths in columns if lengths is not None), strict=True))


@dataclass(slots=True, eq=False)
class BacklogSizes:
    """The sizes of the messages that wait in any subscription."""

    by_offset: RangeMap[int] = field(default_factory=RangeMap)
    total: int = 0

    def add(self, runs: Iterable[SizedRun]) -> None:
        """Enter the sizes that are not yet known."""
        for start, stop, size in runs:
            for low, high, known in self.by_offset.pieces(start, stop, -1):
                if known < 0:
                    self.by_offset.put(low, high, size)
                    self.total += (high - low) * size

    def remove(self, start: int, stop: int) -> None:
        self.total -= _bytes(self.by_offset.take(start, stop))

    def between(self, start: int, stop: int) -> int:
        return _bytes(self.by_offset.within(start, stop))


@dataclass(slots=True, eq=False)
class Eviction:
    """What one command evicts from a full partition, in all subscriptions."""

    excess_messages: int
    excess_bytes: int
    """How far the partition was over each limit before the first eviction."""
    _offsets: RangeSet = field(default_factory=RangeSet)
    _bytes: int = 0
    _newest_bytes: int = 0

    def include(self, start: int, stop: int, sizes: BacklogSizes) -> None:
        if stop > self._offsets.end:
            self._newest_bytes = sizes.between(stop - 1, stop)
        self._bytes += sum(sizes.between(*part) for part in self._offsets.missing(start, stop))
        self._offsets.include(start, stop)

    @property
    def is_needed(self) -> bool:
        """Whether the partition would still be over a limit if it had kept the newest of the messages."""
        has_too_many = self._offsets.count() <= self.excess_messages
        return has_too_many or self._bytes - self._newest_bytes < self.excess_bytes


def _bytes(runs: Iterable[SizedRun]) -> int:
    return sum((stop - start) * size for start, stop, size in runs)
