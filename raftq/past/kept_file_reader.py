"""Reads a replica's kept files offline, and checks that they have every message that the state machine needs.

When a group truncates its log past messages that are still needed, each replica first copies their
batches to *kept files* beside the log. A manifest lists those files. A file consists of pieces: a table
with each batch's checksum, and then the batches. All batches of a piece have one `PlacementKey`, which is the
queue, the partition, and its placement number (`arrival`), which rises whenever it moves into this group.

- A damaged batch does not hide its neighbors. A read returns the intact ones, and describes the others.
- A file that cannot be read raises an error. The node's own reader, `KeptFiles`, takes that for damage,
  but here it usually means that a running node has just merged the file into another.
- Pieces may overlap after a repair or a crash. Readers use `distinct`, or they would get a batch twice.
- A replica may split a batch into *singles*: one batch for each message that it still keeps. Another piece
  or replica may have the same batch whole. `distinct` then chooses the whole batch, which has every message.

A replica leaves the settled messages out of its kept files. For one partition:

    offset 0                            passed                  end
    | kept | gap | kept |      gap      |  still in the log ...  |

`passed` is the offset below which the truncations have left none of the partition's messages in the log.

The files cannot show whether a gap is settled or lost, so the check asks a replayed state machine.

1. It asks the state at the replica's commit mark, the highest index that the replica's own files record
   as committed. A replica leaves a batch out only after the mark has reached the batch's settlement. An
   earlier state would still need settled messages, and a later one may rest on an ack that never commits.
2. On a running node, the kept files are opened before the log is scanned. In the other order they could
   leave out a batch whose settlement the scan has not seen, and that batch would be reported as lost.
3. The needs are checked even if there is no kept file, because all of them may have been lost.
4. A needed gap is lost only if the log does not have it either. The group decides a truncation, but each
   replica compacts later, so messages below `passed` may not have been copied yet.

`inventory` runs the check as part of a scan. It returns a `JobStep`, so that it can be spread over executors:
either its result, or `Divided` work, which is some tasks and a function that takes their results. First, tasks
read the pieces (sections) of the files, and `_check_needs` finds the gaps. Only if there are any, further tasks
read the log for `_add_missing`.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.batch import Batch, Buffer
from raftq.base.ids import Offset
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.transit import FENCED, GONE
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import Busy, Corrupted, ProtocolError, UnsupportedVersion
from raftq.log.storage.file_access import OfflineFile
from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.kept.files import DamagedBatches, KeptFiles
from raftq.log.storage.kept.kept_format import (
    TABLE_ROW_BYTES,
    KeptManifest,
    KeptPiece,
    PlacementKey,
    decode_table,
    file_name,
)
from raftq.log.storage.offline_reader import Replica
from raftq.log.storage.snapshot_store import snapshot_name
from raftq.past import replica_directory as directories
from raftq.past.divided_jobs import Divided, JobStep, Load, portions
from raftq.past.location import Location, open_file
from raftq.past.recorded_log import Start
from raftq.past.replica_directory import LogOffsets, log_parts, offset_tasks

_UNCHECKED: Final = "the kept files cannot be checked against the log"


class PieceContents(NamedTuple):
    """What reading one piece gave."""

    intact: list[StoredBatch]
    damage: str
    """A message about the batches that failed their checksums, or empty."""


class KeptRange(NamedTuple):
    """A selection of one piece's batches, all of which were intact when the replica was scanned."""

    directory: Location
    piece: KeptPiece
    offsets: Sequence[tuple[int, int]]
    """The ascending ranges [start, stop) of the selected messages."""
    cores: Sequence[tuple[int, int]] = ()
    """The same ranges, without the batches of one message at their ends. Those may be singles, so only
    a core is sure to begin and end where the original batches did."""

    def read(self) -> list[StoredBatch]:
        """Read the selected batches.

        Raises: Corrupted; FileNotFoundError or Busy if the node has deleted the file.
        """
        wanted = union(self.offsets)
        contents = read_piece(self.directory, self.piece)
        batches = [batch for batch in contents.intact if wanted.overlaps(batch.base_offset, batch.base_offset + 1)]
        # Damage outside the selection does not matter. The scan has already reported it.
        if contents.damage and sum(batch.count for batch in batches) < wanted.count():
            raise Corrupted(f"{self.directory}: {contents.damage}")
        return batches


