"""The in-memory index from entry index to file location, filled as the log is written or replayed.

An entry takes 8 bytes (position and length); segments and terms are run-length encoded. The log is
append-only apart from tail truncations, so (segment, position) ascends with the index.

A lost entry keeps its row in that order with length 0, and is part of a hole. The entries that the log has
*skipped* share one such row, because a snapshot can skip millions. A patch, a file of repaired or
rewritten entries (`patch.py`), fills holes without moving anything: its entries are in an overlay that is
checked first. This module reads no files and verifies nothing.
"""

from array import array
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from operator import itemgetter
from typing import Final, NamedTuple, TypeVar

from raftq.base.ids import Index, Term

assert array("I").itemsize == 4

_Value = TypeVar("_Value")

_FIRST: Final = itemgetter(0)
_SECOND: Final = itemgetter(1)
_THIRD: Final = itemgetter(2)

PATCH: Final = 1 << 62
"""Patch files are numbered from here; a `FileLocation` holds that number as its segment."""

FILE_END: Final = 1 << 32
"""A position after everything in a file."""

ByteRange = tuple[int, int, int]
"""A segment or patch, and the positions [start, stop) in it."""

NO_SEGMENT: Final = 0
"""The segment of entries that were never stored here. Real sequences start at 1."""


class Hole(NamedTuple):
    """Entries [first, last] that are lost here, and not repaired."""

    first: Index
    last: Index


class _Skip(NamedTuple):
    """The skipped entries [first, last], and the row of the columns that they share."""

    first: Index
    last: Index
    row: int


class PatchRun(NamedTuple):
    """The entries of one patch file, or a part of them, in index order."""

    first_index: Index
    file: int
    terms: "array[int]"
    positions: "array[int]"
    lengths: "array[int]"

    @property
    def last_index(self) -> Index:
        return Index(self.first_index + len(self.positions) - 1)

    def cut(self, first: Index, last: Index) -> "PatchRun":
        """The part in [first, last]."""
        part = slice(max(first - self.first_index, 0), max(last + 1 - self.first_index, 0))
        return PatchRun(
            max(first, self.first_index), self.file, self.terms[part], self.positions[part], self.lengths[part]
        )


class FileLocation(NamedTuple):
    """A byte range in a segment or patch."""

    segment: int
    position: int
    length: int


class EntryRun(NamedTuple):
    """The entries of one segment, in index order."""

    first_index: Index
    terms: list[tuple[Index, Term]]
    """(first index, term) of each run of equal terms."""
    positions: "array[int]"
    lengths: "array[int]"

    def without_first(self, count: int) -> "EntryRun":
        """This run without its first `count` entries."""
        count = min(count, len(self.positions))
        first = Index(self.first_index + count)
        last = Index(self.first_index + len(self.positions) - 1)
        terms = _from(self.terms, first, last)
        return EntryRun(first, terms, self.positions[count:], self.lengths[count:])


