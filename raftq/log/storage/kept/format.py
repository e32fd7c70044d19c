"""Encodes kept files, which hold batches whose log entries were deleted, and the manifest that lists them.

A file consists of *pieces*. A piece holds ascending batches of one partition, after a table that
describes each batch. The file ends with one row for each piece, and a restart reads only those rows.

    file      pieces | a row for each | "rqkf" | version u32 | rows u32 | checksum u64 (from the rows on)
    piece     table | the batches, unchanged
    table     six columns: base_offset u64 | count u32 | index u64 | log_time i64 | length u32 | checksum u64
    row       start u64 | stop u64 | queue u32 | partition u32 | arrival u32 | batches u32 | messages u64
              | size u32 | newest i64 | position u64 | the table's checksum u64
    manifest  a small file (`small_file.py`): complete_through u64 | files x { number u64 | checksum u64 }

Integers are little-endian, and checksums are xxh3-64.

Rules:

1. Each layer holds the checksums of the next: manifest, rows, table, batch. So a file that was swapped
   for another is detected, and one corrupted batch does not cost its neighbours.
2. No byte depends on the replica, because a forced recovery copies these files to other replicas.
"""

import re
from array import array
from collections.abc import Sequence
from itertools import accumulate
from operator import add
from struct import Struct
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.ids import Index, Micros, Offset, PartitionNumber, QueueId
from raftq.errors import Corrupted
from raftq.log.storage.reading import StoredBatch
from raftq.log.storage.segment import ReadableFile

MANIFEST: Final = "kept"
TABLE_ROW_BYTES: Final = 40
"""The bytes that one batch takes in its piece's table, over all six columns."""

_NAME: Final = re.compile(r"([0-9]{12})\.kept")
_COLUMN_TYPES: Final = "QIQqIQ"
_ROW: Final = Struct("<QQIIIIQIqQQ")
_TRAILER: Final = Struct("<4sII")
_MAGIC: Final = b"rqkf"
_VERSION: Final = 1
_U64: Final = Struct("<Q")
_LISTED_FILE: Final = Struct("<QQ")


class PlacementKey(NamedTuple):
    """Identifies a partition and one of its placements in a group.

    The placement number `arrival` rises each time that the partition moves into the group, so that batches
    left from an earlier time here, or from an aborted move, are not mistaken for the current ones.
    """

    queue: QueueId
    partition: PartitionNumber
    arrival: int


def file_name(number: int) -> str:
    return f"{number:012}.kept"


def number_of(name: str) -> int | None:
    """The number in a kept file's name, or None for any other name."""
    match = _NAME.fullmatch(name)
    return None if match is None else int(match.group(1))


class KeptPiece(NamedTuple):
    """The row of a piece: ascending batches of one partition, in offsets [start, stop), perhaps with gaps."""

    start: Offset
    stop: Offset
    queue: QueueId
    partition: PartitionNumber
    arrival: int
    batches: int
    messages: int
    size: int
    """The bytes of the batches, without the table."""
    newest: Micros
    """The latest publish time among the batches."""
    position: int
    """Where the table begins in the file."""
    checksum: int
    """The checksum of the table."""
    file: int
    """The number of the file. It comes from the file's name, and is not stored in the row."""

    @property
    def key(self) -> PlacementKey:
        return PlacementKey(self.queue, self.partition, self.arrival)


class PieceTable(NamedTuple):
    """Describes a piece's batches. Each column has one value for each batch."""

    bases: Sequence[int] = ()
    """The first offsets."""
    counts: Sequence[int] = ()
    indexes: Sequence[int] = ()
    """The log entries from which the batches were copied."""
    times: Sequence[int] = ()
    lengths: Sequence[int] = ()
    checksums: Sequence[int] = ()
    stops: Sequence[int] = ()
    """The offset after each batch. This column and the next are computed, not stored."""
    positions: Sequence[int] = ()
    """Where each batch begins in the file."""


class KeptFile(NamedTuple):
    """What memory holds of one file."""

    number: int
    checksum: int
    size: int
    pieces: Sequence[KeptPiece]


class KeptManifest(NamedTuple):
    """The files that a replica should have."""

    complete_through: Index
    """Every needed batch of the entries up to this one is in a listed file. It is 0 after a loss."""
    checksums: dict[int, int]
    """The checksum of each file, by its number."""


class PieceBuilder:
    """Encodes a piece as its batches arrive. Encoding them all at its end would stall the event loop."""

    def __init__(self, key: PlacementKey) -> None:
        self._key = key
        self._columns = [array(kind) for kind in _COLUMN_TYPES]
        self._bodies = bytearray()
        self._newest = Micros(0)
        self._messages = 0
        self.batches = 0
        self.size = 0
        """The bytes of the batches, without the table."""
        self.stop = Offset(0)
        """The offset after the last batch."""

    def add(self, batch: StoredBatch) -> None:
        base, count, log_time, data = batch.base_offset, batch.count, batch.log_time, batch.data
        bases, counts, indexes, times, lengths, checksums = self._columns
        bases.append(base)
        counts.append(count)
        indexes.append(batch.index)
        times.append(log_time)
        lengths.append(len(data))
        checksums.append(xxh3_64_intdigest(data))
        self._bodies += data
        if log_time > self._newest or not self.batches:
            self._newest = log_time
        self._messages += count
        self.batches += 1
        self.size += len(data)
        self.stop = Offset(base + count)

    def encode(self, *, file: int, position: int) -> tuple[KeptPiece, bytes]:
        """Return the row and the bytes of the piece, which will be written at `position`."""
        table = b"".join(self._columns)
        bases, *_ = self._columns
        piece = KeptPiece(
            start=Offset(bases[0]),
            stop=self.stop,
            queue=self._key.queue,
            partition=self._key.partition,
            arrival=self._key.arrival,
            batches=self.batches,
            messages=self._messages,
            size=self.size,
            newest=self._newest,
            position=position,
            checksum=xxh3_64_intdigest(table),
            file=file,
        )
        return piece, table + self._bodies


