"""The formats of a kept file and of the manifest. Integers are little-endian, checksums xxh3-64.

    file      pieces | a row for each | "rqkf" | version u32 | rows u32 | checksum u64 (from the rows on)
    piece     table | the batches, unchanged
    table     six columns: base_offset u64 | count u32 | index u64 | log_time i64 | length u32 | checksum u64
    row       start u64 | stop u64 | queue u32 | partition u32 | arrival u32 | batches u32 | messages u64
              | size u32 | newest i64 | position u64 | the table's checksum u64
    manifest  a small file (`small_file.py`): complete_through u64 | files x { number u64 | checksum u64 }

Neither depends on the replica, so a forced recovery can copy them.
"""

import re
from array import array
from collections.abc import Sequence
from itertools import accumulate
from operator import add
from struct import Struct
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.errors import Corrupted
from raftq.ids import Index, Micros, Offset, Partition, QueueId
from raftq.storage.reading import StoredBatch
from raftq.storage.segment import ReadableFile

MANIFEST: Final = "kept"
TABLE_ROW_BYTES: Final = 40

_NAME: Final = re.compile(r"([0-9]{12})\.kept")
_COLUMNS: Final = "QIQqIQ"
_ROW: Final = Struct("<QQIIIIQIqQQ")
_END: Final = Struct("<4sII")
_MAGIC: Final = (b"rqkf", 1)
_NUMBER: Final = Struct("<Q")
_LISTED: Final = Struct("<QQ")


class Key(NamedTuple):
    """One arrival of a partition in a group.

    The arrival number rises each time that the partition moves into the group, so that batches
    left from an earlier stay, or from an aborted move, are not mistaken for the current ones.
    """

    queue: QueueId
    partition: Partition
    arrival: int


def file_name(number: int) -> str:
    return f"{number:012}.kept"


def number_of(name: str) -> int | None:
    """None if `name` is not that of a kept file."""
    return int(found[1]) if (found := _NAME.fullmatch(name)) else None


class Piece(NamedTuple):
    """Ascending batches of one arrival of a partition, in offsets [start, stop). There may be gaps."""

    start: Offset
    stop: Offset
    queue: QueueId
    partition: Partition
    arrival: int
    batches: int
    messages: int
    size: int
    """The bytes of the batches."""
    newest: Micros
    position: int
    checksum: int
    file: int

    @property
    def key(self) -> Key:
        return Key(self.queue, self.partition, self.arrival)


class Table(NamedTuple):
    """A column for each property of a piece's batches."""

    bases: Sequence[int] = ()
    counts: Sequence[int] = ()
    indexes: Sequence[int] = ()
    times: Sequence[int] = ()
    lengths: Sequence[int] = ()
    checksums: Sequence[int] = ()
    stops: Sequence[int] = ()
    positions: Sequence[int] = ()


class KeptFile(NamedTuple):
    """A file and its rows."""

    number: int
    checksum: int
    size: int
    pieces: Sequence[Piece]


class Manifest(NamedTuple):
    """The files that a replica should have."""

    complete_through: Index
    """Every needed batch of the entries up to this one is in a listed file."""
    checksums: dict[int, int]
    """By file number."""


def encode_piece(
    key: Key, batches: Sequence[StoredBatch], *, file: int, position: int
) -> tuple[Piece, bytes]:
    bases, counts, indexes, times, bodies = zip(*batches, strict=True)
    columns = (bases, counts, indexes, times, map(len, bodies), map(xxh3_64_intdigest, bodies))
    table = b"".join([array(*each) for each in zip(_COLUMNS, columns, strict=True)])
    data = b"".join((table, *bodies))
    totals = len(batches), sum(counts), len(data) - len(table), max(times)
    where = position, xxh3_64_intdigest(table), file
    return Piece._make((bases[0], bases[-1] + counts[-1], *key, *totals, *where)), data


def decode_table(piece: Piece, data: bytes) -> Table | None:
    """None if it fails its checksum."""
    if xxh3_64_intdigest(data) != piece.checksum:
        return None
    columns, at = [array(kind) for kind in _COLUMNS], 0
    for column in columns:
        column.frombytes(data[at : (at := at + column.itemsize * piece.batches)])
    stops = array("Q", map(add, columns[0], columns[1]))
    positions = array("Q", accumulate(columns[4][:-1], initial=piece.position + at))
    return Table._make((*columns, stops, positions))


def encode_rows(pieces: Sequence[Piece]) -> tuple[int, bytes]:
    """A file's checksum, and its bytes after the pieces."""
    data = b"".join([_ROW.pack(*piece[:-1]) for piece in pieces]) + _END.pack(*_MAGIC, len(pieces))
    checksum = xxh3_64_intdigest(data)
    return checksum, data + _NUMBER.pack(checksum)


def read_rows(file: ReadableFile, number: int) -> KeptFile:
    """Raises: Corrupted, OSError."""
    size, end_bytes = file.size(), _END.size + _NUMBER.size
    end = file.read(max(size - end_bytes, 0), end_bytes).ljust(end_bytes)
    magic, version, count = _END.unpack_from(end)
    start = size - end_bytes - count * _ROW.size
    if (magic, version) != _MAGIC or start < 0:
        raise Corrupted("its end is invalid")
    rows = file.read(start, count * _ROW.size)
    (checksum,) = _NUMBER.unpack_from(end, _END.size)
    if xxh3_64_intdigest(rows + end[: _END.size]) != checksum:
        raise Corrupted("its rows fail their checksum")
    pieces = [Piece._make((*row, number)) for row in _ROW.iter_unpack(rows)]
    return KeptFile(number, checksum, size, pieces)


def encode_manifest(manifest: Manifest) -> bytes:
    rows = [_LISTED.pack(*each) for each in sorted(manifest.checksums.items())]
    return b"".join((_NUMBER.pack(manifest.complete_through), *rows))


def decode_manifest(payload: bytes) -> Manifest:
    """Raises: Corrupted."""
    if len(payload) % _LISTED.size != _NUMBER.size:
        raise Corrupted(f"a manifest cannot have {len(payload)} bytes")
    listed = dict(_LISTED.iter_unpack(payload[_NUMBER.size :]))
    return Manifest(_NUMBER.unpack_from(payload)[0], listed)
