"""Reads a replica's directory offline, for audits, `raftq log` and Spark tasks.

`read_replica` scans all segments as recovery does, but changes nothing. It returns the byte
ranges that make up the log (`LiveRange`), without truncated entries and superseded segments. Any process can
then read a range on its own. The steps can run in different processes too: `plan_scan`, the scan of each file,
and `join_scan`. A segment consists of *units*, which are atomic appends (`segment.py`). A *patch* is a file of
repaired or compacted entries that replaces a range of the log (`patch.py`).

Rule 1. Corruption is reported as a message in `problems`, never raised.
Rule 2. Entries after the stored commit index (`Replica.commit_index`) are included. It lags by one
        unit, so they may hold acknowledged messages.
Rule 3. Repaired entries are read from the patches that fit the log's hash chain, as on a running replica.
        The corruption is then reported in `repaired`, not in `problems`.
Rule 4. There is no `env.Disk` here: a directory is a list of names and a function that opens one.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple, cast

from raftq.base.ids import Index, ReplicaId, Term
from raftq.errors import Corrupted
from raftq.log.raft.entry import GENESIS, Entry, parse, verify
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage import small_file
from raftq.log.storage.entry_index import PATCH
from raftq.log.storage.file_access import FileCache, OfflineFile, OpenFile
from raftq.log.storage.horizon import HORIZON, Horizon, Packed, decode
from raftq.log.storage.parallel_scan import (
    EntrySpan,
    PatchSummary,
    RunReplay,
    RunWalk,
    SegmentSummary,
    summarize_patch,
    summarize_segment,
)
from raftq.log.storage.patch import range_of
from raftq.log.storage.patch import read as read_patch
from raftq.log.storage.replay import LogContents
from raftq.log.storage.segment import (
    TRUNCATE,
    UNIT_HEADER_BYTES,
    Readable,
    UnitHeader,
    UnitScanner,
    is_segment,
    is_spare,
    records,
    seed_of,
    sequence_of,
)
from raftq.log.storage.snapshot_store import body_slices, index_of, read_header
from raftq.log.storage.walk import Condition, LiveSegment, SegmentLayout, lay_out


class LiveRange(NamedTuple):
    """A byte range in which every entry is live.

    In a segment it runs from a unit's header to the end of an entry. In a patch it starts at an
    entry, and `segment` is `PATCH` or higher. Its first entry follows `previous_chain`.
    """

    segment: int
    name: str
    start: int
    stop: int
    first_index: Index
    last_index: Index
    previous_chain: bytes | None
    incarnation: int
    not_whole: int = 0
    """The number of entries with compacted bodies; nonzero only in patches."""


class StoredSnapshot(NamedTuple):
    """A snapshot file; `problem` is empty when it verifies."""

    index: Index  # type: ignore[assignment] # A tuple's index() is not missed.
    meta: SnapshotMeta | None
    problem: str


@dataclass(frozen=True, slots=True)
class Replica:
    """The contents and condition of one replica's directory."""

    incarnation: int
    condition: Condition
    problems: tuple[str, ...]
    repaired: tuple[str, ...]
    """Problems that lose no entry, such as corruption that patches have repaired."""
    tail_cut: bool
    """Whether the log ends in a torn write, which is left out."""
    term: Term
    vote: ReplicaId
    base: SnapshotMeta
    """The last entry before the stored log, or index 0."""
    released: Index
    """The last entry that compaction has deleted (`horizon.py`); 0 if the log starts at a peer's snapshot."""
    first_index: Index
    last_index: Index
    last_chain: bytes
    commit_index: Index
    commit_chain: bytes
    """With `commit_index`: the highest commit in a unit header if the log's hash matches it, else `base`."""
    ranges: tuple[LiveRange, ...]
    segments: tuple[str, ...]
    """Names of all segments, including superseded ones."""
    snapshots: tuple[StoredSnapshot, ...]
    packed: tuple[Packed, ...]
    """Deleted segments, whose entries are read from patches."""
    is_after_reset: bool = False
    """Whether it reaches back beyond a snapshot from a peer, and lacks no entry after that snapshot."""

    @property
    def replayed_from(self) -> Index:
        """A replay must start from a snapshot at or after this index; 0 means it needs none."""
        return max(self.base.index, self.not_whole_through)

    @property
    def not_whole_through(self) -> Index:
        """The last entry that may lack bodies. A replay cannot start before it."""
        return max((live.last_index for live in self.ranges if live.not_whole), default=Index(0))


