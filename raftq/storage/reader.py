"""Reads a replica's directory offline, for audits, `raftq log` and Spark tasks.

`read_replica` scans all segments as recovery does, but changes nothing. It returns the *live
ranges*, which exclude truncated entries and superseded segments. Any process can then read a range
on its own.

Rule 1. Corruption is reported as a message in `problems`, never raised.
Rule 2. Entries after the commit mark (`Replica.commit_index`) are included. The mark lags by one
        unit, so they may hold acknowledged messages.
Rule 3. Repaired entries are read from the patches that join the log, as on a running replica. The
        corruption is then reported in `repaired`, not in `problems`.
Rule 4. There is no `env.Disk` here: a directory is a list of names and a function that opens one.
"""

from array import array
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import NamedTuple

from raftq.errors import Corrupted
from raftq.ids import Index, ReplicaId, Term
from raftq.raft.entry import (
    ENTRY_HEADER_BYTES,
    GENESIS,
    HEADER,
    parse,
)
from raftq.raft.entry import (
    Entry as Entry,  # noqa: PLC0414
)
from raftq.raft.entry import (
    commands as commands,  # noqa: PLC0414 - re-exported, so that readers need not import raft.
)
from raftq.raft.entry import (
    is_whole as is_whole,  # noqa: PLC0414
)
from raftq.raft.entry import (
    replaced as replaced,  # noqa: PLC0414
)
from raftq.raft.entry import (
    verify as verify,  # noqa: PLC0414
)
from raftq.raft.ready import SnapshotMeta
from raftq.storage import small_file
from raftq.storage.file_cache import FileCache
from raftq.storage.horizon import HORIZON, Horizon, Packed, decode
from raftq.storage.index import PATCH, PatchRun
from raftq.storage.offline import OfflineFile, OpenFile
from raftq.storage.patch import Patch, range_of
from raftq.storage.patch import read as read_patch
from raftq.storage.replay import LogContents, UnitReplay
from raftq.storage.segment import (
    Scanner,
    is_segment,
    is_spare,
    sequence_of,
)
from raftq.storage.snapshots import body_slices, index_of, read_header
from raftq.storage.unit import TRUNCATE, UNIT_HEADER_BYTES, UnitHeader, records, seed_of
from raftq.storage.walk import Condition, SegmentLayout, Walk, lay_out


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
    term: Term
    vote: ReplicaId
    base: SnapshotMeta
    """The last entry before the stored log, or index 0."""
    released: Index
    """The last released entry, from the horizon; 0 if the log starts at a reset instead."""
    first_index: Index
    last_index: Index
    last_chain: bytes
    commit_index: Index
    commit_chain: bytes
    """The commit mark: the highest commit in a unit header, if the log's chain matches it."""
    ranges: tuple[LiveRange, ...]
    segments: tuple[str, ...]
    """Names of all segments, including superseded ones."""
    snapshots: tuple[StoredSnapshot, ...]
    packed: tuple[Packed, ...]
    """Deleted segments, whose entries are read from patches."""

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


class _ByteRange(NamedTuple):
    segment: int
    start: int
    stop: int


class _Collector(UnitReplay):
    """A replay that also records each unit's location, to compute the live ranges."""

    def __init__(self, horizon: Horizon | None) -> None:
        super().__init__(horizon)
        self._units = array("q")
        """The fields of a `_ByteRange` for each unit."""

    def accept(self, segment: int, header: UnitHeader, body: bytes) -> None:
        super().accept(segment, header, body)
        self._units.extend((segment, header.position, header.end))

    def live(self) -> list[_ByteRange]:
        """The live parts of the units, joined across the empty units that an idle log writes."""
        merged: list[_ByteRange] = []
        joins_at = (0, 0)
        fields, joined = iter(self._units), 0
        for unit in map(_ByteRange, fields, fields, fields):
            is_adjacent = (unit.segment, unit.start) == joins_at
            stop = _live_stop(unit, self.contents)
            if stop == unit.start:
                if is_adjacent and unit.stop - unit.start == UNIT_HEADER_BYTES:
                    joins_at = (unit.segment, unit.stop)
                continue
            joined = (joined + 1) % _RANGE_UNITS if is_adjacent else 0
            if joined:
                merged[-1] = _ByteRange(unit.segment, merged[-1].start, stop)
            else:
                merged.append(unit._replace(stop=stop))
            joins_at = (unit.segment, stop)
        return merged


