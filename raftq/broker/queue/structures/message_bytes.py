"""Tracks the sizes of a partition's messages, without a record for each message.

The state machine needs them for `max_bytes` and for the byte limit of a receive.

A message's position is the total size of all messages published to the partition before it. A *mark* is an
offset with its position, and each batch adds one mark. Messages between two marks are assumed to be equally
long, rounded so that the parts add up to the whole. For example, with the marks (offset 10, position 500) and
(14, 900), offset 11 is at position 600. With `max_bytes`, which must be exact, a batch of unequal messages adds
one mark per message. Marks below the first needed offset are dropped.

With long retention or a long backlog, marks would accumulate without limit. So all but the newest are thinned to
intervals of up to `STRETCH_BYTES`. That bounds memory by the retained bytes (16 bytes per 128 KiB or more), and
bounds the error of a position. The marks are replicated state, because they decide where a receive is cut.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from operator import floordiv, sub
from typing import Final, NamedTuple

from raftq.base.limits import KIB, MAX_BATCH_BYTES
from raftq.broker.queue.structures import chunks
from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps, array_chunks, read_bytes

STRETCH_BYTES: Final = 256 * KIB
"""The longest interval that thinning creates; small compared with the byte limit of a receive."""

THINNED_MARKS: Final = 1_024
"""This many marks are thinned at a time, and at least as many of the newest are left alone."""

SMALL_BATCH_BYTES: Final = 64 * KIB
"""`largest_batch` does not tell apart batches up to this size."""

_FEW_RANGES: Final = 16
"""`total_sorted` sums fewer ranges between two marks one by one."""


class _LargeBatches(NamedTuple):
    """The batches of one size class, which spans a factor of two."""

    end_offset: int
    """The offset after the newest of them."""
    size_max: int


class MessageBytes:
    """Marks of one partition. Invariant: `_offsets` ascends strictly, `_positions` never falls."""

    __slots__ = (
        "_forgotten",
        "_is_shared",
        "_large",
        "_offsets",
        "_positions",
        "_thinned",
        "end_offset",
        "end_position",
        "size_bound",
    )

    def __init__(self, end: tuple[int, int] = (0, 0)) -> None:
        self._offsets = array("Q")
        self._positions = array("Q")
        """The two columns of the marks."""
        self._is_shared = False
        """Whether a snapshot may refer to the arrays, which then may only grow."""
        self._forgotten = 0
        """The number of dropped marks that still occupy the front of the arrays."""
        self._thinned = 0
        """Marks below this offset have been thinned out."""
        self.end_offset, self.end_position = end
        """The offset and the position that the next message will get."""
        self.size_bound = 1
        """An upper bound on a message's size. It is not in snapshots, so replicas may differ in it."""
        self._large: dict[int, _LargeBatches] | None = None
        """The large batches by size class. Not in snapshots; only a leader's memory budget depends on it."""

    def __len__(self) -> int:
        """The number of marks."""
        return len(self._offsets) - self._forgotten

    def encoded(self) -> tuple[SnapshotChunks, SnapshotChunks, tuple[int, int], int]:
        self._is_shared = True
        return (
            array_chunks(self._offsets, self._forgotten),
            array_chunks(self._positions, self._forgotten),
            (self.end_offset, self.end_position),
            self._thinned,
        )

    def restore(
        self, offsets: SnapshotChunks | bytes, positions: SnapshotChunks | bytes, end: Sequence[int], thinned: int
    ) -> Steps:
        """Load the result of `encoded` into an instance without marks."""
        self.end_offset, self.end_position = end
        self._thinned = thinned
        for marks, stored in (self._offsets, offsets), (self._positions, positions):
            for part in read_bytes(stored):
                marks.frombytes(part)
                yield
        for at in range(0, len(self), chunks.BATCH_ROWS):
            some = slice(at, at + chunks.BATCH_ROWS)
            after = slice(some.start + 1, some.stop + 1)
            counts = map(sub, [*self._offsets[after], self.end_offset], self._offsets[some])
            ends = [*self._positions[after], self.end_position]
            sizes = list(map(sub, ends, self._positions[some]))
            self.size_bound = max(self.size_bound, max(map(floordiv, sizes, counts)) + 1)
            if max(sizes) > SMALL_BATCH_BYTES:
                stops = [*self._offsets[after], self.end_offset]
                for size, stop in zip(sizes, stops, strict=False):
                    self._note_batch(size, stop)
            yield

    def extend(self, counts: Sequence[int], sizes: Sequence[int]) -> bool:
        """Append groups of messages, with one mark each; return whether there may be enough marks to thin."""
        start_position = self.end_position
        if len(counts) == 1:
            self._offsets.append(self.end_offset)
            self._positions.append(self.end_position)
            (count,) = counts
            size = sizes[0]
            self.end_offset += count
            self.end_position += size
            largest = size // count
        else:
            offsets = array("Q", accumulate(counts, initial=self.end_offset))
            positions = array("Q", accumulate(sizes, initial=self.end_position))
            self.end_offset = offsets.pop()
            self.end_position = positions.pop()
            self._offsets.extend(offsets)
            self._positions.extend(positions)
            largest = max(map(floordiv, sizes, counts))
        self.size_bound = max(self.size_bound, largest + 1)
        if self.end_position - start_position > SMALL_BATCH_BYTES:
            self._note_batch(self.end_position - start_position, self.end_offset)
        return len(self._offsets) - self._forgotten > 2 * THINNED_MARKS

    def _note_batch(self, size: int, end_offset: int) -> None:
        # A longer interval between two marks was made by `fold`, and is not a batch.
        if not SMALL_BATCH_BYTES < size <= MAX_BATCH_BYTES:
            return
        if self._large is None:
            self._large = {}
        size_class = size.bit_length()
        earlier = self._large.get(size_class)
        size_max = size if earlier is None else max(size, earlier.size_max)
        self._large[size_class] = _LargeBatches(end_offset, size_max)

    @property
    def has_large_batches(self) -> bool:
        """Whether a batch has ever exceeded `SMALL_BATCH_BYTES`."""
        return self._large is not None

    def largest_batch(self, start: int) -> int:
        """A bound on the message bytes in any one batch from the offset `start` on."""
        largest = SMALL_BATCH_BYTES
        for batches in self._large.values() if self._large else ():
            if batches.end_offset > start:
                largest = max(largest, batches.size_max)
        return largest

    def position(self, offset: int) -> int:
        """Return the total size of the messages before `offset`, interpolated between two marks."""
        if offset == self.end_offset:  # No mark may be left.
            return self.end_position
        at = bisect_right(self._offsets, offset) - 1
        assert at >= self._forgotten, "an offset that was forgotten"
        base = self._offsets[at]
        position = self._positions[at]
        if offset == base:
            return position
        last = at + 1 == len(self._offsets)
        count = (self.end_offset if last else self._offsets[at + 1]) - base
        size = (self.end_position if last else self._positions[at + 1]) - position
        return position + size * (offset - base) // count

    def between(self, start: int, stop: int) -> int:
        """Bytes of the messages in [start, stop)."""
        return self.position(stop) - self.position(start)

    def empty_within(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The parts of [start, stop) between two successive marks that have no bytes."""
        offsets = self._offsets
        positions = self._positions
        first = max(bisect_right(offsets, start) - 1, self._forgotten)
        for at in range(first, bisect_left(offsets, stop)):
            is_last = at + 1 == len(offsets)
            if positions[at] == (self.end_position if is_last else positions[at + 1]):
                end = self.end_offset if is_last else offsets[at + 1]
                yield max(offsets[at], start), min(end, stop)

    def total(self, ranges: Iterable[tuple[int, int]]) -> int:
        """The sum of `between` over the ranges; fastest if they ascend."""
        offsets = self._offsets
        positions = self._positions
        total = 0
        base = end = size = count = 0  # The interval between two marks that was used last.
        for start, stop in ranges:
            if start < base or stop > end:
                at = bisect_right(offsets, start)
                last = at == len(offsets)
                base = offsets[at - 1]
                end = self.end_offset if last else offsets[at]
                size = (self.end_position if last else positions[at]) - positions[at - 1]
                count = end - base
                if stop > end:
                    total += self.between(start, stop)
                    continue
            total += size * (stop - base) // count - size * (start - base) // count
        return total

    def total_sorted(self, starts: list[int], stops: list[int]) -> int:
        """Sum the sizes of disjoint ascending ranges, in constant time per mark if its messages are equally long."""
        offsets = self._offsets
        positions = self._positions
        total = 0
        first = 0
        while first < len(starts):
            at = bisect_right(offsets, starts[first])
            is_last = at == len(offsets)
            end = self.end_offset if is_last else offsets[at]
            size = (self.end_position if is_last else positions[at]) - positions[at - 1]
            message_size, rest = divmod(size, end - offsets[at - 1])
            last = bisect_right(stops, end, first)
            if rest or last - first < _FEW_RANGES:
                last = max(last, first + _FEW_RANGES)
                total += self.total(zip(starts[first:last], stops[first:last], strict=True))
            else:
                total += message_size * (sum(stops[first:last]) - sum(starts[first:last]))
            first = last
        return total

    def fitting(self, start: int, stop: int, message_bytes: int) -> int:
        """Return the highest end, up to `stop`, of a range from `start` that fits in `message_bytes`."""
        target = self.position(start) + message_bytes
        if target >= self.end_position:
            return stop
        at = bisect_right(self._positions, target) - 1
        last = at + 1 == len(self._offsets)
        base = self._offsets[at]
        position = self._positions[at]
        count = (self.end_offset if last else self._offsets[at + 1]) - base
        size = (self.end_position if last else self._positions[at + 1]) - position
        # The most messages whose rounded share is within the target; size > 0, as target is inside.
        fit = ((target - position + 1) * count - 1) // size
        return max(start, min(stop, base + fit))

    def forget_below(self, offset: int) -> None:
        """Drop the marks that only offsets below `offset` need."""
        offsets = self._offsets
        forgotten = self._forgotten
        if offset >= self.end_offset:
            forgotten = len(offsets)
            self.size_bound = 1
        else:
            forgotten = max(forgotten, bisect_right(offsets, offset) - 1)
        # Shrink once half is unused, so that each mark is moved once on average.
        if 2 * forgotten > len(offsets):
            self._offsets = offsets[forgotten:]
            self._positions = self._positions[forgotten:]
            self._is_shared = False
            forgotten = 0
        self._forgotten = forgotten

    def fold(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Drop the marks that only messages in these ascending ranges need. No other position changes."""
        inner = [
            (bisect_left(self._offsets, start) + 1, bisect_right(self._offsets, stop) - 1) for start, stop in ranges
        ]
        inner = [(first, last) for first, last in inner if first < last]
        if not inner:
            return
        self._unshare()
        first_dropped, _ = inner[0]
        _, end_of_dropped = inner[-1]
        for marks in self._offsets, self._positions:
            kept = array("Q")
            for (_, first), (last, _) in pairwise(inner):
                kept += marks[first:last]
            marks[first_dropped:end_of_dropped] = kept

    def _unshare(self) -> None:
        if self._is_shared:
            self._offsets = self._offsets[:]
            self._positions = self._positions[:]
            self._is_shared = False

    def range_to_thin(self) -> tuple[int, int] | None:
        """The next range of offsets to thin, if there are enough marks."""
        offsets = self._offsets
        if len(offsets) - self._forgotten <= 2 * THINNED_MARKS:
            return None
        first = max(bisect_left(offsets, self._thinned), self._forgotten)
        last = first + THINNED_MARKS
        if last + THINNED_MARKS >= len(offsets):
            return None
        return offsets[first], offsets[last]

    def thin(self, start: int, stop: int) -> None:
        """Drop marks between those at `start` and `stop`, keeping intervals within `STRETCH_BYTES`.

        This changes the positions in between, but not those of `start` and `stop`.
        """
        self._unshare()
        offsets = self._offsets
        positions = self._positions
        first = bisect_left(offsets, start)
        last = bisect_left(offsets, stop)
        at = first
        kept = []
        while at < last:
            kept.append(at)
            end = positions[at] + STRETCH_BYTES
            at = max(at + 1, bisect_right(positions, end, at, last + 1) - 1)
        offsets[first:last] = array("Q", [offsets[at] for at in kept])
        positions[first:last] = array("Q", [positions[at] for at in kept])
        self._thinned = stop
