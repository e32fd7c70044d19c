"""Reads a replica's kept files, which hold the batches that a release has passed."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from itertools import groupby
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.errors import Corrupted
from raftq.past.location import Location, open_file
from raftq.queue.structures.ranges import RangeSet, union
from raftq.storage.kept.files import DamagedBatches, KeptFiles
from raftq.storage.kept.format import TABLE_ROW_BYTES, Key, Piece, decode_table, file_name
from raftq.storage.offline import OfflineFile
from raftq.storage.reading import StoredBatch


class KeptRange(NamedTuple):
    """The batches of a piece that start in `offsets`. They were intact when the replica was scanned."""

    directory: Location
    piece: Piece
    offsets: Sequence[tuple[int, int]]

    def read(self) -> list[StoredBatch]:
        """Raises: Corrupted; FileNotFoundError or Busy if the node has deleted the file."""
        wanted, (intact, damage) = union(self.offsets), read_piece(self.directory, self.piece)
        found = [each for each in intact if wanted.overlaps(each.base_offset, each.base_offset + 1)]
        if damage and sum(each.count for each in found) < wanted.count():
            raise Corrupted(f"{self.directory}: {damage}")
        return found


def open_kept(directory: Location, names: Sequence[str]) -> KeptFiles:
    """Read the manifest and the files' rows."""

    def open_listed(name: str) -> OfflineFile:
        # A remote directory would take an absent file for one that was just compacted.
        if name not in names:
            raise FileNotFoundError("no such file")
        return open_file(directory, name)

    return KeptFiles(names, open_listed)


def read_piece(directory: Location, piece: Piece) -> tuple[list[StoredBatch], str]:
    """The intact batches, and a message about any others. Unlike in `KeptFiles`, a failed read raises."""
    table_bytes = piece.batches * TABLE_ROW_BYTES
    with closing(open_file(directory, file_name(piece.file))) as file:
        data = file.read(piece.position, table_bytes + piece.size)
    if (table := decode_table(piece, data[:table_bytes])) is None:
        return [], str(DamagedBatches(piece, None))
    intact, damaged = [], []
    for *fields, length, checksum, _, position in zip(*table, strict=True):
        body = memoryview(data)[position - piece.position :][:length]
        if xxh3_64_intdigest(body) == checksum:
            intact.append(StoredBatch._make((*fields, body)))
        else:
            damaged.append(fields[0])
    return intact, str(DamagedBatches(piece, damaged)) if damaged else ""


def offsets_of(batches: Iterable[StoredBatch]) -> RangeSet:
    return union((each.base_offset, each.base_offset + each.count) for each in batches)


def offsets_by_key(ranges: Iterable[KeptRange]) -> dict[Key, RangeSet]:
    found: dict[Key, list[tuple[int, int]]] = {}
    for each in ranges:
        found.setdefault(each.piece.key, []).extend(each.offsets)
    return {key: union(offsets) for key, offsets in found.items()}


def distinct(ranges: Sequence[KeptRange]) -> Iterator[KeptRange]:
    """Each batch once, from the first range that has it, ordered by key and offset."""
    taken = {each.piece.key: RangeSet() for each in ranges}
    parts = []
    for number, (_, piece, offsets) in enumerate(ranges):
        for each in offsets:
            parts += [(piece.key, part, number) for part in taken[piece.key].missing(*each)]
            taken[piece.key].include(*each)
    for number, run in groupby(sorted(parts), key=lambda part: part[2]):
        yield ranges[number]._replace(offsets=[part for _, part, _ in run])