def _live_stop(unit: _ByteRange, contents: LogContents) -> int:
    """End of the last live entry of a unit; its start when there is none."""
    index = contents.entries.index_at(unit.segment, unit.stop - 1)
    location = None if index is None else contents.entries.location(index)
    if location is None or location.position < unit.start:
        return unit.start
    return location.position + location.length


_OPEN_FILES = 128
"""Generous, because an open file stays readable when a running node compacts it away."""


def read_replica(names: Sequence[str], open_file: OpenFile) -> Replica:
    """Walk everything in a replica's directory."""
    files: dict[int, OfflineFile] = {}
    by_sequence: dict[int, str] = {}
    patches: dict[str, OfflineFile] = {}
    problems: list[str] = []
    horizon = _horizon(names, open_file, problems)
    with FileCache(open_file, _OPEN_FILES) as cache:
        for name in sorted(names):
            if range_of(name) is not None:
                patches[name] = cache.open(name)
            sequence = sequence_of(name)
            wanted = is_segment(name) or is_spare(name)
            if sequence is None or not wanted or sequence in files:
                continue
            try:
                files[sequence] = cache.open(name)
                by_sequence[sequence] = name
            except OSError as error:
                problems.append(f"{name} cannot be opened: {error}")
        layout = lay_out(files, None, () if horizon is None else horizon.packed)
        snapshots = _snapshots(names, open_file, layout.incarnation)
        replay = _Collector(horizon)
        return _read_open(files, by_sequence, layout, problems, snapshots, patches, replay)


def _horizon(names: Sequence[str], open_file: OpenFile, problems: list[str]) -> Horizon | None:
    if HORIZON not in names:
        return None
    try:
        with closing(open_file(HORIZON)) as file:
            return decode(small_file.decode(file.read(0, file.size()), HORIZON))
    except (Corrupted, OSError) as error:
        problems.append(str(error))
        return None


def _read_open(
    files: dict[int, OfflineFile],
    names: dict[int, str],
    layout: SegmentLayout,
    problems: list[str],
    snapshots: tuple[StoredSnapshot, ...],
    patches: dict[str, OfflineFile],
    replay: _Collector,
) -> Replica:
    walk = Walk(layout, replay, boot=None)
    walk.run()
    for segment, header, body in walk.tail:
        replay.accept(segment.sequence, header, body)
    contents = replay.contents
    entries = contents.entries
    by_number = dict(files)

    def chain(index: Index) -> bytes | None:
        if index == contents.base.index:
            return contents.base.chain
        location = entries.location(index)
        if location is None:
            return None
        data = by_number[location.segment].read(location.position, ENTRY_HEADER_BYTES)
        return bytes(HEADER.unpack(data)[10]) if len(data) == ENTRY_HEADER_BYTES else None

    newest = walk.last
    # Find the segments' live ranges first, because loading patches changes the index.
    locations = [(*location, *_bounds(contents, *location)) for location in replay.live()]
    patched, unused = _patched(by_number, contents, newest, layout.incarnation, patches)
    live = [
        LiveRange(
            segment,
            names[segment],
            start,
            stop,
            first,
            last,
            chain(Index(first - 1)),
            layout.incarnation,
        )
        for segment, start, stop, first, last in locations
    ]
    live = sorted([*live, *patched], key=lambda found: found.first_index)
    commit = (contents.base.index, contents.base.chain)
    if chain(replay.commit_index) == replay.commit_chain:
        commit = max(commit, (replay.commit_index, replay.commit_chain))
    found = (*problems, *walk.amnesia, *walk.problems, *replay.problems, *unused)
    # File problems that lose no entry leave the replica healthy.
    is_complete = not (problems or walk.amnesia or replay.problems or entries.holes)
    condition = walk.condition
    if condition is not Condition.AMNESIAC:
        condition = Condition.OK if is_complete else Condition.DAMAGED
    horizon = contents.horizon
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
        snapshots=snapshots,
        packed=() if horizon is None else horizon.packed,
    )


