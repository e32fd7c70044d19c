"""Reads what is intact in a damaged kept file, and writes new ones, for a forced recovery.

Both block, so only a stopped replica uses them. A flipped bit in a file's rows or in a piece's table is
corrected, because it would cost all the batches that they describe.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from operator import le
from typing import Final

from xxhash import xxh3_64_intdigest

from raftq.base import batch
from raftq.base.env import Disk
from raftq.base.ids import Index, Micros, Offset
from raftq.base.limits import MIB
from raftq.errors import Corrupted, RaftqError
from raftq.log.storage.bit_flips import correct_bit
from raftq.log.storage.entry_search import read_around_errors
from raftq.log.storage.file_access import OfflineFile
from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.kept import kept_format as formats
from raftq.log.storage.kept.kept_format import KeptFile, KeptPiece, PieceBuilder, PieceTable, PlacementKey
from raftq.log.storage.kept.writer import PIECE_BATCHES, PIECE_BYTES
from raftq.log.storage.small_file import TEMPORARY

_FILE_BYTES: Final = 16 * MIB
_PAYLOAD_BYTES: Final = slice(12, 16)
"""That field of a batch's header."""


class _FileInMemory:
    """A file's bytes, which can be corrected without changing the file."""

    def __init__(self, file: OfflineFile) -> None:
        self.path = file.path
        self.data = bytearray(read_around_errors(file, 0, file.size()))

    def read(self, position: int, length: int) -> bytes:
        return bytes(self.data[position : position + length])

    def size(self) -> int:
        return len(self.data)


def intact_batches(stored: OfflineFile, number: int) -> Iterator[tuple[PlacementKey, StoredBatch]]:
    """Yield the batches of a kept file that verify, together with their offsets. Raises: OSError."""
    file = _FileInMemory(stored)
    for piece in _pieces(file, number):
        table = _table(file, piece)
        if table is None:
            yield from ((piece.key, found) for found in _without_table(file, piece))
            continue
        for row, position in enumerate(table.positions):
            data = file.read(position, table.lengths[row])
            if xxh3_64_intdigest(data) == table.checksums[row]:
                base, index = Offset(table.bases[row]), Index(table.indexes[row])
                log_time = Micros(table.times[row])
                yield piece.key, StoredBatch(base, table.counts[row], index, log_time, data)


def _pieces(file: _FileInMemory, number: int) -> list[KeptPiece]:
    pieces: list[KeptPiece] = []

    def read_rows() -> bool:
        with suppress(Corrupted):
            pieces.extend(formats.read_rows(file, number).pieces)
        return bool(pieces)

    if not read_rows():
        size = formats.rows_bytes(file)
        from_the_end = range(file.size() - size, file.size())[::-1]
        correct_bit(file.data, from_the_end, read_rows, cost_bytes=size)
    return pieces or list(_without_rows(file, number))


def _without_rows(file: _FileInMemory, number: int) -> Iterator[KeptPiece]:
    """Find the pieces of a file that has lost its end, from its start until one is damaged.

    Only a row names the placement, so these count as the first. A partition that has moved ignores them.
    """
    position = 0
    while (piece := _piece_at(file, position, number)) is not None:
        yield piece
        position += piece.batches * formats.TABLE_ROW_BYTES + piece.size


def _piece_at(file: _FileInMemory, position: int, number: int) -> KeptPiece | None:
    """Rebuild a piece's row. Its table ends where a batch begins that matches the table's first line."""
    for batches in range(1, PIECE_BATCHES + 1):
        table_bytes = batches * formats.TABLE_ROW_BYTES
        if not file.data.startswith(batch.MAGIC, position + table_bytes):
            continue
        data = file.read(position, table_bytes)
        piece = KeptPiece._make([0] * len(KeptPiece._fields))._replace(
            batches=batches, position=position, checksum=xxh3_64_intdigest(data), file=number
        )
        with suppress(RaftqError, OverflowError):
            table = formats.decode_table(piece, data) or PieceTable()
            first = file.read(position + table_bytes, table.lengths[0])
            header = batch.verify_checksum(first)
            is_ascending = all(map(le, table.stops, table.bases[1:]))
            if is_ascending and xxh3_64_intdigest(first) == table.checksums[0]:
                return piece._replace(queue=header.queue, partition=header.partition, size=sum(table.lengths))
    return None


