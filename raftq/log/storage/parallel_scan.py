"""Verifies each file of a log without the others, and joins the results, so that files can be scanned in parallel.

`offline_reader.py` uses it. A file is a segment, which consists of atomic appends (*units*, `segment.py`), or a patch
of repaired or compacted entries (`patch.py`). The summary of a segment groups its units into runs.

The join reuses the code of crash recovery (`walk.py`, `replay.py`). A run that continues the log is taken in one step.
Any other is read again and passed on unit by unit, so damage, tail truncations and resets have no rules of their own
here.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple, cast

from raftq.base.ids import Index
from raftq.base.limits import MIB
from raftq.errors import Corrupted
from raftq.log.raft.entry import ENTRY_HEADER_BYTES, HEADER, Buffer, is_whole
from raftq.log.storage.batch_index import BatchIndex
from raftq.log.storage.entry_index import ByteRange, EntryIndex, FileLocation
from raftq.log.storage.horizon import Horizon
from raftq.log.storage.patch import PATCH_HEADER_BYTES, Patch
from raftq.log.storage.replay import LogContents, UnitReplay
from raftq.log.storage.segment import (
    SEGMENT_HEADER_BYTES,
    TRUNCATE,
    UNIT_HEADER_BYTES,
    FoundUnit,
    Readable,
    UnitHeader,
    UnitScanner,
    records,
    seed_of,
)
from raftq.log.storage.walk import LiveSegment, SegmentLayout, SegmentWalk

RUN_UNITS: Final = 2048
RUN_BYTES: Final = 4 * MIB
"""These limit what the join reads again to look inside a run."""


@dataclass(slots=True)
class UnitRun:
    """Adjacent, linked units that only append entries of one term; or a single unit of any kind.

    If the first unit is empty, all are. The last header has the highest synced and committed positions.
    """

    first: UnitHeader
    last: UnitHeader
    is_whole: bool
    entries: int | None
    """None if the unit does more than append, or contradicts its header."""
    stop: int
    """The end of the last entry."""

    @property
    def units(self) -> int:
        return self.last.number - self.first.number + 1

    def extend(self, header: UnitHeader, entries: int) -> bool:
        """Add the next unit if it continues the run."""
        last = self.last
        if (
            self.entries is None
            or (header.position, header.previous) != (last.end, last.checksum)
            or header.number != last.number + 1
            or (header.last_index, header.last_term) != (last.last_index + entries, last.last_term)
            or not (self.entries if entries else header.last_chain == last.last_chain)
            or header.synced_through < last.synced_through
            or header.commit_index < last.commit_index
            or (header.commit_index == last.commit_index and header.commit_chain != last.commit_chain)
            or self.units >= RUN_UNITS
            or header.position - self.first.position >= RUN_BYTES
        ):
            return False
        self.last = header
        if entries:
            self.entries += entries
            self.stop = header.end
        return True


class SegmentSummary(NamedTuple):
    """The units with a valid header, and whether there are other nonzero bytes."""

    runs: list[UnitRun]
    garbage: bool


def summarize_segment(file: Readable, seed: int, stop: int | None) -> SegmentSummary:
    runs: list[UnitRun] = []
    scanner = UnitScanner(file, seed, start=SEGMENT_HEADER_BYTES, stop=stop)
    for header, body in scanner:
        entries = None if body is None else _appended(header, body)
        # The first unit stays alone: after compacted segments, it matters whether that one is synced.
        if entries is None or len(runs) <= 1 or not runs[-1].extend(header, entries):
            runs.append(UnitRun(header, header, body is not None, entries, header.end))
    return SegmentSummary(runs, scanner.garbage)


def _appended(header: UnitHeader, body: bytes) -> int | None:
    """The number of records, if they are consecutive entries of one term that end as the header says."""
    index, chain = header.last_index - header.records, header.last_chain
    try:
        for kind, _, data in records(memoryview(body)):
            if kind >= TRUNCATE or len(data) < ENTRY_HEADER_BYTES:
                return None
            fields = HEADER.unpack_from(data)
            index, chain = index + 1, fields[10]
            if fields[5:7] != (index, header.last_term):
                return None
    except Corrupted:
        return None
    return header.records if (index, chain) == (header.last_index, header.last_chain) else None


class PatchSummary(NamedTuple):
    """The verified entries [first, last] of a patch, at its positions [start, stop)."""

    first: int
    last: int
    start: int
    stop: int
    previous_chain: bytes
    last_chain: bytes
    not_whole: int


def summarize_patch(patch: Patch, first: int, last: int) -> PatchSummary:
    before = patch.entries[: first - patch.first]
    entries = patch.entries[len(before) : last - patch.first + 1]
    start = PATCH_HEADER_BYTES + sum(entry.size for entry in before)
    return PatchSummary(
        first,
        last,
        start,
        start + sum(entry.size for entry in entries),
        before[-1].chain if before else patch.previous_chain,
        entries[-1].chain,
        sum(not is_whole(entry) for entry in entries),
    )


@dataclass(slots=True)
class EntrySpan:
    """The live entries [first, last] of one term, at the positions [position, stop) of a segment."""

    first: int
    last: int
    term: int
    segment: int
    unit: int
    """The position of the first entry's unit."""
    position: int
    stop: int
    joins_at: int | None
    """The end of the empty units that follow. None after a tail truncation, which leaves `stop` too high."""
    last_chain: bytes | None = None
    units: int = 1