def open_kept(directory: Location, names: Sequence[str]) -> KeptFiles:
    """Read the manifest and each file's list of pieces. `names` are the files in the directory."""

    def open_listed(name: str) -> OfflineFile:
        # A remote directory reports any absent file as just compacted, and raises Busy. A file that
        # was not even listed is lost, and must be reported instead of retried.
        if name not in names:
            raise FileNotFoundError("no such file")
        return open_file(directory, name)

    return KeptFiles(names, open_listed)


def read_piece(directory: Location, piece: KeptPiece) -> PieceContents:
    """Read a piece and verify its batches. Raises: OSError, Busy."""
    table_bytes = piece.batches * TABLE_ROW_BYTES
    with closing(open_file(directory, file_name(piece.file))) as file:
        data = file.read(piece.position, table_bytes + piece.size)
    table = decode_table(piece, data[:table_bytes])
    if table is None:
        return PieceContents(intact=[], damage=str(DamagedBatches(piece, None)))
    view = memoryview(data)
    intact = []
    damaged_offsets = []
    rows = zip(
        table.bases,
        table.counts,
        table.indexes,
        table.times,
        table.positions,
        table.lengths,
        table.checksums,
        strict=True,
    )
    for base_offset, count, index, log_time, file_position, length, checksum in rows:
        body_start = file_position - piece.position
        body = view[body_start : body_start + length]
        if xxh3_64_intdigest(body) == checksum:
            # This runs for every kept batch, so it avoids keywords and the calls of the id types.
            intact.append(StoredBatch(base_offset, count, index, log_time, body))
        else:
            damaged_offsets.append(base_offset)
    damage = str(DamagedBatches(piece, damaged_offsets)) if damaged_offsets else ""
    return PieceContents(intact, damage)


def offsets_of(batches: Iterable[StoredBatch]) -> RangeSet:
    return union((batch.base_offset, batch.base_offset + batch.count) for batch in batches)


def cores_of(batches: Iterable[StoredBatch]) -> list[tuple[int, int]]:
    """The `KeptRange.cores` of ascending batches."""
    cores: list[tuple[int, int]] = []
    core_start = None
    previous_stop = None
    for batch in batches:
        if batch.base_offset != previous_stop:
            core_start = None
        previous_stop = batch.base_offset + batch.count
        if batch.count == 1:
            continue
        if core_start is None:
            core_start = batch.base_offset
            cores.append((core_start, previous_stop))
        else:
            cores[-1] = core_start, previous_stop
    return cores


def singles_at(offsets: RangeSet, data: Buffer, *, base_offset: int, count: int) -> Iterator[tuple[int, bytes]]:
    """Split a batch, and yield those of its singles that are at `offsets`, each after its offset.

    No replica splits an invalid batch. Its singles are empty here, so that they equal no stored one.

    Raises: NotInstalled, UnsupportedVersion.
    """
    wanted = list(offsets.covered(base_offset, base_offset + count))
    if not wanted:
        return
    try:
        messages = Batch(data)
    except Corrupted, ProtocolError:
        messages = None
    for start, stop in wanted:
        for offset in range(start, stop):
            if messages is None or messages.count != count:
                yield offset, b""
            else:
                yield offset, messages.single(offset - base_offset)


def offsets_by_key(ranges: Iterable[KeptRange]) -> dict[PlacementKey, RangeSet]:
    by_key: dict[PlacementKey, list[tuple[int, int]]] = {}
    for kept_range in ranges:
        by_key.setdefault(kept_range.piece.key, []).extend(kept_range.offsets)
    return {key: union(offsets) for key, offsets in by_key.items()}


class _AssignedOffsets(NamedTuple):
    """The offsets [start, stop) of a key, which are to be read from the range with this number."""

    key: PlacementKey
    start: int
    stop: int
    range_number: int
    is_core: bool


def distinct(ranges: Sequence[KeptRange]) -> Iterator[KeptRange]:
    """Narrow the ranges so that they have each message once, in the order of keys and offsets.

    A range is divided where another fills a gap in it.
    """
    taken = {kept_range.piece.key: RangeSet() for kept_range in ranges}
    shares = []
    # All cores take their offsets first. If a single took its offset before the whole batch did, the
    # reader of that batch would get the message again, or would skip the batch for its first message.
    for is_core in (True, False):
        for range_number, kept_range in enumerate(ranges):
            key = kept_range.piece.key
            for start, stop in kept_range.cores if is_core else kept_range.offsets:
                for new_start, new_stop in taken[key].missing(start, stop):
                    shares.append(_AssignedOffsets(key, new_start, new_stop, range_number, is_core))
                taken[key].include(start, stop)
    shares.sort(key=attrgetter("key", "start"))
    for range_number, consecutive in groupby(shares, key=attrgetter("range_number")):
        own = list(consecutive)
        offsets = list(union((share.start, share.stop) for share in own))
        cores = [(share.start, share.stop) for share in own if share.is_core]
        yield ranges[range_number]._replace(offsets=offsets, cores=cores)