def _table(file: _FileInMemory, piece: KeptPiece) -> PieceTable | None:
    data = bytearray(file.read(piece.position, piece.batches * formats.TABLE_ROW_BYTES))

    def is_valid() -> bool:
        return xxh3_64_intdigest(data) == piece.checksum

    if not is_valid():
        correct_bit(data, range(len(data)), is_valid, cost_bytes=len(data))
    return formats.decode_table(piece, bytes(data))


def _without_table(file: _FileInMemory, piece: KeptPiece) -> list[StoredBatch]:
    """Find the batches of a piece that has every offset of its range, by counting from both its ends.

    Their entries are unknown, and they get the publish time of the newest.
    """
    if piece.messages != piece.stop - piece.start:
        return []
    data = file.read(piece.position + piece.batches * formats.TABLE_ROW_BYTES, piece.size)
    # The end and the message count of each batch that verifies.
    by_start: dict[int, tuple[int, int]] = {}
    start = data.find(batch.MAGIC)
    while start >= 0:
        stop = start + 1
        with suppress(RaftqError):
            payload_bytes = int.from_bytes(data[start : start + batch.HEADER_BYTES][_PAYLOAD_BYTES], "little")
            size = batch.HEADER_BYTES + payload_bytes
            header = batch.verify_checksum(data[start : start + size])
            if (header.queue, header.partition) == (piece.queue, piece.partition):
                stop = start + size
                by_start[start] = (stop, header.count)
        start = data.find(batch.MAGIC, stop)
    bases: dict[int, int] = {}
    position, offset = 0, int(piece.start)
    while position in by_start:
        bases[position] = offset
        position, count = by_start[position]
        offset += count
    position, offset = len(data), piece.stop
    for start, (stop, count) in reversed(by_start.items()):
        if stop == position:
            position, offset = start, offset - count
            bases[start] = offset
    return [
        StoredBatch(Offset(bases[start]), count, Index(0), piece.newest, data[start:stop])
        for start, (stop, count) in by_start.items()
        if start in bases
    ]


def write_files(
    disk: Disk, directory: str, first_number: int, batches: Iterable[tuple[PlacementKey, StoredBatch]]
) -> list[KeptFile]:
    """Store batches in new kept files. Their names are durable after a directory sync. Raises: OSError."""
    files: list[KeptFile] = []
    builders: dict[PlacementKey, list[PieceBuilder]] = {}
    size = 0
    for key, stored in batches:
        pieces = builders.setdefault(key, [])
        if not pieces or not _continues(pieces[-1], stored):
            pieces.append(PieceBuilder(key))
        pieces[-1].add(stored)
        size += len(stored.data) + formats.TABLE_ROW_BYTES
        if size >= _FILE_BYTES:
            files.append(_write_file(disk, directory, first_number + len(files), builders.values()))
            builders, size = {}, 0
    if builders:
        files.append(_write_file(disk, directory, first_number + len(files), builders.values()))
    return files


def _continues(piece: PieceBuilder, stored: StoredBatch) -> bool:
    has_room = piece.batches < PIECE_BATCHES and piece.size + len(stored.data) <= PIECE_BYTES
    return has_room and stored.base_offset >= piece.stop


def _write_file(disk: Disk, directory: str, number: int, builders: Iterable[list[PieceBuilder]]) -> KeptFile:
    name = formats.file_name(number)
    temporary = f"{directory}/{name}{TEMPORARY}"
    if name + TEMPORARY in disk.names(directory):
        disk.remove(temporary)
    pieces = []
    position = 0
    with closing(disk.open(temporary, create=True)) as file:
        for of_partition in builders:
            for builder in of_partition:
                piece, data = builder.encode(file=number, position=position)
                file.write(position, (data,))
                pieces.append(piece)
                position += len(data)
        checksum, rows = formats.encode_rows(pieces)
        file.write(position, (rows,))
        file.sync_now()
    disk.rename(temporary, f"{directory}/{name}")
    return KeptFile(number=number, checksum=checksum, size=position + len(rows), pieces=pieces)