class FoundEntry(NamedTuple):
    """An entry and its location."""

    entry: Entry
    segment: int
    position: int
    proved: bool
    """Whether its chain follows from its predecessor. If not, one of the two is corrupted."""


_RANGE_UNITS = 8192
"""A range is read from its start, so this limits the search for an entry."""


OPEN_FILES = 128
"""Generous, because an open file stays readable when a running node compacts it away."""

FileSummary = SegmentSummary | PatchSummary | StoredSnapshot | str
"""A text says why a patch is invalid."""


class FileScan(NamedTuple):
    """The scan of one file. It can be pickled."""

    size: int
    run: Callable[[OpenFile], FileSummary]


class ScanPlan(NamedTuple):
    """What a directory's names and headers say. It can be pickled, so `layout` has no open files."""

    horizon: Horizon | None
    """What compaction has removed."""
    layout: SegmentLayout
    segments: dict[int, str]
    problems: list[str]
    files: dict[str, FileScan]


def read_replica(names: Sequence[str], open_file: OpenFile) -> Replica:
    """Walk everything in a replica's directory."""
    with FileCache(open_file, OPEN_FILES) as cache:
        plan = plan_scan(names, cache.open)
        return join_scan(plan, [each.run(cache.open) for each in plan.files.values()], cache.open)


def plan_scan(names: Sequence[str], open_file: OpenFile) -> ScanPlan:
    """List the scans that a directory needs, from its names and segment headers.

    Here and in the later steps, `open_file` belongs to a `FileCache`, which closes the files.
    """
    files: dict[int, OfflineFile] = {}
    by_sequence: dict[int, str] = {}
    problems: list[str] = []
    horizon = _horizon(names, open_file, problems)
    for name in sorted(names):
        sequence = sequence_of(name)
        if sequence is None or not (is_segment(name) or is_spare(name)) or sequence in files:
            continue
        try:
            files[sequence] = open_file(name)
            by_sequence[sequence] = name
        except OSError as error:
            problems.append(f"{name} cannot be opened: {error}")
    layout = lay_out(files, None, () if horizon is None else horizon.packed, names=names)
    # Snapshots come first, because a running node replaces them soonest.
    scans: dict[str, Callable[[OpenFile], FileSummary]] = {
        name: partial(_scan_snapshot, name, index, layout.incarnation)
        for name in sorted(names)
        if (index := index_of(name)) is not None
    }
    for name in filter(range_of, names):
        scans[name] = partial(_scan_patch, name, layout.incarnation)
    layout = _with_files(layout, {})
    for segment in (*layout.segments, *layout.orphans):  # Orphans have no valid header.
        name = by_sequence[segment.sequence]
        scans[name] = partial(_scan_segment, name, segment, layout.incarnation)
    sized = {name: FileScan(_size(name, open_file), scan) for name, scan in scans.items()}
    return ScanPlan(horizon, layout, by_sequence, problems, sized)


def _size(name: str, open_file: OpenFile) -> int:
    try:
        return open_file(name).size()
    except OSError:  # Its scan reports that.
        return 0


def _with_files(layout: SegmentLayout, files: Mapping[int, Readable]) -> SegmentLayout:
    segments, orphans = (
        tuple(each._replace(readable=cast("Readable", files.get(each.sequence))) for each in listed)
        for listed in (layout.segments, layout.orphans)
    )
    return layout._replace(segments=segments, orphans=orphans)


def _horizon(names: Sequence[str], open_file: OpenFile, problems: list[str]) -> Horizon | None:
    if HORIZON not in names:
        return None
    try:
        with closing(open_file(HORIZON)) as file:
            return decode(small_file.decode(file.read(0, file.size()), HORIZON))
    except (Corrupted, OSError) as error:
        problems.append(str(error))
        return None


def _scan_segment(name: str, segment: LiveSegment, incarnation: int, open_file: OpenFile) -> SegmentSummary:
    try:
        seed = seed_of(incarnation, segment.sequence)
        return summarize_segment(open_file(name), seed, segment.stop)
    except FileNotFoundError:
        if segment.header is None and is_spare(name):  # Its node began to use it after the plan.
            return SegmentSummary([], garbage=False)
        raise


def _scan_patch(name: str, incarnation: int, open_file: OpenFile) -> PatchSummary | str:
    try:
        patch = read_patch(open_file(name), incarnation=incarnation)
    except Corrupted as error:
        if isinstance(error.__cause__, FileNotFoundError):  # Its node has compacted it.
            raise error.__cause__ from None
        return str(error)
    return summarize_patch(patch, patch.first, patch.last)