class KeptBatches(NamedTuple):
    """A replica's intact kept batches whose entries are no longer in its log."""

    ranges: Sequence[KeptRange] = ()
    """They have each message once, in the order of keys and offsets."""
    arriving: frozenset[PlacementKey] = frozenset()
    """The partitions that are being copied into this group, and are not in service here yet.
    Readers treat their batches as imported copies, because the messages still belong to the source group."""

    @property
    def messages(self) -> int:
        return sum(stop - start for selected in self.ranges for start, stop in selected.offsets)


class KeptListing(NamedTuple):
    """What opening the kept files showed. Unlike `KeptFiles`, it can be pickled."""

    manifest: KeptManifest | None
    """It is None if the replica has never had kept files, or has lost the manifest."""
    problems: Sequence[str]
    pieces: Sequence[KeptPiece]

    @classmethod
    def of(cls, files: KeptFiles) -> "KeptListing":
        pieces = [piece for file in files.files.values() for piece in file.pieces]
        return cls(files.manifest, files.problems, pieces)


class KeptCheck(NamedTuple):
    """The result of `check_kept`."""

    problems: list[str]
    kept: KeptBatches
    has_damage: bool = False
    """Whether a file is lost or corrupted. Any other problem is about messages that no file has."""


class NeededGap(NamedTuple):
    """Offsets [start, stop) that no kept file has. The message at `start` is needed; others may be."""

    key: PlacementKey
    start: Offset
    stop: int


class _PieceOffsets(NamedTuple):
    """What a task found in one piece."""

    intact: list[tuple[int, int]]
    """The ranges [start, stop) of the intact batches whose entries are no longer in the log."""
    cores: list[tuple[int, int]]
    """The same, without one-message batches at their ends, which may be parts of a split batch."""
    damage: str


def check_kept(directory: Location, replica: Replica, files: KeptListing) -> JobStep[KeptCheck]:
    """Check the kept files of a queue group's replica. `files` must be older than `replica` (rule 2).

    Raises: OSError, Busy.
    """
    tasks = [
        partial(_read_pieces, directory, pieces, replica.base.index) for pieces in portions(files.pieces, piece_load)
    ]
    return Divided(tasks, partial(_check_needs, directory, replica, files))


def piece_load(piece: KeptPiece) -> Load:
    return Load(size=piece.size, rows=piece.batches)


def _read_pieces(directory: Location, pieces: Iterable[KeptPiece], base_index: int) -> Iterator[_PieceOffsets]:
    """Verify pieces, and yield their offsets. `base_index` is that of the last entry before the stored log."""
    for piece in pieces:
        contents = read_piece(directory, piece)
        # A batch is copied before its segment is deleted. Until then, readers would get it twice.
        below_log = [batch for batch in contents.intact if batch.index <= base_index]
        yield _PieceOffsets(intact=list(offsets_of(below_log)), cores=cores_of(below_log), damage=contents.damage)


def _check_needs(
    directory: Location, replica: Replica, files: KeptListing, results: Iterable[_PieceOffsets]
) -> JobStep[KeptCheck]:
    problems = list(files.problems)
    ranges = []
    for piece, result in zip(files.pieces, results, strict=True):
        if result.damage:
            problems.append(result.damage)
        ranges.append(KeptRange(directory, piece, offsets=result.intact, cores=result.cores))
    has_damage = bool(problems)
    # Pieces may overlap after a repair or a crash, and readers must get each message only once.
    kept = KeptBatches(list(distinct(ranges)))
    if replica.base.index == 0:  # The log is whole, so it has every message.
        return KeptCheck(problems, kept, has_damage=has_damage)

    has_manifest = files.manifest is not None
    lowest_needed: dict[PlacementKey, Offset] = {}
    try:
        machine = _committed_state(directory, replica)
        # `passing` is None until the group first truncates its log past a needed message.
        if machine.passing is not None:
            kept = kept._replace(arriving=_arriving(machine))
            if not _begins_at_installed_snapshot(replica, machine):
                for gap in needed_gaps(machine, ranges):
                    lowest_needed.setdefault(gap.key, gap.start)
    except UnsupportedVersion:
        raise  # A log that is too new is not damaged.
    except Exception as error:
        # Without a manifest or a state, nothing shows that the replica ever had kept files, so rule 3
        # cannot be applied. The failed replay is left to the audits, which report it themselves.
        if has_manifest:
            if isinstance(error, (Busy, FileNotFoundError)):
                raise  # A running node has deleted a file. The caller scans again.
            problems.append(f"{_UNCHECKED}: {error}")

    checked = KeptCheck(problems, kept, has_damage=has_damage)
    if not lowest_needed:
        return checked
    tasks = offset_tasks(log_parts(directory, replica, replica.last_index))
    return Divided(tasks, partial(_add_missing, checked, lowest_needed, has_manifest=has_manifest))