class EntryIndex:
    """Locations and terms of the entries (base, last_index]; a snapshot covers `base`."""

    __slots__ = (
        "_base",
        "_by_file",
        "_lengths",
        "_origin",
        "_patches",
        "_positions",
        "_segments",
        "_skips",
        "_terms",
        "holes",
        "last_index",
        "on_patch_unused",
    )

    def __init__(self) -> None:
        self.on_patch_unused: Callable[[int], None] = lambda _: None
        """Called with the number of a patch from which no entry is read any more."""
        self._by_file: dict[int, list[PatchRun]] = {}
        """`_patches` by file number."""
        self.reset(Index(0), Term(0))

    def reset(self, base: Index, term: Term) -> None:
        """Empty the index and start after `base`, whose term is `term`."""
        self._base = base
        self._origin = base
        """The index before the columns' first row. Dropped rows are deleted in bulk."""
        self.last_index: Index = base
        self._positions = array("I")
        self._lengths = array("I")
        self._skips: list[_Skip] = []
        self._segments: list[tuple[Index, int]] = []
        self._terms: list[tuple[Index, Term]] = [(base, term)]
        self._patches: list[PatchRun] = []
        while self._by_file:
            self.on_patch_unused(self._by_file.popitem()[0])
        self.holes: list[Hole] = []
        """Lost ranges that are not patched: ascending, and never adjacent."""

    @property
    def first_index(self) -> Index:
        return Index(self._base + 1)

    def _row(self, index: int) -> int:
        """An entry's row in the columns."""
        skips = self._skips
        if not skips or index < skips[0].first:
            return index - self._origin - 1
        skip = skips[bisect_right(skips, index, key=_FIRST) - 1]
        return skip.row + max(index - skip.last, 0)

    def _index(self, row: int) -> Index:
        """The first entry in a row of the columns."""
        skips = self._skips
        if not skips or row <= skips[0].row:
            return Index(self._origin + 1 + row)
        skip = skips[bisect_left(skips, row, key=_THIRD) - 1]
        return Index(skip.last + row - skip.row)

    def begin_before(self, base: Index, term: Term) -> None:
        """Move the base back to `base`. The added entries are a hole until they are fetched."""
        known = self._base
        assert base < known
        count = known - base
        dropped = known - self._origin
        self._positions[:dropped] = _zeros(1)
        self._lengths[:dropped] = _zeros(1)
        later_skips = [skip._replace(row=skip.row - dropped + 1) for skip in self._skips]
        self._skips = [_Skip(Index(base + 1), known, 0), *later_skips]
        self._origin = base
        self._segments.insert(0, (Index(base + 1), NO_SEGMENT))
        unknown = [(Index(base + 1), Term(0))] if count > 1 else []
        self._terms[:0] = [(base, term), *unknown]
        self._base = base
        self._add_hole(Hole(Index(base + 1), known))

    def drop_through(self, base: Index, term: Term) -> None:
        """Drop the entries up to and including `base`."""
        assert self._base <= base <= self.last_index
        dropped = self._row(base + 1)
        reaches_skip = bool(self._skips) and self._skips[0].first <= base
        if reaches_skip or 8 * dropped >= len(self._positions):
            del self._positions[:dropped]
            del self._lengths[:dropped]
            self._skips = [
                _Skip(max(skip.first, Index(base + 1)), skip.last, skip.row - dropped)
                for skip in self._skips
                if skip.last > base
            ]
            self._origin = base
        self._segments = _from(self._segments, Index(base + 1), self.last_index)
        self._terms = [(base, term), *_from(self._terms, Index(base + 1), self.last_index)]
        self._carve_patches(Index(self._base + 1), base)
        self._base = base
        self.holes = [Hole(max(hole.first, Index(base + 1)), hole.last) for hole in self.holes if hole.last > base]

    def indexes_of(self, segment: int) -> tuple[Index, Index] | None:
        """The first and last index that were written to a segment, even if since lost or rewritten."""
        run = bisect_left(self._segments, segment, key=_SECOND)
        if run == len(self._segments) or self._segments[run][1] != segment:
            return None
        next_run = run + 1
        end = self._segments[next_run][0] if next_run < len(self._segments) else self.last_index + 1
        return self._segments[run][0], Index(end - 1)

    def bytes_in(self, first: Index, last: Index) -> int:
        """The size of entries [first, last], which must all be in one segment or one patch."""
        patched = self._patched(first)
        if patched is None:
            return sum(self._lengths[self._row(first) : self._row(last) + 1])
        run, at = patched
        return sum(run.lengths[at : at + last - first + 1])

    def unskipped(self, first: Index, last: Index) -> list[Hole]:
        """The parts of [first, last] that were written to segments. `Hole` is only the type of a range here."""
        parts = []
        for skip in self._skips:
            if skip.first <= last and first <= skip.last:
                parts.append(Hole(first, Index(skip.first - 1)))
                first = Index(skip.last + 1)
        parts.append(Hole(first, last))
        return [part for part in parts if part.first <= part.last]

    def in_segments(self, first: Index, last: Index) -> dict[Index, FileLocation]:
        """Where those of the entries [first, last] are that a segment has."""
        found = {}
        for part in self.unskipped(first, last):
            for index in map(Index, range(part.first, part.last + 1)):
                if length := self._lengths[self._row(index)]:
                    segment, position = self.order(index)
                    found[index] = FileLocation(segment, position, length)
        return found

    def forget_locations(self, first: Index, last: Index) -> None:
        """Clear the segment locations of entries [first, last], which are lost or in patches."""
        at, stop = self._row(first), self._row(last) + 1
        self._lengths[at:stop] = _zeros(stop - at)

    def append(self, term: Term, segment: int, position: int, length: int) -> None:
        """Add the entry `last_index + 1`."""
        index = Index(self.last_index + 1)
        self.last_index = index
        self._positions.append(position)
        self._lengths.append(length)
        if term != self._terms[-1][1]:
            self._terms.append((index, term))
        if not self._segments or self._segments[-1][1] != segment:
            self._segments.append((index, segment))

    def skip_to(self, last: Index, segment: int, position: int) -> None:
        """Add lost entries up to `last`, with no length or term. `position` keeps them in order."""
        first = Index(self.last_index + 1)
        if first <= last:
            self.append(Term(0), segment, position, 0)
            self._skips.append(_Skip(first, last, len(self._positions) - 1))
            self.last_index = last
            self._add_hole(Hole(first, last))

    def move_skipped(self, first: Index, segment: int, position: int) -> None:
        """Give a later place in the order to the entries from `first` on, which must all be skipped."""
        while self._segments and self._segments[-1][0] >= first:
            self._segments.pop()
        if not self._segments or self._segments[-1][1] != segment:
            self._segments.append((first, segment))
        for row in range(self._row(first), len(self._positions)):
            assert not self._lengths[row], "only skipped entries move"
            self._positions[row] = position

    def lose(self, first: Index, last: Index) -> None:
        """Turn the stored entries [first, last] into a hole."""
        assert self._base < first <= last <= self.last_index
        self.forget_locations(first, last)
        self._carve_patches(first, last)
        self._add_hole(Hole(first, last))

    def patch(self, run: PatchRun) -> None:
        """Read these verified entries from their patch from now on."""
        first, last = run.first_index, run.last_index
        assert self._base < first <= last <= self.last_index
        self._carve_patches(first, last)
        insort(self._patches, run, key=_FIRST)
        self._by_file.setdefault(run.file, []).append(run)
        self._fill(first, last)

    def restore(self, first: Index, lengths: "array[int]") -> None:
        """Read the lost entries from `first` on from their segment again, where they have these lengths."""
        at = self._row(first)
        self._lengths[at : at + len(lengths)] = lengths
        self._fill(first, Index(first + len(lengths) - 1))

    def _fill(self, first: Index, last: Index) -> None:
        """Remove [first, last] from the holes."""
        low = bisect_left(self.holes, first, key=_SECOND)
        high = bisect_right(self.holes, last, key=_FIRST)
        rest = [
            part
            for hole in self.holes[low:high]
            for part in (
                Hole(hole.first, min(hole.last, Index(first - 1))),
                Hole(max(hole.first, Index(last + 1)), hole.last),
            )
            if part.first <= part.last
        ]
        self.holes = self.holes[:low] + rest + self.holes[high:]

    def _add_hole(self, added: Hole) -> None:
        kept = []
        for hole in self.holes:
            if hole.last + 1 < added.first or added.last + 1 < hole.first:
                kept.append(hole)
            else:
                added = Hole(min(hole.first, added.first), max(hole.last, added.last))
        self.holes = sorted([*kept, added])

    def _carve_patches(self, first: Index, last: Index) -> None:
        """Remove [first, last] from the patch overlay."""
        overlapping = self._patches_in(first, last)
        rest: list[PatchRun] = []
        for run in self._patches[overlapping]:
            before = run.cut(run.first_index, Index(first - 1))
            after = run.cut(Index(last + 1), run.last_index)
            parts = [part for part in (before, after) if part.positions]
            rest += parts
            in_file = self._by_file[run.file]
            in_file.remove(run)
            in_file += parts
            if not in_file:
                del self._by_file[run.file]
                self.on_patch_unused(run.file)
        self._patches[overlapping] = rest

    def _patches_in(self, first: Index, last: Index) -> slice:
        """The part of `_patches` that overlaps [first, last]."""
        low = bisect_left(self._patches, first, key=lambda run: run.last_index)
        return slice(low, bisect_right(self._patches, last, key=_FIRST))

    def _patched(self, index: Index) -> tuple[PatchRun, int] | None:
        """The patch that holds an entry, and its ordinal there."""
        at = bisect_right(self._patches, index, key=_FIRST) - 1
        if at < 0 or index > self._patches[at].last_index:
            return None
        return self._patches[at], index - self._patches[at].first_index

    def patched(self) -> list[Hole]:
        """The ranges that are read from patches, ascending."""
        return [Hole(run.first_index, run.last_index) for run in self._patches]

    def truncate(self, start: Index) -> None:
        """Drop the entries from `start` on."""
        assert start > self._base, "what a snapshot covers is never discarded"
        if start > self.last_index:
            return
        keep = self._row(start - 1) + 1
        self._skips = [
            skip._replace(last=min(skip.last, Index(start - 1))) for skip in self._skips if skip.first < start
        ]
        del self._positions[keep:]
        del self._lengths[keep:]
        while self._segments and self._segments[-1][0] >= start:
            self._segments.pop()
        while self._terms[-1][0] >= start:
            self._terms.pop()
        self._carve_patches(start, self.last_index)
        self.holes = [Hole(hole.first, min(hole.last, Index(start - 1))) for hole in self.holes if hole.first < start]
        self.last_index = Index(start - 1)

    def term(self, index: Index) -> Term | None:
        """The term of an entry or of the base; None if unknown."""
        if not self._base <= index <= self.last_index:
            return None
        if index >= self._terms[-1][0]:
            return self._terms[-1][1] or self._zero(index)
        return self._terms[bisect_right(self._terms, index, key=_FIRST) - 1][1] or self._zero(index)

    def _zero(self, index: Index) -> Term | None:
        """Resolve a stored term of 0, which marks a lost entry everywhere but at the base."""
        if index == self._base:
            return Term(0)
        patched = self._patched(index)
        return None if patched is None else Term(patched[0].terms[patched[1]])

    def location(self, index: Index) -> FileLocation | None:
        """Where an entry is stored; None if it is out of range or lost."""
        if not self._base < index <= self.last_index:
            return None
        patched = self._patched(index) if self._patches else None
        if patched is not None:
            run, at = patched
            return FileLocation(run.file, run.positions[at], run.lengths[at])
        row = self._row(index)
        if not self._lengths[row]:
            return None
        run_at = bisect_right(self._segments, index, key=_FIRST) - 1
        return FileLocation(self._segments[run_at][1], self._positions[row], self._lengths[row])

    def is_lost(self, index: Index) -> bool:
        return any(hole.first <= index <= hole.last for hole in self.holes)

    def order(self, index: Index) -> tuple[int, int]:
        """An entry's original (segment, position), which is ordered even if it is now lost."""
        run = bisect_right(self._segments, index, key=_FIRST) - 1
        return self._segments[run][1], self._positions[self._row(index)]

    def byte_ranges(self, first: Index, last: Index) -> list[ByteRange]:
        """Where entries [first, last] were written to segments, and where they are in patches."""
        if first > last:
            return []
        ranges = []
        after = self.order(Index(last + 1)) if last < self.last_index else None
        low = bisect_right(self._segments, first, key=_FIRST) - 1
        for index, segment in self._segments[low : bisect_right(self._segments, last, key=_FIRST)]:
            start = self.order(first)[1] if index < first else 0
            ranges.append((segment, start, after[1] if after and after[0] == segment else FILE_END))
        for run in self._patches[self._patches_in(first, last)]:
            part = run.cut(first, last)
            ranges.append((run.file, part.positions[0], part.positions[-1] + part.lengths[-1]))
        return ranges

    def index_at(self, segment: int, position: int) -> Index | None:
        """The index of the entry that contains `position` of `segment`."""
        if segment >= PATCH:
            return self._index_in_patch(segment, position)
        if (ordinals := self._ordinals_in(segment)) is None:
            return None
        low, high = ordinals
        ordinal = bisect_right(self._positions, position, low, high) - 1
        return self._index(ordinal) if ordinal >= low else None

    def containing(self, file: int, positions: Sequence[int]) -> Iterator[tuple[int, int]]:
        """The index and position of the entry around each of these ascending positions of batches."""
        if file < PATCH:
            ordinals = self._ordinals_in(file)
            assert ordinals is not None, "a batch is part of an entry"
            low, high = ordinals
            index_of_row_0 = self._index(low) - low
            if self._index(high - 1) == index_of_row_0 + high - 1:
                return _containing(positions, index_of_row_0, self._positions, low, high)
            # The segment has skipped entries, so its rows are not consecutive indexes.
            rows = _containing(positions, 0, self._positions, low, high)
            return ((self._index(row), start) for row, start in rows)
        parts = []
        for first, _, _, starts, lengths in sorted(self._by_file[file], key=_FIRST):
            low = bisect_left(positions, starts[0])
            if inside := positions[low : bisect_left(positions, starts[-1] + lengths[-1])]:
                parts.append(_containing(inside, first, starts, 0, len(starts)))
        return chain.from_iterable(parts)

    def indexes_in(self, segment: int, start: int, stop: int) -> tuple[Index, Index] | None:
        """The first and last entry that overlap bytes [start, stop) of a segment, or None."""
        if (ordinals := self._ordinals_in(segment)) is None:
            return None
        low, high = ordinals
        begin = max(low, bisect_right(self._positions, start, low, high) - 1)
        if self._positions[begin] + self._lengths[begin] <= start:
            begin += 1
        over = bisect_left(self._positions, stop, low, high)
        return (self._index(begin), self._index(over - 1)) if begin < over else None

    def _ordinals_in(self, segment: int) -> tuple[int, int] | None:
        """Where a segment's entries start and stop in the columns, or None if it has none."""
        runs = self._segments
        run = bisect_left(runs, segment, key=_SECOND)
        if run == len(runs) or runs[run][1] != segment:
            return None
        stop = runs[run + 1][0] if run + 1 < len(runs) else self.last_index + 1
        return self._row(runs[run][0]), self._row(stop - 1) + 1

    def end_in(self, segment: int) -> int:
        """The position after the last entry of a segment, which must hold entries."""
        run = bisect_left(self._segments, segment, key=_SECOND)
        next_run = run + 1
        end = self._segments[next_run][0] if next_run < len(self._segments) else self.last_index + 1
        ordinal = self._row(end - 1)
        return self._positions[ordinal] + self._lengths[ordinal]

    def _index_in_patch(self, file: int, position: int) -> Index | None:
        for run in self._by_file.get(file, ()):
            if run.positions[0] <= position < run.positions[-1] + run.lengths[-1]:
                return Index(run.first_index + bisect_right(run.positions, position) - 1)
        return None

    def run_of(self, segment: int) -> EntryRun:
        """The entries of `segment` if it is the newest that holds any; otherwise an empty run."""
        if not self._segments or self._segments[-1][1] != segment:
            return EntryRun(Index(self.last_index + 1), [], array("I"), array("I"))
        first = self._segments[-1][0]
        low = self._row(first)
        at = bisect_right(self._terms, first, key=_FIRST) - 1
        terms = [(max(start, first), term) for start, term in self._terms[at:]]
        return EntryRun(first, terms, self._positions[low:], self._lengths[low:])

    def extend(self, segment: int, run: EntryRun) -> None:
        """Append a whole run."""
        if not run.positions:
            return
        assert run.first_index == self.last_index + 1, "entries have no gap"
        self._segments.append((run.first_index, segment))
        self._terms += run.terms if run.terms[0][1] != self._terms[-1][1] else run.terms[1:]
        self._positions += run.positions
        self._lengths += run.lengths
        self.last_index = Index(self.last_index + len(run.positions))

    def runs(self) -> list[tuple[Index, int]]:
        """(first index, segment) of each segment that holds entries."""
        return list(self._segments)


