"""Finds and verifies batches in one replica's kept files, which hold batches whose entries were deleted.

A file consists of *pieces*: ascending batches of one partition, with a table that describes each.
Memory holds one row for each piece, and only a few tables, so it does not grow with each batch.
This module writes nothing, so offline tools use it too.

Rules:

1. Pieces may overlap, because a repair or a crash can store a batch twice. Reads merge them, or a
   reader would get a message twice or out of order. A whole batch goes before the one-message
   batches into which it was split, because it has all that they have.
2. A read verifies every batch that it returns, and raises `DamagedBatches` on corruption. Once the
   caller has passed that to `exclude`, reads leave those batches out, and use another copy if any.
3. A gap is no error here, because consumed messages leave gaps too. `lookup.py` tells them from losses.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import accumulate, compress, starmap
from operator import attrgetter, ne
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId
from raftq.errors import Corrupted
from raftq.log.storage import small_file
from raftq.log.storage.batch_index import CoveredRanges
from raftq.log.storage.kept import format as formats
from raftq.log.storage.kept.format import (
    MANIFEST,
    KeptFile,
    KeptManifest,
    KeptPiece,
    PieceTable,
    PlacementKey,
    file_name,
)
from raftq.log.storage.offline import OpenFile
from raftq.log.storage.reading import StoredBatch, is_read_error

_CACHED_TABLES: Final = 8
_UNKNOWN_CHECKSUM: Final = 0
_START: Final = attrgetter("start")


class DamagedBatches(Exception):
    """A piece's batches with the first offsets `bases` are corrupted. None means that its table is."""

    def __init__(self, piece: KeptPiece, bases: Sequence[int] | None) -> None:
        self.piece = piece
        self.bases = bases
        first = bases[0] if bases else piece.start
        last = bases[-1] if bases else piece.stop - 1
        super().__init__(
            f"{file_name(piece.file)} is corrupted at offsets {first} to {last} of queue "
            f"{piece.queue}, partition {piece.partition}"
        )


class PieceSlice(NamedTuple):
    """The batches in rows [low, high) of a piece's table. A slice is never empty."""

    piece: KeptPiece
    table: PieceTable
    low: int
    high: int

    @property
    def size(self) -> int:
        """The bytes of the batches."""
        return sum(self.table.lengths[self.low : self.high])

    def first_bytes(self, size: int) -> "PieceSlice":
        """The leading batches that fit in `size` bytes, but at least one."""
        table = self.table
        limit = table.positions[self.low] + size
        high = bisect_right(table.positions, limit, self.low + 1, self.high)
        # All these batches begin within the limit, but the last one may end beyond it.
        if table.positions[high - 1] + table.lengths[high - 1] > limit:
            high -= 1
        return PieceSlice(self.piece, table, self.low, max(high, self.low + 1))


class GapSearchResult(NamedTuple):
    """The result of one step of a search for offsets without a batch."""

    ranges: list[tuple[int, int]]
    """Ascending ranges [start, stop)."""
    resume_at: int
    """The offset from which the next step searches."""


class _NextBatch(NamedTuple):
    """The first batch that one piece can contribute to a read."""

    base: int
    count: int  # type: ignore[assignment]  # Shadows tuple.count.
    piece: KeptPiece
    table: PieceTable
    row: int


def _read_order(candidate: _NextBatch) -> tuple[int, int, KeptPiece]:
    """The lowest batch goes first, and of those the longest (rule 1). The piece makes the choice repeatable."""
    return candidate.base, -candidate.count, candidate.piece


class _PartitionPieces:
    """The pieces of one `PlacementKey`, from all files, ordered by their first offsets."""

    __slots__ = ("newest", "pieces", "size", "stops")

    def __init__(self, pieces: Iterable[KeptPiece]) -> None:
        self.pieces = sorted(pieces, key=_START)
        # These two hold running maxima, which ascend and can be bisected even if pieces overlap.
        self.stops = list(accumulate([piece.stop for piece in self.pieces], max))
        self.newest = list(accumulate([piece.newest for piece in self.pieces], max))
        self.size = sum([piece.size for piece in self.pieces])

    def overlapping(self, start: int, stop: int) -> Iterator[KeptPiece]:
        low = bisect_right(self.stops, start)
        high = bisect_left(self.pieces, stop, key=_START)
        for number in range(low, high):
            if self.pieces[number].stop > start:
                yield self.pieces[number]


_NO_PIECES: Final = _PartitionPieces(())