def decode_table(piece: KeptPiece, data: bytes) -> PieceTable | None:
    """Decode a piece's table, or return None if it fails its checksum."""
    if xxh3_64_intdigest(data) != piece.checksum:
        return None
    columns = [array(kind) for kind in _COLUMN_TYPES]
    consumed = 0
    for column in columns:
        column_bytes = column.itemsize * piece.batches
        column.frombytes(data[consumed : consumed + column_bytes])
        consumed += column_bytes
    bases, counts, indexes, times, lengths, checksums = columns
    return PieceTable(
        bases=bases,
        counts=counts,
        indexes=indexes,
        times=times,
        lengths=lengths,
        checksums=checksums,
        stops=array("Q", map(add, bases, counts)),
        positions=array("Q", accumulate(lengths[:-1], initial=piece.position + consumed)),
    )


def _encode_row(piece: KeptPiece) -> bytes:
    return _ROW.pack(
        piece.start,
        piece.stop,
        piece.queue,
        piece.partition,
        piece.arrival,
        piece.batches,
        piece.messages,
        piece.size,
        piece.newest,
        piece.position,
        piece.checksum,
    )


def _decode_row(rows: bytes, row_position: int, file: int) -> KeptPiece:
    start, stop, queue, partition, arrival, batches, messages, size, newest, position, checksum = _ROW.unpack_from(
        rows, row_position
    )
    return KeptPiece(
        start=start,
        stop=stop,
        queue=queue,
        partition=partition,
        arrival=arrival,
        batches=batches,
        messages=messages,
        size=size,
        newest=newest,
        position=position,
        checksum=checksum,
        file=file,
    )


def encode_rows(pieces: Sequence[KeptPiece]) -> tuple[int, bytes]:
    """Return a file's checksum, and all its bytes after the pieces."""
    data = b"".join(map(_encode_row, pieces)) + _TRAILER.pack(_MAGIC, _VERSION, len(pieces))
    checksum = xxh3_64_intdigest(data)
    return checksum, data + _U64.pack(checksum)


def read_rows(file: ReadableFile, number: int) -> KeptFile:
    """Read and verify the end of a file, but none of its pieces. Raises: Corrupted, OSError."""
    size = file.size()
    end_bytes = _TRAILER.size + _U64.size
    # A file that is too short is padded, so that it fails the check below like any other.
    end = file.read(max(size - end_bytes, 0), end_bytes).ljust(end_bytes)
    magic, version, count = _TRAILER.unpack_from(end)
    rows_position = size - end_bytes - count * _ROW.size
    if magic != _MAGIC or version != _VERSION or rows_position < 0:
        raise Corrupted("its end is invalid")
    rows = file.read(rows_position, count * _ROW.size)
    (checksum,) = _U64.unpack_from(end, _TRAILER.size)
    if xxh3_64_intdigest(rows + end[: _TRAILER.size]) != checksum:
        raise Corrupted("its rows fail their checksum")
    pieces = [_decode_row(rows, position, number) for position in range(0, len(rows), _ROW.size)]
    return KeptFile(number=number, checksum=checksum, size=size, pieces=pieces)


def rows_bytes(file: ReadableFile) -> int:
    """The size of a file's rows and trailer, as far as its unverified end tells. Raises: OSError."""
    size = file.size()
    end_bytes = _TRAILER.size + _U64.size
    magic, _, count = _TRAILER.unpack(file.read(max(size - end_bytes, 0), _TRAILER.size).ljust(_TRAILER.size))
    stated = end_bytes + int(count) * _ROW.size
    return stated if magic == _MAGIC and stated <= size else min(end_bytes, size)


def encode_manifest(manifest: KeptManifest) -> bytes:
    listed = [_LISTED_FILE.pack(number, checksum) for number, checksum in sorted(manifest.checksums.items())]
    return b"".join((_U64.pack(manifest.complete_through), *listed))


def decode_manifest(payload: bytes) -> KeptManifest:
    """Decode the list of kept files. Raises: Corrupted."""
    if len(payload) % _LISTED_FILE.size != _U64.size:
        raise Corrupted(f"a manifest cannot have {len(payload)} bytes")
    (complete_through,) = _U64.unpack_from(payload)
    checksums = dict(_LISTED_FILE.iter_unpack(payload[_U64.size :]))
    return KeptManifest(complete_through=complete_through, checksums=checksums)