def _containing(
    positions: Sequence[int], first_index: int, starts: Sequence[int], low: int, high: int
) -> Iterator[tuple[int, int]]:
    """`EntryIndex.containing` for the rows [low, high) of `starts`, whose row 0 is `first_index`."""
    last = bisect_right(starts, positions[-1], low, high) - 1
    row, stride, end, entry = low, last - low, 0, (0, 0)
    for position in positions:
        if position >= end:
            # Steady traffic puts equally many entries between a partition's batches: try that first.
            at = row + stride
            if at < last:
                start, end = starts[at], starts[at + 1]
            else:
                at, start, end = last, starts[last], FILE_END
            if not start <= position < end:
                at = bisect_right(starts, position, row, last + 1) - 1
                start, end = starts[at], starts[at + 1] if at < last else FILE_END
                stride = at - row
            row, entry = at, (first_index + at, start)
        yield entry


def _from(runs: list[tuple[Index, _Value]], first: Index, last: Index) -> list[tuple[Index, _Value]]:
    """Trim `runs`, which must end at `last`, to start at `first`."""
    if first > last:
        return []
    at = bisect_right(runs, first, key=_FIRST) - 1
    return [(first, runs[at][1]), *runs[at + 1 :]]


def _zeros(count: int) -> "array[int]":
    return array("I", [0]) * count
