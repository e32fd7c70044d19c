"""Represents the offsets of a partition whose messages are live: a consumer, reader or audit may want them.

Compaction uses these ranges to decide which batches it copies out of the log, and which it drops or splits.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from raftq.log.storage.kept.format import PlacementKey

FindLive = Callable[[PlacementKey, int, int], Sequence[tuple[int, int]]]
"""Given a key and offsets [start, stop), returns the ascending ranges of live offsets among them."""

_SCAN_RANGES: Final = 50
_SCAN_MESSAGES_FIRST: Final = 1_000
_SCAN_MESSAGES_MIN: Final = 100
_SCAN_MESSAGES_MAX: Final = 5_000


class ScanWidth:
    """How many offsets the next lookup of a scan should cover.

    A lookup takes time for each range that it finds, and cannot pause. So a scan narrows where live and
    dead messages alternate, until a lookup finds about `_SCAN_RANGES`.
    """

    def __init__(self) -> None:
        self.messages = _SCAN_MESSAGES_FIRST

    def adapt(self, ranges: int) -> None:
        """Take note of the number of ranges that the last lookup has found."""
        fitting = self.messages * _SCAN_RANGES // max(ranges, 1)
        self.messages = min(max(fitting, _SCAN_MESSAGES_MIN), _SCAN_MESSAGES_MAX)


def count_offsets(ranges: Iterable[tuple[int, int]]) -> int:
    return sum([stop - start for start, stop in ranges])


class PartlyLiveBatch(NamedTuple):
    """A batch that has both live and dead messages."""

    row: int
    """Its position in the columns that were searched."""
    live_count: int
    is_first_live: bool


class LiveOffsets:
    """The live offsets of one partition, as ascending ranges [start, stop)."""

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self.ranges = list(ranges)

    def overlaps(self, start: int, stop: int) -> bool:
        # Pairs sort by their starts, so this counts the ranges that start below `stop`.
        count = bisect_left(self.ranges, (stop, 0))
        if count == 0:
            return False
        _, last_stop = self.ranges[count - 1]
        return last_stop > start

    def within(self, start: int, stop: int) -> list[tuple[int, int]]:
        """The live ranges, clipped to [start, stop)."""
        # The range before the first one that starts inside may reach in.
        first = max(bisect_left(self.ranges, (start, 0)) - 1, 0)
        after = bisect_left(self.ranges, (stop, 0))
        return [(max(low, start), min(high, stop)) for low, high in self.ranges[first:after] if high > start]

    def partly_live(self, bases: Sequence[int], counts: Sequence[int]) -> list[PartlyLiveBatch]:
        """Find the partly live ones among ascending batches, given their first offsets and their counts.

        Only a batch in which a range starts or ends can be one, so the cost follows the ranges.
        """
        live_counts: dict[int, int] = {}
        first_live_rows = set()
        for start, stop in self.ranges:
            first_row = bisect_right(bases, start) - 1
            last_row = bisect_left(bases, stop) - 1
            for row in (first_row,) if first_row == last_row else (first_row, last_row):
                if row < 0:
                    continue
                base = bases[row]
                shared = min(stop, base + counts[row]) - max(start, base)
                if shared > 0:
                    live_counts[row] = live_counts.get(row, 0) + shared
                    if start <= base:
                        first_live_rows.add(row)
        return [
            PartlyLiveBatch(row, live_count, is_first_live=row in first_live_rows)
            for row, live_count in live_counts.items()
            if live_count < counts[row]
        ]
