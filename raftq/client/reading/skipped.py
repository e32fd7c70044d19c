"""The offsets of a partition that promotions have skipped.

Nodes may store batches there, and a READ returns those, because released readers would take a gap for a loss.
They are no part of the queue, so whatever reads batches leaves them out, and reports no gap.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from raftq.batch import Buffer, read_header


@dataclass(frozen=True, slots=True)
class Skipped:
    """The ranges are fixed before their queue serves, and no batch crosses the edge of one."""

    ranges: Sequence[tuple[int, int]] = ()
    """Ascending (start, stop) offsets that do not touch."""

    def __bool__(self) -> bool:
        return bool(self.ranges)

    def __contains__(self, offset: int) -> bool:
        return self.first_from(offset) > offset

    def first_from(self, offset: int) -> int:
        """The lowest offset from this one on that is not skipped."""
        return next((stop for start, stop in self.ranges if start <= offset < stop), offset)

    def end_before(self, end: int) -> int:
        """The offset after the highest one below `end` that is not skipped."""
        return next((start for start, stop in self.ranges if start < end <= stop), end)

    def count_in(self, offsets: range) -> int:
        return len(offsets) - sum(map(len, self.around(offsets)))

    def around(self, offsets: range) -> Iterator[range]:
        """The parts of `offsets` that are not skipped."""
        position = offsets.start
        for start, stop in (*self.ranges, (offsets.stop, offsets.stop)):
            if part := range(position, min(start, offsets.stop)):
                yield part
            position = max(position, stop)

    def has_batch(self, base_offset: int, data: Buffer) -> bool:
        """It goes by the last message, since retention may have cut off the start of a range."""
        return base_offset + read_header(data).count - 1 in self


NOTHING_SKIPPED: Final = Skipped()