class KeptFiles:
    """The kept files of a directory with these `names`.

    It uses the files that the manifest lists. If the manifest is lost, it uses all that it finds.
    """

    def __init__(self, names: Sequence[str], open_file: OpenFile) -> None:
        self._open_file = open_file
        self.files: dict[int, KeptFile] = {}
        self.missing: dict[int, int] = {}
        """The listed files that cannot be read: the checksum of each, by its number."""
        self.excluded: dict[KeptPiece, Sequence[int] | None] = {}
        """The first offsets of each piece's corrupted batches. None excludes the whole piece."""
        self.unreadable_files: set[int] = set()
        self.unreadable_pieces: dict[KeptPiece, None] = {}
        """These two have what a read error, and not corruption, has made missing or excluded."""
        self.read_error = ""
        self.problems: list[str] = []
        """The damage that was found while opening."""
        self.manifest: KeptManifest | None = None
        """The manifest as it was when opening. Later changes do not update it."""
        self._arrivals: dict[tuple[QueueId, PartitionNumber], dict[int, _PartitionPieces]] = {}
        self._tables: dict[KeptPiece, PieceTable] = {}
        """A cache, in which the least recently used table comes first."""
        numbers = [number for number in map(formats.number_of, names) if number is not None]
        if numbers or MANIFEST in names:
            try:
                self.manifest = self.read_manifest()
                self.missing = dict(self.manifest.checksums)
            except (Corrupted, OSError) as error:
                self.problems.append(f"the manifest of the kept files is lost: {error}")
                self.missing = dict.fromkeys(numbers, _UNKNOWN_CHECKSUM)
            # Every file counts as missing until it has been opened.
            self.problems += self.open_missing()

    def read_manifest(self) -> KeptManifest:
        """Read the list of files from disk. Raises: Corrupted, OSError."""
        with closing(self._open_file(MANIFEST)) as file:
            return formats.decode_manifest(small_file.decode(file.read(0, file.size()), file.path))

    def read_rows(self, number: int, checksum: int) -> KeptFile:
        """Read a file's rows, and compare its checksum with the manifest's. Raises: Corrupted."""
        self.unreadable_files.discard(number)
        try:
            with closing(self._open_file(file_name(number))) as file:
                kept_file = formats.read_rows(file, number)
        except (Corrupted, OSError) as error:
            if is_read_error(error):
                self.unreadable_files.add(number)
                self.read_error = f"{file_name(number)} cannot be read: {error}"
            raise Corrupted(f"{file_name(number)} is lost: {error}") from error
        if checksum not in {_UNKNOWN_CHECKSUM, kept_file.checksum}:
            raise Corrupted(f"{file_name(number)} is not the file that the manifest lists")
        return kept_file

    def open_missing(self) -> list[str]:
        """Try to open the missing files, and return a message for each that is still missing."""
        opened = []
        problems = []
        for number, checksum in list(self.missing.items()):
            try:
                opened.append(self.read_rows(number, checksum))
                del self.missing[number]
            except Corrupted as error:
                problems.append(str(error))
        self.replace((), opened)
        return problems

    def replace(self, old: Collection[int], new: Iterable[KeptFile]) -> None:
        """Stop reading the files with the `old` numbers, and start reading the `new` files."""
        added_by_key: dict[PlacementKey, list[KeptPiece]] = {}
        for number in old:
            for piece in self.files.pop(number).pieces:
                added_by_key[piece.key] = []
                self.include(piece)
        for file in new:
            self.files[file.number] = file
            for piece in file.pieces:
                added_by_key.setdefault(piece.key, []).append(piece)
        for key, added in added_by_key.items():
            arrivals = self._arrivals.pop((key.queue, key.partition), {})
            before = arrivals.pop(key.arrival, _NO_PIECES)
            remaining = [piece for piece in before.pieces if piece.file not in old]
            if remaining or added:
                arrivals[key.arrival] = _PartitionPieces(remaining + added)
            if arrivals:
                self._arrivals[key.queue, key.partition] = arrivals

    # --- Corruption -----------------------------------------------------------------------------

    def exclude(self, damage: DamagedBatches) -> None:
        """Make reads leave out the damaged batches."""
        piece = damage.piece
        if damage.bases is None:
            self.excluded[piece] = None
        elif (earlier := self.excluded.get(piece)) is not None:
            self.excluded[piece] = [*earlier, *damage.bases]
        else:
            self.excluded[piece] = list(damage.bases)
        self._tables.pop(piece, None)

    def include(self, piece: KeptPiece) -> None:
        """Forget what was excluded from a piece, and its cached table."""
        self.excluded.pop(piece, None)
        self.unreadable_pieces.pop(piece, None)
        self._tables.pop(piece, None)

    def count_unreadable(self) -> int:
        """The number of missing files and excluded pieces that may be intact."""
        files = self.unreadable_files.intersection(self.missing)
        return len(files) + sum(piece in self.excluded for piece in self.unreadable_pieces)

    def verify(self, piece: KeptPiece) -> DamagedBatches | None:
        """Read a piece from disk again, and return any damage that is not excluded yet."""
        self._tables.pop(piece, None)
        try:
            table = self.table(piece)
            if table.bases:
                self._verified_bodies(PieceSlice(piece, table, 0, len(table.bases)))
        except DamagedBatches as damage:
            return damage
        return None

    # --- Reading. Every method that needs a table may raise DamagedBatches. -----------------------

    def _read_bytes(self, piece: KeptPiece, position: int, length: int) -> bytes:
        """An I/O error returns no bytes, which fail their checksum and so start a repair."""
        try:
            with closing(self._open_file(file_name(piece.file))) as file:
                return file.read(position, length)
        except OSError as error:
            if is_read_error(error):
                self.unreadable_pieces[piece] = None
                self.read_error = f"{file_name(piece.file)} cannot be read: {error}"
            return b""

    def table(self, piece: KeptPiece) -> PieceTable:
        """A piece's table, without the excluded batches."""
        table = self._tables.pop(piece, None)
        if table is None:
            table = self._load_table(piece)
        self._tables[piece] = table
        if len(self._tables) > _CACHED_TABLES:
            del self._tables[next(iter(self._tables))]
        return table

    def _load_table(self, piece: KeptPiece) -> PieceTable:
        excluded = self.excluded.get(piece, ())
        if excluded is None:
            return PieceTable()
        data = self._read_bytes(piece, piece.position, piece.batches * formats.TABLE_ROW_BYTES)
        if (table := formats.decode_table(piece, data)) is None:
            raise DamagedBatches(piece, None)
        if not excluded:
            return table
        damaged_bases = set(excluded)
        is_intact = [base not in damaged_bases for base in table.bases]
        return PieceTable._make(list(compress(column, is_intact)) for column in table)

    def _verified_bodies(self, part: PieceSlice) -> list[memoryview]:
        table = part.table
        rows = slice(part.low, part.high)
        positions = table.positions[rows]
        lengths = table.lengths[rows]
        first = positions[0]
        data = memoryview(self._read_bytes(part.piece, first, positions[-1] + lengths[-1] - first))
        bodies = [
            data[position - first : position - first + length]
            for position, length in zip(positions, lengths, strict=True)
        ]
        # This is on the read path, so `map` compares the checksums without a Python call per batch.
        is_damaged = map(ne, map(xxh3_64_intdigest, bodies), table.checksums[rows])
        damaged_bases = list(compress(table.bases[rows], is_damaged))
        if damaged_bases:
            raise DamagedBatches(part.piece, damaged_bases)
        return bodies

    def read(self, part: PieceSlice) -> list[StoredBatch]:
        """Read and verify the batches of a slice."""
        table = part.table
        rows = slice(part.low, part.high)
        # These columns must be in the order of the fields of StoredBatch.
        fields = zip(
            table.bases[rows],
            table.counts[rows],
            table.indexes[rows],
            table.times[rows],
            self._verified_bodies(part),
            strict=True,
        )
        return list(starmap(StoredBatch, fields))

    def _pieces_of(self, key: PlacementKey) -> _PartitionPieces:
        return self._arrivals.get((key.queue, key.partition), {}).get(key.arrival, _NO_PIECES)

    def has_partition(self, queue: QueueId, partition: PartitionNumber) -> bool:
        return (queue, partition) in self._arrivals

    def arrival(self, queue: QueueId, partition: PartitionNumber) -> int:
        """The partition's highest placement number, which rises with each move into the group, or 0."""
        return max(self._arrivals.get((queue, partition), ()), default=0)

    def bounds(self, key: PlacementKey) -> tuple[Offset, Offset] | None:
        """The first stored offset and the one after the last, or None if there is no piece."""
        arrival = self._pieces_of(key)
        return (arrival.pieces[0].start, arrival.stops[-1]) if arrival.pieces else None

    def pieces(self, key: PlacementKey, start: int, stop: int) -> Iterator[KeptPiece]:
        """The pieces that overlap offsets [start, stop), ordered by their first offsets."""
        return self._pieces_of(key).overlapping(start, stop)

    def slices(self, key: PlacementKey, start: int, stop: int) -> Iterator[PieceSlice]:
        """The batches that overlap offsets [start, stop), in ascending order and each once.

        Each round takes batches from the piece that has the lowest one, until another piece takes over:

            piece A   10 11 12 .  .  15
            piece B   .  .  12 13 14
            slices    A: 10 11   A: 12   B: 13 14   A: 15
        """
        while start < stop:
            candidates: list[_NextBatch] = []
            # A round ends with the first piece that ends, so that later tables are not loaded yet.
            round_stop = stop
            for piece in self.pieces(key, start, stop):
                if piece.start >= round_stop:
                    break
                table = self.table(piece)
                row = bisect_right(table.stops, start)
                if row < len(table.bases) and table.bases[row] < stop:
                    base = table.bases[row]
                    candidates.append(_NextBatch(base, table.counts[row], piece, table, row))
                    round_stop = min(round_stop, piece.stop)
            if not candidates:
                return
            lowest, *others = sorted(candidates, key=_read_order)
            if others:
                round_stop = min(round_stop, others[0].base)
            high = bisect_left(lowest.table.bases, round_stop, lowest.row + 1)
            start = lowest.table.stops[high - 1]
            yield PieceSlice(lowest.piece, lowest.table, lowest.row, high)

    def gaps(self, key: PlacementKey, start: int, stop: int) -> GapSearchResult:
        """Find the first ranges in [start, stop) that have no batch. One call reads about one table."""
        # A row shows whether its piece has every offset, so such pieces are skipped without a read.
        for piece in self.pieces(key, start, stop):
            is_dense = piece.messages == piece.stop - piece.start and piece not in self.excluded
            if piece.start > start or not is_dense:
                break
            start = max(start, piece.stop)
        if (part := next(self.slices(key, start, stop), None)) is None:
            ranges = [(start, stop)] if start < stop else []
            return GapSearchResult(ranges, resume_at=stop)
        bases = part.table.bases[part.low : part.high]
        stops = part.table.stops[part.low : part.high]
        previous_stops = [start, *stops[:-1]]
        ranges = [
            (previous_stop, base)
            for previous_stop, base in zip(previous_stops, bases, strict=True)
            if previous_stop < base
        ]
        return GapSearchResult(ranges, resume_at=stops[-1])

    def first_since(self, key: PlacementKey, timestamp: Micros) -> Offset | None:
        """The first offset of the first batch that was published at or after `timestamp`."""
        arrival = self._pieces_of(key)
        number = bisect_left(arrival.newest, timestamp)
        if number == len(arrival.pieces):
            return None
        for part in self.slices(key, arrival.pieces[number].start, arrival.stops[-1]):
            row = bisect_left(part.table.times, timestamp, part.low, part.high)
            if row < part.high:
                return Offset(part.table.bases[row])
        return None

    def bytes_among(self, key: PlacementKey, covered: CoveredRanges) -> int:
        """The size of the batches that lie entirely within the `covered` ranges."""
        total = 0
        for piece in self._pieces_of(key).pieces:
            ranges = list(covered(piece.start, piece.stop))
            if ranges == [(piece.start, piece.stop)]:
                total += piece.size
            elif ranges:
                table = self.table(piece)
                for start, stop in ranges:
                    first = bisect_left(table.bases, start)
                    total += sum(table.lengths[first : bisect_right(table.stops, stop)])
        return total

    def begin_of_newest(self, key: PlacementKey, stop: int, size: int) -> Offset:
        """The offset from which the batches below `stop` fit in `size` bytes, or 0 if all of them fit.

        Retention by size expires the messages below it. Where pieces overlap, the overlap counts for
        only one of them. That may count too few bytes, but too many would expire messages early.
        """
        arrival = self._pieces_of(key)
        if arrival.size <= size:
            return Offset(0)
        budget = size
        for piece in reversed(arrival.pieces):
            if piece.stop <= stop and piece.size <= budget:
                budget -= piece.size
            elif piece.start < stop:
                table = self.table(piece)
                for row in reversed(range(bisect_right(table.stops, stop))):
                    budget -= table.lengths[row]
                    if budget < 0:
                        return Offset(table.stops[row])
            stop = min(stop, piece.start)
        return Offset(0)
