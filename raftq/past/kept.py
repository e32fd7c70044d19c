"""Reads a replica's kept files for audits and offline tools.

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
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.batch import Batch, Buffer
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import Corrupted, ProtocolError
from raftq.log.storage.kept.files import DamagedBatches, KeptFiles
from raftq.log.storage.kept.format import TABLE_ROW_BYTES, KeptPiece, PlacementKey, decode_table, file_name
from raftq.log.storage.offline import OfflineFile
from raftq.log.storage.reading import StoredBatch
from raftq.past.location import Location, open_file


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