def _begins_at_installed_snapshot(replica: Replica, machine: QueueMachine) -> bool:
    """Whether the replica's log begins after the group's truncation point.

    Compaction never goes that far, so the replica has received a snapshot from its leader. It has not
    begun to fetch what is older either, because that first moves the log's base back. Its gaps are
    expected, and reporting them would be a false alarm.
    """
    # `released` is the stored name of the last truncated entry's index and chain hash.
    truncation_point, _chain_hash = machine.released
    return replica.base.index > truncation_point


def _committed_state(directory: Location, replica: Replica) -> QueueMachine:
    """The state at the commit mark, or that of the newest usable snapshot if that is later."""
    start = _newest_start(directory, replica)
    replay = directories.begin(directory, replica, QueueMachine(), start)
    for entry in directories.entries(directory, replica, start):
        if entry.index > replica.commit_index:
            break
        replay.apply(entry)
    return replay.machine


def _newest_start(directory: Location, replica: Replica) -> Start:
    """The snapshot that leaves the fewest entries to replay. Raises: Corrupted, OSError, Busy."""
    # Testing a snapshot reads the log, so older ones are tested only if the newer ones are unusable.
    for snapshot in reversed(replica.snapshots):
        starts = directories.starts(directory, replace(replica, snapshots=(snapshot,)))
        if starts:
            return starts[-1]
    # A running node may have replaced its snapshots during the scan, which is no damage. Opening one
    # that is gone raises FileNotFoundError or Busy, so that the caller scans again.
    for snapshot in replica.snapshots:
        open_file(directory, snapshot_name(snapshot.index)).close()
    raise Corrupted("it has no valid snapshot")


def _arriving(machine: QueueMachine) -> frozenset[PlacementKey]:
    """The partitions that are moving, except those that are leaving (FENCED) or are no longer here (GONE)."""
    return frozenset(
        PlacementKey(transit.queue, transit.number, transit.arrival)
        for transit in machine.transits.values()
        if transit.phase not in (FENCED, GONE)
    )


def needed_gaps(machine: QueueMachine, ranges: Iterable[KeptRange]) -> Iterator[NeededGap]:
    """The gaps that `ranges` leave below `passed` and that have a needed message, ascending for each key."""
    stored = offsets_by_key(ranges)
    # Each of these records says how far the truncations have passed one partition.
    for retention in machine.kept():
        key = PlacementKey(retention.queue, retention.partition, retention.arrival)
        for start, stop in stored.get(key, RangeSet()).missing(0, retention.passed):
            offset = machine.first_needed(key.queue, key.partition, Offset(start), Offset(stop))
            if offset is not None:
                yield NeededGap(key, start=offset, stop=stop)


def _add_missing(
    checked: KeptCheck, lowest_needed: Mapping[PlacementKey, Offset], log: Iterable[LogOffsets], *, has_manifest: bool
) -> KeptCheck:
    """Report each key's first needed offset that no kept file has, unless the log has it (rule 4).

    The log has every needed batch of a key from its first one on. So if it begins at or below the
    lowest gap, it covers the higher gaps too.
    """
    missing = dict(lowest_needed)
    for part in log:
        for key, span in part.spans.items():
            if key in missing and span.start <= missing[key]:
                del missing[key]
        if not missing:
            break
        if part.damage:
            # The damaged entries may have the messages, so none can be called missing. The check of
            # the log reports the damage itself.
            if not has_manifest:
                return checked
            return checked._replace(problems=[*checked.problems, f"{_UNCHECKED}: {part.damage}"])
    losses = [
        f"offset {offset} of queue {key.queue}, partition {key.partition} is still needed, but is "
        "missing from the kept files"
        for key, offset in sorted(missing.items())
    ]
    return checked._replace(problems=checked.problems + losses)
