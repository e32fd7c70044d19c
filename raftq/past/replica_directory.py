"""Reads the snapshots, entries and batches in one replica's directory, without locking or changing it.

The functions take a `Replica`, the result of an earlier scan. It lists the snapshots and the live
ranges: the byte ranges of the log's files that hold its current entries, in order of their indexes.
If the node is running, it may have deleted a listed file since. That raises FileNotFoundError, or Busy
in a remote directory, and never Corrupted, so that callers can scan again instead of reporting damage.

Replicas compact at their own pace, so a batch that one has moved out of its log into a kept file may still be
in another's log. The checks of kept files therefore look in the logs too, in parts that fit in a task. A part is one
live range. Batches are identified by a `PlacementKey` and an offset. The key numbers the partition's times in the
group (`arrival`), because a partition that leaves a Raft group and returns stores the same offsets there again.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, islice
from typing import NamedTuple

from raftq.base.batch import read_stamp
from raftq.base.ids import Index
from raftq.errors import Corrupted
from raftq.log.log_replay import AnyMachine, Replay
from raftq.log.raft.entry import COMMANDS, Entry, commands, replaced, verify
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage import horizon, small_file
from raftq.log.storage.batch_index import stamped
from raftq.log.storage.file_access import FileCache, OfflineFile
from raftq.log.storage.file_reads import StoredBatch, published_at
from raftq.log.storage.horizon import HORIZON, Horizon, Packed
from raftq.log.storage.kept.kept_format import MANIFEST, PlacementKey, number_of
from raftq.log.storage.offline_reader import OPEN_FILES, Replica, entries_in
from raftq.log.storage.patch import range_of
from raftq.log.storage.segment import is_segment, sequence_of
from raftq.log.storage.snapshot_store import body_slices, index_of, read_header, snapshot_name
from raftq.log.storage.walk import Condition, lay_out
from raftq.past.divided_jobs import Load, portions
from raftq.past.location import Location, MemoryFile, open_file, read_small_file
from raftq.past.recorded_log import BEGINNING, Start


def starts(directory: Location, replica: Replica) -> list[Start]:
    """The positions from which the log can be replayed, ascending.

    A snapshot counts only if it verifies, if all later entries still have their bodies, and if its
    chain hash (the log's running hash) matches. With another hash, it is the state of some other history.
    """
    lowest_index = replica.replayed_from
    usable = [BEGINNING] if lowest_index == 0 else []
    chains = Chains(directory, replica)
    for stored in sorted(replica.snapshots):
        meta = stored.meta
        if meta is None or stored.index < lowest_index:
            continue
        if chains.at(meta.index) == meta.chain:
            usable.append(start_of(meta))
    return usable


def start_of(meta: SnapshotMeta) -> Start:
    return Start(index=meta.index, log_time=meta.log_time, chain=meta.chain)


def snapshot(directory: Location, replica: Replica, start: Start) -> Iterator[bytes]:
    """The chunks of a snapshot. The file is closed after the last one.

    Raises: Corrupted.
    """
    with closing(open_file(directory, snapshot_name(start.index))) as file:
        _, body_position = read_header(file, replica.incarnation)
        yield from body_slices(file, body_position)


def entries(directory: Location, replica: Replica, start: Start) -> Iterator[Entry]:
    """The entries after `start`.

    Raises: Corrupted if one is missing or fails verification.
    """
    next_index = start.index + 1
    for live in replica.ranges:
        if live.last_index <= start.index:
            continue
        with closing(open_file(directory, live.name)) as file:
            for stored in entries_in(file, live, start.index):
                entry = stored.entry
                if entry.index <= start.index:
                    continue
                if entry.index != next_index or not stored.proved:
                    raise Corrupted(f"entry {next_index} is missing or damaged")
                next_index += 1
                yield entry


def begin(directory: Location, replica: Replica, machine: AnyMachine, start: Start) -> Replay[AnyMachine]:
    """A replay positioned at `start`, which is one of `starts`. `machine` must be new."""
    if start.index:
        slices = snapshot(directory, replica, start)
        # Taking the first slice opens the file. That must happen outside `restore`, which would
        # report a snapshot that the node has just deleted as corrupted.
        first_slice = list(islice(slices, 1))
        machine.restore(chain(first_slice, slices))
    return Replay(machine, start.index, start.log_time)


def entry_at(directory: Location, replica: Replica, index: int) -> Entry | None:
    """The entry at `index`, or None if the replica does not have it."""
    for live in replica.ranges:
        if live.first_index <= index <= live.last_index:
            with closing(open_file(directory, live.name)) as file:
                for stored in entries_in(file, live, index):
                    if stored.entry.index == index:
                        return stored.entry
            return None
    return None


class Chains:
    """Looks up a replica's chain hashes. It reads an entry only if the scan did not note its hash."""

    def __init__(self, directory: Location, replica: Replica) -> None:
        self.directory = directory
        self.replica = replica
        self._by_index: dict[int, bytes | None] = {live.first_index - 1: live.previous_chain for live in replica.ranges}
        self._by_index[replica.base.index] = replica.base.chain
        self._by_index[replica.last_index] = replica.last_chain
        self._by_index[replica.commit_index] = replica.commit_chain

    def at(self, index: int) -> bytes | None:
        """The chain hash stored in the entry at `index`, or None if the replica does not have it."""
        if index not in self._by_index:
            entry = entry_at(self.directory, self.replica, index)
            self._by_index[index] = None if entry is None else entry.chain
        return self._by_index[index]


def stores_message(header: bytes, queue: int, partition: int, offset: int) -> bool:
    """Whether the command with this header stores the message, as a publish or as a move's copy."""
    stamp = stamped(header)  # The partition and offsets in a batch's command header.
    if stamp is None:
        return False
    batch_queue, batch_partition, start, stop = stamp
    return batch_queue == queue and batch_partition == partition and start <= offset < stop


class OffsetSpan(NamedTuple):
    """The offsets from `start` up to, but not including, `stop`."""

    start: int
    stop: int


class LogOffsets(NamedTuple):
    """Which batches one part of a log has, as far as it can be read."""

    spans: dict[PlacementKey, OffsetSpan]
    """For each key, the smallest span that contains all its batches."""
    damage: str
    """Why the reading ended early, or empty."""


class LogPart(NamedTuple):
    """The entries after the index `after`, up to and including `last`."""

    directory: Location
    replica: Replica
    """It lists only this part's live range, so that the part is small when it is pickled."""
    after: Index
    last: int

    def measure(self) -> Load:
        (live,) = self.replica.ranges
        return Load(size=live.stop - live.start, rows=self.last - live.first_index + 1)

    def batches(self) -> Iterator[tuple[PlacementKey, StoredBatch]]:
        """The batches whose bodies have not been compacted, with their keys. Raises: Corrupted."""
        start = BEGINNING._replace(index=self.after)  # Only the index of a start selects entries.
        for entry in entries(self.directory, self.replica, start):
            for (header, body), is_digest in zip(commands(entry), replaced(entry), strict=True):
                has_body = len(body) > 0 and not is_digest
                if entry.kind == COMMANDS and has_body and stamped(header):
                    stamp = read_stamp(header)
                    log_time = published_at(stamp, entry.log_time)
                    batch = StoredBatch(stamp.base_offset, stamp.count, entry.index, log_time, body)
                    yield PlacementKey(stamp.queue, stamp.partition, stamp.arrival), batch
            if entry.index == self.last:
                return

    def offsets(self) -> LogOffsets:
        starts: dict[PlacementKey, int] = {}
        stops: dict[PlacementKey, int] = {}
        damage = ""
        try:
            for key, batch in self.batches():
                offset = batch.base_offset
                starts[key] = min(starts.get(key, offset), offset)
                stops[key] = max(stops.get(key, 0), offset + batch.count)
        except Corrupted as error:
            damage = str(error)
        spans = {key: OffsetSpan(start=starts[key], stop=stops[key]) for key in starts}
        return LogOffsets(spans, damage)


def log_parts(directory: Location, replica: Replica, last: int) -> Iterator[LogPart]:
    """Divide the log up to the index `last` into one part for each live range.

    Each part begins where the one before it ended, so entries that are missing between two live ranges
    show as damage of the later part.
    """
    after = replica.base.index  # The last entry before the stored log.
    for live in replica.ranges:
        if live.first_index <= last:
            narrowed = replace(replica, ranges=(live,), segments=(), snapshots=(), packed=())
            yield LogPart(directory, narrowed, after=after, last=min(live.last_index, last))
            after = live.last_index


def offset_tasks(parts: Iterable[LogPart]) -> list[Callable[[], Iterable[LogOffsets]]]:
    """Tasks that together return one `LogOffsets` for each part, in order."""
    return [partial(_read_offsets, portion) for portion in portions(parts, LogPart.measure)]


def _read_offsets(parts: Iterable[LogPart]) -> Iterator[LogOffsets]:
    return (part.offsets() for part in parts)


@dataclass(frozen=True)
class RecentDirectory:
    """The files of `directory` that hold the log after the base of `horizon`. Implements `RemoteDirectory`.

    `raftq audit --since` uses it. The view hides the older segments, patches and snapshots, and the kept files, whose
    batches are older still. It has a `horizon` file of its own, by which a scan tells them from lost ones.
    """

    directory: Location
    shown: Sequence[str]
    horizon: Horizon

    def __repr__(self) -> str:
        return str(self.directory)

    def __truediv__(self, name: str) -> Location:
        return self.directory / name

    def names(self) -> list[str]:
        return sorted({*self.shown, HORIZON})

    def open(self, name: str) -> OfflineFile:
        if name == HORIZON:
            return MemoryFile(small_file.encode(horizon.encode(self.horizon)), HORIZON)
        return open_file(self.directory, name)


def recent_view(directory: Location, names: Sequence[str], since: int) -> RecentDirectory | None:
    """The view from the newest snapshot before the log time `since`, or None if there is none. Raises: Busy."""
    try:
        stored = horizon.decode(read_small_file(directory, HORIZON)) if HORIZON in names else None
        packed = () if stored is None else stored.packed
        with FileCache(partial(open_file, directory), OPEN_FILES) as cache:
            files = {sequence_of(name) or 0: cache.open(name) for name in names if is_segment(name)}
            layout = lay_out(files, None, packed)
    except Corrupted, OSError:  # A scan of the whole directory reports it.
        return None
    snapshots = _snapshots_newest_first(directory, names, layout.incarnation)
    base = next((each for each in snapshots if each.log_time < since), None)
    if base is None or (stored is not None and base.index < stored.base.index):
        return None
    # A header says where the log ended before its segment.
    starts = (each.sequence for each in layout.segments if each.header and each.header.last_index <= base.index)
    first = max(starts, default=0)
    if first > 1:
        older = Packed(first - 1, continues_segment=0, continues_position=0, first=Index(1), last=Index(0))
        packed = (older, *(item for item in packed if item.sequence >= first))
    reset_index = Index(0) if stored is None else stored.with_base(base).reset_index
    shown = [name for name in names if _is_shown(name, first, base.index)]
    return RecentDirectory(directory, shown, Horizon(base, reset_index, packed))


def _snapshots_newest_first(directory: Location, names: Sequence[str], incarnation: int) -> Iterator[SnapshotMeta]:
    by_index = {index: name for name in names if (index := index_of(name))}
    for index in sorted(by_index, reverse=True):
        with suppress(Corrupted, OSError), closing(open_file(directory, by_index[index])) as file:
            yield read_header(file, incarnation)[0]


def _is_shown(name: str, first_segment: int, base: int) -> bool:
    if (sequence := sequence_of(name)) is not None:
        return sequence >= first_segment
    if (patched := range_of(name)) is not None:
        return patched[1] > base
    if (index := index_of(name)) is not None:
        return index >= base
    return name != MANIFEST and number_of(name) is None  # Those are the kept files.


def continues(directory: Location, replica: Replica, base: SnapshotMeta) -> bool:
    """Whether the scan of a view has found its snapshot intact, and a log that goes on from there.

    If not, the view could make a healthy replica look damaged, as when a follower is installing that snapshot.
    """
    if replica.condition is Condition.AMNESIAC or replica.base.index != base.index:
        return False
    if not any(each.meta == base for each in replica.snapshots):
        return False
    following = entry_at(directory, replica, base.index + 1)
    return replica.last_chain == base.chain if following is None else verify(following, base.chain)