class SpanIndex:
    """What a replay needs of an `EntryIndex`, without memory for each entry."""

    def __init__(self) -> None:
        self.unit = 0
        """The position of the unit whose entries are being appended."""
        self.reset(0, 0)

    def reset(self, base: int, term: int) -> None:
        self.first_index, self.last_index = base + 1, base
        self.spans: list[EntrySpan] = []
        self._base_terms = {base: term}

    def begin_before(self, base: int, term: int) -> None:
        self.first_index = base + 1
        self._base_terms[base] = term

    def add(self, span: EntrySpan) -> None:
        self.spans.append(span)
        self.last_index = span.last

    def append(self, term: int, segment: int, position: int, length: int) -> None:
        index, stop = self.last_index + 1, position + length
        self.add(EntrySpan(index, index, term, segment, self.unit, position, stop, stop))

    def add_empty(self, segment: int, start: int, stop: int) -> None:
        if self.spans and (self.spans[-1].segment, self.spans[-1].joins_at) == (segment, start):
            self.spans[-1].joins_at = stop

    def skip_to(self, last: int, _segment: int, _position: int) -> None:
        self.last_index = max(self.last_index, last)

    def truncate(self, start: int) -> None:
        while self.spans and self.spans[-1].first >= start:
            self.spans.pop()
        if span := self.find(start):
            span.last, span.joins_at, span.last_chain = start - 1, None, None
        self._base_terms = {at: term for at, term in self._base_terms.items() if at < start}
        self.last_index = min(self.last_index, start - 1)

    def byte_ranges(self, _first: int, _last: int) -> list[ByteRange]:
        """Return no ranges, because a replay uses them only to drop batches from their index."""
        return []

    def order(self, index: int) -> tuple[int, int]:
        span = self.find(index)
        return (span.segment, span.position) if span else (0, 0)

    def in_segments(self, _first: int, _last: int) -> dict[Index, FileLocation]:
        """Return no locations, because only repair reads the entries that a reset has set aside."""
        return {}

    def term(self, index: int) -> int | None:
        return span.term if (span := self.find(index)) else self._base_terms.get(index)

    def find(self, index: int) -> EntrySpan | None:
        at = bisect_right(self.spans, index, key=lambda span: span.first)
        return self.spans[at - 1] if at and index <= self.spans[at - 1].last else None

    def holes(self) -> list[range]:
        starts = [self.first_index, *(span.last + 1 for span in self.spans)]
        stops = [*(span.first for span in self.spans), self.last_index + 1]
        return [hole for hole in map(range, starts, stops) if hole]


class _NoBatches(BatchIndex):
    def add_entry(self, head: Buffer, segment: int, position: int) -> None:
        """Do nothing: an offline reader does not look for batches by offset."""