def _scan_snapshot(name: str, index: Index, incarnation: int, open_file: OpenFile) -> StoredSnapshot:
    try:
        file = open_file(name)
        meta, position = read_header(file, incarnation)
        for _ in body_slices(file, position):
            pass
    except (Corrupted, OSError) as error:
        return StoredSnapshot(index, None, str(error))
    return StoredSnapshot(index, meta, "")


def join_scan(plan: ScanPlan, summaries: Iterable[FileSummary], open_file: OpenFile) -> Replica:
    """Combine the `summaries` of `plan.files` into a description of the replica.

    It reads only around the log's ends, truncations and holes.
    """
    horizon, layout, names, problems, _ = plan
    by_name = dict(zip(plan.files, summaries, strict=True))
    segments = {
        sequence: summary
        for sequence, name in names.items()
        if isinstance(summary := by_name.get(name), SegmentSummary)
    }
    layout = _with_files(layout, {n: open_file(names[n]) for n in segments if segments[n].runs})
    replay = RunReplay(layout, horizon)
    walk = RunWalk(layout, replay, segments)
    walk.run()
    replay.finish()
    contents, entries, newest = replay.contents, replay.contents.entries, walk.last
    log = _PatchedLog(replay, newest, layout.incarnation, open_file)
    for number, name in enumerate(sorted(filter(range_of, by_name), reverse=True), PATCH):
        log.add(number, name, cast("PatchSummary | str", by_name[name]))
    live = log.ranges(names)
    commit = (contents.base.index, contents.base.chain)
    if log.chain(replay.commit_index) == replay.commit_chain:
        commit = max(commit, (replay.commit_index, replay.commit_chain))
    # `amnesia` lists the signs that durable state, such as a vote, is lost. The replica is then AMNESIAC.
    found = (*problems, *walk.amnesia, *walk.problems, *replay.problems, *log.invalid)
    # File problems that lose no entry leave the replica healthy.
    is_complete = not (problems or walk.amnesia or replay.problems or log.holes)
    reset_index = 0 if horizon is None else horizon.reset_index
    condition = walk.condition
    if condition is not Condition.AMNESIAC:
        condition = Condition.OK if is_complete else Condition.DAMAGED
    return Replica(
        incarnation=layout.incarnation,
        condition=condition,
        problems=() if is_complete else found,
        repaired=found if is_complete else (),
        tail_cut=walk.tail_cut,
        term=newest.term if newest else Term(0),
        vote=newest.vote if newest else ReplicaId(0),
        base=contents.base,
        released=_released(contents),
        first_index=entries.first_index,
        last_index=entries.last_index,
        last_chain=newest.last_chain if newest else GENESIS,
        commit_index=commit[0],
        commit_chain=commit[1],
        ranges=tuple(live),
        segments=tuple(name for _, name in sorted(names.items()) if is_segment(name)),
        snapshots=tuple(each for each in by_name.values() if isinstance(each, StoredSnapshot)),
        packed=() if horizon is None else horizon.packed,
        is_after_reset=reset_index > contents.base.index and all(hole[-1] <= reset_index for hole in log.holes),
    )


def _released(contents: LogContents) -> Index:
    horizon = contents.horizon
    is_of_horizon = horizon is not None and horizon.base.index == contents.base.index
    return contents.base.index if is_of_horizon else Index(0)


class _UsedPatch(NamedTuple):
    part: PatchSummary
    number: int
    name: str


