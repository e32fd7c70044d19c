"""A set of integers stored as disjoint ranges, such as the offsets that a subscription has acknowledged.

The ranges are kept as one ascending list of *edges*: start, stop, start, stop and so on. For example,
{2, 3, 4, 8} is [2, 5, 8, 9]. A number is a member if an odd number of edges are at or below it, which the code
tests as `bisect_right(edges, number) & 1`. Likewise `at & ~1` rounds a position down to its range's start.

Rules:
1. Ranges never overlap and never touch: two sets with the same members have the same ranges, so
   the ranges are a canonical form for digests and snapshots.
2. Ranges take 16 bytes each, and are stored in blocks, so a change moves at most one block in memory
   however fragmented the set is. Where blocks end is not part of the state.
3. A snapshot shares the blocks. Each is copied before its next change.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, repeat
from operator import itemgetter
from typing import Final

from raftq.broker.queue.structures import chunks
from raftq.broker.queue.structures.chunks import LazyChunks, SnapshotChunks, Steps, byte_chunks, read_bytes

_BLOCK_EDGES: Final = 256
"""A block of more than twice this many edges is split. Even."""
_EDGE_BYTES: Final = 8
_MERGED_RANGES_MIN: Final = 8
"""`add_all` adds fewer ranges to a block one by one."""


def _members(edges: Sequence[int]) -> int:
    """Count the members: the sum of the stops less the sum of the starts."""
    return sum(edges[1::2]) - sum(edges[::2])


def _members_below(edges: Sequence[int], stop: int) -> int:
    at = bisect_right(edges, stop)
    return _members(edges[:at]) + (stop if at & 1 else 0)


_NO_EDGES: Final = SnapshotChunks(())
"""Most sets in a snapshot are empty."""


class RangeSet:
    """Half-open ranges [start, stop), ascending."""

    __slots__ = ("_blocks", "_firsts", "_members", "_unshared")

    def __init__(self, starts: bytes = b"", stops: bytes = b"") -> None:
        self._blocks = [array("Q")]
        """Each holds start, stop, start, stop and so on. Only a sole block can be empty."""
        self._firsts: list[int] = []
        """The first start of each block but the first."""
        self._unshared: set[int] | None = None
        """The `id` of blocks that no snapshot refers to; None if that holds for all."""
        self._members = 0
        """The number of integers in the set."""
        if starts or stops:
            self._extend(starts, stops)

    def _extend(self, starts: bytes, stops: bytes) -> None:
        """Append ranges that are above all members."""
        assert len(starts) == len(stops), "every range has a start and a stop"
        edges = array("Q", starts + stops)
        edges[::2] = array("Q", starts)
        edges[1::2] = array("Q", stops)
        self._members += _members(edges)
        self._blocks[-1] = self._blocks[-1] + edges
        self._split(len(self._blocks) - 1)

    def __len__(self) -> int:
        """Number of ranges, not of members."""
        return sum(map(len, self._blocks)) // 2

    def __bool__(self) -> bool:
        return bool(self._blocks[0])

    def __iter__(self) -> Iterator[tuple[int, int]]:
        edges = chain.from_iterable(self._blocks)
        return zip(edges, edges, strict=True)

    def encoded(self) -> tuple[bytes, bytes]:
        """Return the starts and the stops, as the constructor takes them. A large set uses `chunks` instead."""
        edges = array("Q", b"".join(self._blocks))
        return edges[::2].tobytes(), edges[1::2].tobytes()

    def chunks(self) -> tuple[SnapshotChunks, SnapshotChunks]:
        """Freeze the starts and the stops for a snapshot."""
        if not self:
            return _NO_EDGES, _NO_EDGES
        if self._firsts:
            blocks = self._blocks.copy()
            self._unshared = set()
        else:
            blocks = [self._blocks[0][:]]
        step = chunks.CHUNK_BYTES // (_BLOCK_EDGES * _EDGE_BYTES) or 1
        chunk_starts = range(0, len(blocks), step)
        length = len(self) * _EDGE_BYTES

        def every_second(first: int) -> SnapshotChunks:
            def produce() -> Iterator[bytes]:
                for at in chunk_starts:
                    yield array("Q", b"".join(blocks[at : at + step]))[first::2].tobytes()

            return byte_chunks(LazyChunks(len(chunk_starts), produce), length)

        return every_second(0), every_second(1)

    def restore(self, starts: SnapshotChunks | bytes, stops: SnapshotChunks | bytes) -> Steps:
        """Load the result of `chunks` into an empty set."""
        for some in zip(read_bytes(starts), read_bytes(stops), strict=True):
            self._extend(*some)
            yield

    def _to_change(self, block: int) -> "array[int]":
        """Return a block's edges for modification, copying them first if a snapshot may refer to them."""
        edges = self._blocks[block]
        if self._unshared is not None and id(edges) not in self._unshared:
            edges = edges[:]
            self._blocks[block] = edges
            self._unshared.add(id(edges))
        return edges

    def add(self, start: int, stop: int) -> None:
        """Add a range that contains no member."""
        firsts = self._firsts
        block = bisect_right(firsts, start)
        edges = self._blocks[block] if self._unshared is None else self._to_change(block)
        at = bisect_right(edges, start)
        if at < len(edges):
            next_start = edges[at]
        else:
            next_start = firsts[block] if block < len(firsts) else stop + 1
            if next_start == stop:
                edges += self._blocks.pop(block + 1)
                del firsts[block]
        assert start < stop <= next_start and not at & 1, "a member is added twice"  # noqa: PT018
        self._members += stop - start
        if at and edges[at - 1] == start:
            if next_start == stop:
                del edges[at - 1 : at + 1]
            else:
                edges[at - 1] = stop
        elif next_start == stop:
            edges[at] = start
        else:
            edges.insert(at, stop)
            edges.insert(at, start)
        if len(edges) > 2 * _BLOCK_EDGES:
            self._split(block)

    def append(self, edges: list[int], members: int) -> None:
        """Add ranges above all members, given as edges. They do not touch each other."""
        last = self._blocks[-1] if self._unshared is None else self._to_change(-1)
        self._members += members
        if last and last[-1] == edges[0]:  # The first new range extends the last old one.
            last[-1] = edges[1]
            if len(edges) == 2:
                return
            edges = edges[2:]
        assert not last or last[-1] < edges[0], "a range is appended below a member"
        last.fromlist(edges)
        if len(last) > 2 * _BLOCK_EDGES:
            self._split(len(self._blocks) - 1)

    def include(self, start: int, stop: int) -> None:
        """Add a range that may contain members."""
        for part in list(self.missing(start, stop)):
            self.add(*part)

    def add_all(self, starts: list[int], stops: list[int]) -> None:
        """Add disjoint ascending ranges that contain no member, with one merge per block."""
        firsts = self._firsts
        first = 0
        while first < len(starts):
            block = bisect_right(firsts, starts[first])
            # A range that touches the next block joins the two, which `add` does.
            last = bisect_left(stops, firsts[block], first) if block < len(firsts) else len(stops)
            if last - first < _MERGED_RANGES_MIN:
                last = max(last, first + 1)
                for at in range(first, last):
                    self.add(starts[at], stops[at])
            else:
                self._merge(block, starts[first:last], stops[first:last])
            first = last

    def _merge(self, block: int, starts: list[int], stops: list[int]) -> None:
        """Add ranges to one block. For example, [2, 5] and [5, 7] have the edge 5 twice, which leaves [2, 7]."""
        edges = self._to_change(block)
        # Round both positions outwards to even ones, so that the slice has whole ranges.
        low = bisect_left(edges, starts[0]) & ~1
        high = (bisect_right(edges, stops[-1]) + 1) & ~1
        old = edges[low:high].tolist()
        added = sum(stops) - sum(starts)
        # Where two ranges touch, both edges disappear.
        kept = set(old)
        kept.symmetric_difference_update(starts)
        kept.symmetric_difference_update(stops)
        new = sorted(kept)
        assert _members(new) == _members(old) + added, "a member is added twice"
        self._members += added
        edges[low:high] = array("Q", new)
        if len(edges) > 2 * _BLOCK_EDGES:
            self._split(block)

    def remove(self, start: int, stop: int) -> None:
        """Remove a range that consists of members."""
        block = bisect_right(self._firsts, start)
        edges = self._blocks[block] if self._unshared is None else self._to_change(block)
        at = bisect_right(edges, start)
        assert at & 1 and start < stop <= edges[at], "a member is removed twice"  # noqa: PT018
        self._members -= stop - start
        if edges[at - 1] == start:
            if edges[at] == stop:
                del edges[at - 1 : at + 1]
            else:
                edges[at - 1] = stop
            if at == 1:
                self._first_changed(block)
        elif edges[at] == stop:
            edges[at] = start
        else:
            edges.insert(at, stop)
            edges.insert(at, start)
            if len(edges) > 2 * _BLOCK_EDGES:
                self._split(block)

    def take(self, start: int, stop: int) -> list[tuple[int, int]]:
        """Remove and return the parts of [start, stop) that are members."""
        parts = list(self.covered(start, stop))
        for part in parts:
            self.remove(*part)
        return parts

    def _split(self, block: int) -> None:
        edges = self._blocks[block]
        starts = range(0, len(edges), _BLOCK_EDGES)
        self._blocks[block : block + 1] = [edges[at : at + _BLOCK_EDGES] for at in starts]
        self._firsts[block:block] = edges[_BLOCK_EDGES::_BLOCK_EDGES]

    def _first_changed(self, block: int) -> None:
        """Update `_firsts` after a block's first edge has changed, or drop the block if it is now empty."""
        if not self._blocks[block] and self._firsts:
            del self._blocks[block], self._firsts[max(block - 1, 0)]
        elif block:
            self._firsts[block - 1] = self._blocks[block][0]

    @property
    def end(self) -> int:
        """The number after the highest member, or 0 if there is none."""
        return self._blocks[-1][-1] if self else 0

    def first_missing(self, start: int) -> int:
        """The lowest integer from `start` on that is not a member."""
        edges = self._blocks[bisect_right(self._firsts, start)]
        at = bisect_right(edges, start)
        return edges[at] if at & 1 else start

    def range_of(self, member: int) -> tuple[int, int]:
        """Return the whole range that contains this member."""
        edges = self._blocks[bisect_right(self._firsts, member)]
        at = bisect_right(edges, member)
        return edges[at - 1], edges[at]

    def overlaps(self, start: int, stop: int) -> bool:
        """Whether the non-empty range [start, stop) contains a member."""
        edges = self._blocks[bisect_right(self._firsts, stop - 1)]
        at = bisect_right(edges, stop - 1)
        return at > 0 and (at & 1 == 1 or edges[at - 1] > start)

    def count(self) -> int:
        """Number of members."""
        return self._members

    def count_below(self, stop: int) -> int:
        """Number of members below `stop`."""
        block = bisect_right(self._firsts, stop)
        return _members_below(self._blocks[block], stop) + self._members_before(block)

    def count_between(self, start: int, stop: int) -> int:
        """Number of members in [start, stop). It visits only the blocks of that range."""
        first = bisect_right(self._firsts, start)
        last = bisect_right(self._firsts, stop)
        whole = sum(map(_members, self._blocks[first:last]))
        before = _members_below(self._blocks[first], start)
        return whole - before + _members_below(self._blocks[last], stop)

    def edges_around(self, start: int, stop: int) -> "array[int]":
        """A copy of the edges of at least the ranges that overlap [start, stop)."""
        first = bisect_right(self._firsts, start)
        last = bisect_right(self._firsts, stop)
        return array("Q", b"".join(self._blocks[first : last + 1]))

    def gaps(self, start: int, stop: int) -> list[tuple[int, int]]:
        """Return what `missing` yields for a non-empty range, without a Python step for each part."""
        edges = self.missing_edges(start, stop)
        return list(zip(edges[::2], edges[1::2], strict=True))

    def missing_edges(self, start: int, stop: int) -> list[int]:
        """Return the ranges of `gaps` as edges: start, stop, start, stop and so on."""
        around = self.edges_around(start, stop)
        first = bisect_right(around, start)
        last = bisect_left(around, stop)
        edges = around[first:last].tolist()
        if first % 2 == 0:
            edges.insert(0, start)
        if last % 2 == 0:
            edges.append(stop)
        return edges

    def covers_all(self, starts: list[int], stops: list[int]) -> bool:
        """Whether these ascending ranges consist of members. It copies the blocks that they span."""
        if self.first_missing(starts[0]) >= stops[-1]:
            return True
        edges = self.edges_around(starts[0], stops[-1]).tolist()
        positions = map(bisect_right, repeat(edges), starts)
        return all(at & 1 and stop <= edges[at] for at, stop in zip(positions, stops, strict=True))

    def equal_until(self, other: "RangeSet", start: int) -> int:
        """Return a number up to which both sets have the same members from `start` on.

        It compares the rest of one block at once, and returns `start` if that differs anywhere.
        """
        edges = self._blocks[bisect_right(self._firsts, start)]
        if not edges or edges[-1] <= start:
            return start
        stop = edges[-1]
        other_edges = other.edges_around(start, stop)
        at = bisect_right(edges, start)
        other_at = bisect_right(other_edges, start)
        agree_on_start = at % 2 == other_at % 2
        other_rest = other_edges[other_at : bisect_left(other_edges, stop)]
        return stop if agree_on_start and edges[at:-1] == other_rest else start

    def _members_before(self, block: int) -> int:
        """Count the members in the blocks before this one, by summing whichever side has fewer blocks."""
        if 2 * block <= len(self._blocks):
            return sum(map(_members, self._blocks[:block]))
        return self._members - sum(map(_members, self._blocks[block:]))

    def forget_below(self, stop: int) -> None:
        """Remove all members below `stop`."""
        if not self._blocks[0]:
            return
        block = bisect_right(self._firsts, stop)
        if block:
            self._members -= self._members_before(block)
            del self._blocks[:block], self._firsts[:block]
        at = bisect_right(self._blocks[0], stop)
        if not at:
            return
        edges = self._to_change(0)
        self._members -= _members(edges[:at])
        if at & 1:
            self._members -= stop
            at -= 1
            edges[at] = stop
        del edges[:at]
        self._first_changed(0)

    def covered(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The parts of [start, stop) that are members, ascending."""
        for block in range(bisect_right(self._firsts, start), len(self._blocks)):
            edges = self._blocks[block]
            for at in range(bisect_right(edges, start) & ~1, len(edges), 2):
                low = max(start, edges[at])
                if low >= stop:
                    return
                yield low, min(stop, edges[at + 1])

    def missing(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The parts of [start, stop) that are not members, ascending."""
        for low, high in self.covered(start, stop):
            if start < low:
                yield start, low
            start = high
        if start < stop:
            yield start, stop


def union(ranges: Iterable[Sequence[int]]) -> RangeSet:
    """The union of (start, stop) pairs, which may be unordered, overlap or be empty."""
    found = RangeSet()
    for start, stop in sorted(ranges, key=itemgetter(0)):
        found.include(start, stop)
    return found
