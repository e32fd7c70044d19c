"""Reads what is intact in a damaged kept file, and writes new ones, for a forced recovery.

Both block, so only a stopped replica uses them. A flipped bit in a file's rows or in a piece's table is
corrected, because it would cost all the batches that they describe.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from typing import Final

from xxhash import xxh3_64_intdigest

from raftq.env import Disk
from raftq.errors import Corrupted
from raftq.limits import MIB
from raftq.storage.bit_flips import correct_bit
from raftq.storage.entry_search import read_around_errors
from raftq.storage.kept import format as formats
from raftq.storage.kept.format import KeptFile, KeptPiece, PieceBuilder, PieceTable, PlacementKey
from raftq.storage.kept.writer import PIECE_BATCHES, PIECE_BYTES
from raftq.storage.offline import OfflineFile
from raftq.storage.reading import StoredBatch
from raftq.storage.small_file import TEMPORARY

_FILE_BYTES: Final = 16 * MIB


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
        for row, position in enumerate(table.positions):
            data = file.read(position, table.lengths[row])
            if xxh3_64_intdigest(data) == table.checksums[row]:
                fields = table.bases[row], table.counts[row], table.indexes[row], table.times[row]
                yield piece.key, StoredBatch._make((*fields, data))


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
    return pieces


def _table(file: _FileInMemory, piece: KeptPiece) -> PieceTable:
    data = bytearray(file.read(piece.position, piece.batches * formats.TABLE_ROW_BYTES))

    def is_valid() -> bool:
        return xxh3_64_intdigest(data) == piece.checksum

    if not is_valid():
        correct_bit(data, range(len(data)), is_valid, cost_bytes=len(data))
    return formats.decode_table(piece, bytes(data)) or PieceTable()


def write_files(
    disk: Disk,
    directory: str,
    first_number: int,
    batches: Iterable[tuple[PlacementKey, StoredBatch]],
) -> list[KeptFile]:
    """Store batches in new kept files. Their names are durable after a directory sync. Raises: OSError."""
    files: list[KeptFile] = []
    builders: dict[PlacementKey, list[PieceBuilder]] = {}
    size = 0
    for key, batch in batches:
        pieces = builders.setdefault(key, [])
        if not pieces or not _continues(pieces[-1], batch):
            pieces.append(PieceBuilder(key))
        pieces[-1].add(batch)
        size += len(batch.data) + formats.TABLE_ROW_BYTES
        if size >= _FILE_BYTES:
            files.append(_write_file(disk, directory, first_number + len(files), builders.values()))
            builders, size = {}, 0
    if builders:
        files.append(_write_file(disk, directory, first_number + len(files), builders.values()))
    return files


def _continues(piece: PieceBuilder, batch: StoredBatch) -> bool:
    has_room = piece.batches < PIECE_BATCHES and piece.size + len(batch.data) <= PIECE_BYTES
    return has_room and batch.base_offset >= piece.stop


def _write_file(
    disk: Disk, directory: str, number: int, builders: Iterable[list[PieceBuilder]]
) -> KeptFile:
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