class _PatchedLog:
    """The entries of the segments, and of the patches that fill their holes."""

    def __init__(self, replay: RunReplay, newest: UnitHeader | None, incarnation: int, open_file: OpenFile) -> None:
        self._replay, self._newest, self._base = replay, newest, replay.contents.base
        self._incarnation, self._open_file = incarnation, open_file
        self._used: list[_UsedPatch] = []
        self.holes = replay.index.holes()
        self.invalid: list[str] = []

    def add(self, number: int, name: str, patch: PatchSummary | str) -> None:
        if isinstance(patch, str):
            self.invalid.append(patch)
            return
        low = bisect_right(self.holes, patch.first, key=lambda hole: hole.stop)
        high = bisect_left(self.holes, patch.last + 1, key=lambda hole: hole.start)
        if low == high or not self._joins(name, patch):
            return
        for at in reversed(range(low, high)):
            hole = self.holes[at]
            if part := self._cut(name, patch, max(hole[0], patch.first), min(hole[-1], patch.last)):
                insort(self._used, _UsedPatch(part, number, name))
                rest = range(hole.start, part.first), range(part.last + 1, hole.stop)
                self.holes[at : at + 1] = filter(None, rest)

    def _cut(self, name: str, patch: PatchSummary, first: int, last: int) -> PatchSummary | None:
        if (first, last) == (patch.first, patch.last):
            return patch
        try:
            whole = read_patch(self._open_file(name), incarnation=self._incarnation)
        except Corrupted as error:
            self._replay.problems.append(str(error))
            return None
        return summarize_patch(whole, first, last)

    def _chain_in(self, name: str, patch: PatchSummary, index: int) -> bytes | None:
        if index < patch.first:
            return patch.previous_chain
        part = self._cut(name, patch, patch.first, index)
        return part.last_chain if part else None

    def _patch_at(self, index: int) -> _UsedPatch | None:
        at = bisect_right(self._used, index, key=lambda used: used.part.first)
        return self._used[at - 1] if at and index <= self._used[at - 1].part.last else None

    def _joins(self, name: str, patch: PatchSummary) -> bool:
        base, newest = self._base, self._newest
        if patch.last > self._replay.index.last_index:
            return False
        before = patch.first - 1
        if before > base.index and self.chain(before) not in {None, patch.previous_chain}:
            return False
        if before < base.index and self._chain_in(name, patch, base.index) != base.chain:
            return False
        if used := self._patch_at(patch.last + 1):
            return self._chain_in(used.name, used.part, patch.last) == patch.last_chain
        if after := self._replay.entry(patch.last + 1):
            with suppress(Corrupted):
                return verify(parse(after[0]), patch.last_chain)
        end = (newest.last_index, newest.last_chain) if newest else None
        return end == (patch.last, patch.last_chain)

    def chain(self, index: int) -> bytes | None:
        if index == self._base.index:
            return self._base.chain
        used = self._patch_at(index)
        return self._chain_in(used.name, used.part, index) if used else self._replay.chain(index)

    def ranges(self, names: Mapping[int, str]) -> list[LiveRange]:
        found = [
            LiveRange(
                span.segment,
                names[span.segment],
                span.unit,
                span.stop,
                Index(span.first),
                Index(span.last),
                self.chain(span.first - 1),
                self._incarnation,
            )
            for span in _merged(self._replay.index.spans)
        ]
        found += [
            LiveRange(
                number,
                name,
                part.start,
                part.stop,
                Index(part.first),
                Index(part.last),
                part.previous_chain,
                self._incarnation,
                part.not_whole,
            )
            for part, number, name in self._used
        ]
        return sorted(found, key=lambda live: live.first_index)


def _merged(spans: Iterable[EntrySpan]) -> list[EntrySpan]:
    """Join adjacent spans, also across the empty units that an idle log writes."""
    merged: list[EntrySpan] = []
    for span in spans:
        last = merged[-1] if merged else None
        if last and (last.segment, last.last + 1) == (span.segment, span.first):
            is_same_unit = span.position == last.stop
            units = last.units + span.units - is_same_unit
            if is_same_unit or (span.unit == last.joins_at and units <= _RANGE_UNITS):
                last.last, last.stop, last.joins_at = span.last, span.stop, span.joins_at
                last.units = units
                continue
        merged.append(replace(span))
    return merged


def entries_in(file: OfflineFile, live: LiveRange, first: int = 0) -> Iterator[FoundEntry]:
    """The entries of a live range, in order, each with whether its chain verifies.

    A corrupted unit is skipped, and the entry after it has `proved` False. So are the units that end
    before the index `first`.
    """
    if live.segment >= PATCH:
        yield from _entries_of_patch(file, live)
        return
    seed = seed_of(live.incarnation, live.segment)
    previous = live.previous_chain
    for header, body in UnitScanner(file, seed, start=live.start, stop=live.stop, partial=True):
        if body is None or header.last_index < first:
            previous = None
            continue
        view = memoryview(body)
        for record in records(view):
            position = header.position + UNIT_HEADER_BYTES + record.offset
            if record.kind >= TRUNCATE or position >= live.stop:
                continue
            entry = parse(record.data)
            proved = previous is not None and verify(entry, previous)
            previous = entry.chain
            if entry.index >= live.first_index:
                yield tuple.__new__(FoundEntry, (entry, live.segment, position, proved))  # Saves a call for each.


def _entries_of_patch(file: OfflineFile, live: LiveRange) -> Iterator[FoundEntry]:
    try:
        patch = read_patch(file, incarnation=live.incarnation)
    except Corrupted:
        return
    run = patch.run(live.segment)
    for entry, position in zip(patch.entries, run.positions, strict=True):
        if live.first_index <= entry.index <= live.last_index:
            yield FoundEntry(entry, live.segment, position, proved=True)