class RunReplay(UnitReplay):
    """A replay that also takes whole runs, and finds entries by reading their span."""

    def __init__(self, layout: SegmentLayout, horizon: Horizon | None) -> None:
        super().__init__()
        self.index = SpanIndex()
        self.contents = LogContents(cast("EntryIndex", self.index), _NoBatches())
        if horizon is not None:
            self.contents.start_at(horizon)
        self._files = {each.sequence: each.readable for each in (*layout.segments, *layout.orphans)}
        self._incarnation = layout.incarnation

    def accept(self, segment: int, header: UnitHeader, body: bytes) -> None:
        self.index.unit = header.position
        super().accept(segment, header, body)
        if not body:
            self.index.add_empty(segment, header.position, header.end)

    def accept_run(self, segment: int, run: UnitRun) -> bool:
        """Apply a whole run of units. Return False if they have to be accepted one by one."""
        if run.entries is None:
            return False
        last, start = run.last, run.first.position
        if not run.entries:
            self._compare(segment, run.first)
            self.index.add_empty(segment, start, last.end)
        else:
            first = last.last_index - run.entries + 1
            if first == self.index.last_index + 1:
                location = segment, start, start + UNIT_HEADER_BYTES, run.stop, last.end
                self.index.add(EntrySpan(first, last.last_index, last.last_term, *location, last.last_chain, run.units))
            elif self.contents.horizon is None or last.last_index > self.contents.base.index:
                return False
            self._last_chain, self._after_gap = last.last_chain, False
        self._note_mark(last)
        return True

    def read_again(self, segment: int, start: int, stop: int) -> Iterator[tuple[UnitHeader, bytes]]:
        """The units of a byte range that has verified before."""
        file, seed = self._files[segment], seed_of(self._incarnation, segment)
        for header, body in UnitScanner(file, seed, start=start, stop=stop, partial=True):
            if body is None or header.position != start:
                break
            yield header, body
            start = header.end
        if start < stop:
            self.problems.append(f"segment {segment} cannot be read again at position {start}")

    def entry(self, index: int) -> tuple[memoryview, int] | None:
        """The bytes of a live entry, and the position after it."""
        if (span := self.index.find(index)) is None:
            return None
        found = (
            (data, position + len(data))
            for header, body in self.read_again(span.segment, span.unit, span.stop)
            for kind, offset, data in records(memoryview(body))
            if (position := header.position + UNIT_HEADER_BYTES + offset) >= span.position and kind < TRUNCATE
        )
        return next(islice(found, index - span.first, None), None)

    def chain(self, index: int) -> bytes | None:
        """The chain value stored in a live entry."""
        if (span := self.index.find(index)) and span.last == index and span.last_chain:
            return span.last_chain
        found = self.entry(index)
        return HEADER.unpack_from(found[0])[10] if found else None

    def finish(self) -> None:
        """Find where the spans end that a tail truncation has cut."""
        for span in self.index.spans:
            if span.joins_at is None and (found := self.entry(span.last)):
                span.last_chain, span.stop = HEADER.unpack_from(found[0])[10], found[1]


class RunWalk(SegmentWalk):
    """A walk over summaries. It replays each linked unit at once, whether or not it was synced."""

    def __init__(self, layout: SegmentLayout, replay: RunReplay, summaries: Mapping[int, SegmentSummary]) -> None:
        super().__init__(layout, replay, boot=None)
        self._replay, self._summaries = replay, summaries

    def _scan(self, segment: LiveSegment) -> bool:
        sequence, replay = segment.sequence, self._replay
        self._position = (sequence, SEGMENT_HEADER_BYTES)
        runs, garbage = self._summaries[sequence]
        for run in runs:
            is_next = self._after_break is None and self._links(run.first)
            if is_next and replay.accept_run(sequence, run):
                self._mark(run.last.synced_through)
                super()._take(segment, run.last, b"")
            elif run.is_whole:
                for unit in replay.read_again(sequence, run.first.position, run.last.end):
                    self._found(segment, FoundUnit(*unit))
            else:
                self._found(segment, FoundUnit(run.first, None))
        return garbage

    def _take(self, segment: LiveSegment, header: UnitHeader, body: bytes) -> None:
        self._replay.accept(segment.sequence, header, body)
        super()._take(segment, header, b"")

    def _accept(self, _segment: LiveSegment, _header: UnitHeader, _body: bytes) -> None:
        self._is_past_packed = False
