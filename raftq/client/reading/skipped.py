"""The offsets of a partition that promotions have skipped.

A standby may have copied batches beyond the last state of the queue that it has copied. When it is
promoted, it continues from that state, and gives new messages offsets after those batches:

    offsets   0 ........ 90 ........ 100 ........
              the queue  | skipped   | the queue, after the promotion

Nodes may still store batches at skipped offsets. A READ returns them, because the readers of older releases
would report a gap as a loss. They are no part of the queue, and no subscription delivers them. So whatever
reads batches must leave them out, or it would see another history than consumers do. It reports no gap.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from raftq.batch import Buffer, read_header


@dataclass(frozen=True, slots=True)
class Skipped:
    """A set of skipped offsets. It is fixed before its queue serves clients, so it may be cached."""

    ranges: Sequence[tuple[int, int]] = ()
    """Half-open (start, stop) pairs that ascend and do not touch. No batch crosses the edge of one."""

    def __bool__(self) -> bool:
        return bool(self.ranges)

    def __contains__(self, offset: int) -> bool:
        return self.first_from(offset) > offset

    def first_from(self, offset: int) -> int:
        """Return the lowest offset from `offset` on that is not skipped."""
        for start, stop in self.ranges:
            if start <= offset < stop:
                return stop
        return offset

    def end_before(self, end: int) -> int:
        """Return `end`, or the start of the skipped range that holds the offset just before it."""
        for start, stop in self.ranges:
            if start < end <= stop:
                return start
        return end

    def count_in(self, offsets: range) -> int:
        """Return how many of `offsets` are skipped."""
        return len(offsets) - sum(map(len, self.around(offsets)))

    def around(self, offsets: range) -> Iterator[range]:
        """Yield the parts of `offsets` that are not skipped."""
        position = offsets.start
        for start, stop in self.ranges:
            before = range(position, min(start, offsets.stop))
            if before:
                yield before
            position = max(position, stop)
        if position < offsets.stop:
            yield range(position, offsets.stop)

    def has_batch(self, base_offset: int, data: Buffer) -> bool:
        """Return whether the batch is skipped.

        Its last message decides, because retention may have cut off the start of a range.
        """
        last_offset = base_offset + read_header(data).count - 1
        return last_offset in self


NOTHING_SKIPPED: Final = Skipped()