def _released(contents: LogContents) -> Index:
    horizon = contents.horizon
    is_of_horizon = horizon is not None and horizon.base.index == contents.base.index
    return contents.base.index if is_of_horizon else Index(0)


def _patched(
    by_number: dict[int, OfflineFile],
    contents: LogContents,
    newest: UnitHeader | None,
    incarnation: int,
    patches: Mapping[str, OfflineFile],
) -> tuple[list[LiveRange], list[str]]:
    """The live ranges of the patches that fill holes, and a message for each invalid patch.

    Adds the files of the patches it uses to `by_number`.
    """
    entries = contents.entries

    def entry(index: Index) -> Entry | None:
        location = entries.location(index)
        if location is None:
            return None
        try:
            return parse(
                memoryview(by_number[location.segment].read(location.position, location.length))
            )
        except (Corrupted, OSError):
            return None

    def joins(patch: Patch) -> bool:
        base = contents.base
        if not base.index < patch.last <= entries.last_index:
            return False
        before, after = entry(Index(patch.first - 1)), entry(Index(patch.last + 1))
        chain = patch.entries[-1].chain
        if before is not None and before.chain != patch.previous_chain:
            return False
        if (
            patch.first <= base.index
            and patch.entries[base.index - patch.first].chain != base.chain
        ):
            return False
        if after is None:
            is_end = newest is not None and patch.last == newest.last_index
            return newest is not None and is_end and chain == newest.last_chain
        return verify(after, chain)

    found, problems = [], []
    for number, name in enumerate(sorted(patches, reverse=True), PATCH):
        try:
            patch = read_patch(patches[name], incarnation=incarnation)
        except Corrupted as error:
            problems.append(str(error))
            continue
        if not joins(patch):
            continue
        by_number[number] = patches[name]
        run = patch.run(number)
        for hole in entries.holes:
            part = run.cut(hole.first, hole.last)
            if part.positions:
                entries.patch(part)
                found.append(_range_of(part, patch, name, incarnation))
    return found, problems


def _range_of(part: PatchRun, patch: Patch, name: str, incarnation: int) -> LiveRange:
    before = part.first_index - patch.first
    entries = patch.entries[before : part.last_index - patch.first + 1]
    return LiveRange(
        part.file,
        name,
        part.positions[0],
        part.positions[-1] + part.lengths[-1],
        part.first_index,
        part.last_index,
        patch.entries[before - 1].chain if before else patch.previous_chain,
        incarnation,
        sum(not is_whole(entry) for entry in entries),
    )


def _bounds(contents: LogContents, segment: int, start: int, stop: int) -> tuple[Index, Index]:
    """First and last index of a live range."""
    entries = contents.entries
    last = entries.index_at(segment, stop - 1)
    assert last is not None, "a live range holds an entry"
    before = entries.index_at(segment, start)
    if before is not None:
        return Index(before + 1), last
    return next(index for index, run in entries.runs() if run == segment), last


def _snapshots(
    names: Sequence[str], open_file: OpenFile, incarnation: int
) -> tuple[StoredSnapshot, ...]:
    found = []
    for name in sorted(names):
        index = index_of(name)
        if index is None:
            continue
        try:
            with closing(open_file(name)) as file:
                meta, position = read_header(file, incarnation)
                for _ in body_slices(file, position):
                    pass
            found.append(StoredSnapshot(index, meta, ""))
        except (Corrupted, OSError) as error:
            found.append(StoredSnapshot(index, None, str(error)))
    return tuple(found)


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
    for header, body in Scanner(file, seed, start=live.start, stop=live.stop, partial=True):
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
                yield FoundEntry(entry, live.segment, position, proved)


def _entries_of_patch(file: OfflineFile, live: LiveRange) -> Iterator[FoundEntry]:
    try:
        patch = read_patch(file, incarnation=live.incarnation)
    except Corrupted:
        return
    run = patch.run(live.segment)
    for entry, position in zip(patch.entries, run.positions, strict=True):
        if live.first_index <= entry.index <= live.last_index:
            yield FoundEntry(entry, live.segment, position, proved=True)
