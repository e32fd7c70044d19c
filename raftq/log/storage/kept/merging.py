"""Rewrites kept files, so that their size and number follow the messages that are still wanted.

Kept files hold batches whose log entries were deleted, and are immutable. A message is live while a
consumer or an audit may read it, and dead afterwards. A rewrite drops the batches without a live message,
and splits the mostly dead ones into *singles*, batches of one message (`splitting.py`). `plan` chooses files,
and `merge` replaces them. Both are generators, which yield the cost of each step in bytes, or 0 while they
wait for the disk.

Rules:

1. A file is deleted when all of it is dead, and rewritten when that frees half. So dead batches take at
   most about as much space as live ones, and a rewrite frees at least as much as it writes.
   With retention by key (`keep_last`) a fifth is enough, so that a log's size follows its keys closely.
2. Small files are merged only with others of a similar size. Each merge at least doubles the file that
   a batch is in, so the batch is rewritten a logarithmic number of times, not with every new file.
3. A damaged file is rewritten only once the replica is complete, that is, has every needed batch again.
   A rewrite drops the damaged batches for good, although a later read of them might succeed.
4. A plan only estimates what splitting frees. What a file's last rewrite could not free (`residue`) does
   not count again. Otherwise a file of well compressed batches would be rewritten over and over.
5. Singles are dropped at once if their whole batch is stored too, as after a lost manifest.

`KeptUsageMeter` measures how much of a file is still live. It reads the tables of the file's pieces, but no batches,
and yields 1 after each step of about a millisecond.

For `--erase-within`, `erase` rewrites every file that holds a dead message, however little space that frees. It splits
every partly dead batch into its live messages.

6. An erasure reports success only once the replaced files are deleted, and only if no repair ran meanwhile.
   A peer that has not erased yet can send dead messages back.
7. It does not rewrite a file for the sake of batches that the last rewrite could not unpack, unless more
   of its messages have died since. Every attempt would copy the file in vain.
"""

from collections.abc import Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from operator import attrgetter
from typing import Final

from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.kept.files import DamagedBatches, PieceSlice
from raftq.log.storage.kept.kept_format import TABLE_ROW_BYTES, KeptFile, KeptPiece, PieceTable
from raftq.log.storage.kept.kept_store import KeptStore
from raftq.log.storage.kept.splitting import (
    BatchSplitter,
    FindLive,
    LiveOffsets,
    count_offsets,
    estimated_saving,
    policy_of,
)
from raftq.log.storage.kept.writer import STEP_BYTES

_STEP_ROWS: Final = 1_000
"""One step examines about this many table rows."""
_LOOKUP_COST_ROWS: Final = 10
"""Asking which offsets are live costs as much as examining this many rows."""
_RANGE_COST_ROWS: Final = 6
"""Each range in the result costs as much as this many more rows."""
_LOOKUP_MESSAGES: Final = 2_048
"""One lookup covers about this many stored messages."""
_SPARSE_LOOKUP_MESSAGES: Final = 256
"""It covers fewer in a piece with gaps, where each message is likely to be a range of its own."""

_MERGED_FILES_MIN: Final = 4
_SMALL_FILES_PER_SEGMENT: Final = 8
"""A file is small if this many of its size fit in the largest log segment."""
_READ_COST_BYTES: Final = STEP_BYTES // 10
"""Each read counts as this many more bytes of work, so that a step of tiny pieces ends too."""

_IN_REPAIR: Final = "kept files are being repaired"


@dataclass(slots=True)
class KeptFileUsage:
    """What a rewrite of one file would achieve. Sizes are in bytes, and include the table rows."""

    size: int = 0
    whole_size: int = 0
    """The size of the batches that have a live message. A rewrite writes at most this much."""
    saving: int = 0
    """What a rewrite would free, with an estimate for the batches that it would split."""
    keep_last_saving: int = 0
    """The part of `saving` that is in partitions with retention by key."""
    dead_messages: int = 0
    """The dead messages that a rewrite may drop."""
    has_unsplittable: bool = False
    """Whether it has dead messages in a batch that must not be split."""
    has_shadowed: bool = False
    """Whether it has single messages of a batch that another piece has whole."""


class KeptUsageMeter:
    """Measures the live parts of kept files, in short steps."""

    def __init__(self, store: KeptStore, find_live: FindLive) -> None:
        self._store = store
        self._find_live = find_live
        self._work_rows = 0

    def live(self, piece: KeptPiece) -> Generator[int, None, LiveOffsets]:
        live = LiveOffsets()
        has_gaps = piece.messages < piece.stop - piece.start
        lookup_messages = _SPARSE_LOOKUP_MESSAGES if has_gaps else _LOOKUP_MESSAGES
        lookups = 1 + (piece.messages - 1) // lookup_messages
        width = 1 + (piece.stop - piece.start - 1) // lookups
        for start in range(piece.start, piece.stop, width):
            ranges = self._find_live(piece.key, start, min(start + width, piece.stop))
            live.ranges += ranges
            yield from self._spend(_LOOKUP_COST_ROWS + _RANGE_COST_ROWS * len(ranges))
        return live

    def usage(self, file: KeptFile) -> Generator[int, None, KeptFileUsage]:
        """Measure a file. A damaged table is recorded as a loss, and its piece counts as dead."""
        usage = KeptFileUsage()
        for piece in file.pieces:
            size = piece.size + piece.batches * TABLE_ROW_BYTES
            live = yield from self.live(piece)
            saving_before = usage.saving
            usage.size += size
            live_count = count_offsets(live.ranges)
            if live_count == piece.stop - piece.start:
                usage.whole_size += size  # All of it is live, so its table is not read.
            else:
                table = self._table(piece) if live_count else PieceTable()
                is_live = list(map(live.overlaps, table.bases, table.stops))
                lengths = list(compress(table.lengths, is_live))
                whole_size = sum(lengths) + len(lengths) * TABLE_ROW_BYTES
                usage.whole_size += whole_size
                usage.saving += size - whole_size
                usage.dead_messages += piece.messages - sum(compress(table.counts, is_live))
                yield from self._spend(len(is_live))
                if piece.messages > piece.batches:
                    yield from self._add_partly_live(usage, piece, table, live)
            if policy_of(self._store, piece.key).keeps_last:
                usage.keep_last_saving += usage.saving - saving_before
            if live_count and self.shadowed(piece):
                usage.has_shadowed = True
        return usage

    def _add_partly_live(
        self, usage: KeptFileUsage, piece: KeptPiece, table: PieceTable, live: LiveOffsets
    ) -> Iterator[int]:
        policy = policy_of(self._store, piece.key)
        for batch in live.partly_live(table.bases, table.counts):
            if not policy.allows(is_first_live=batch.is_first_live):
                usage.has_unsplittable = True
                continue
            count = table.counts[batch.row]
            usage.dead_messages += count - batch.live_count
            usage.saving += estimated_saving(table.lengths[batch.row], count=count, live_count=batch.live_count)
        yield from self._spend(2 * len(live.ranges))  # Each range has two ends to look up.

    def shadowed(self, piece: KeptPiece) -> set[int]:
        """The offsets of a piece's one-message batches that another piece has within their whole batch.

        They can be dropped. There are none while the replica is incomplete: the whole batch may turn out to be damaged.
        """
        store = self._store
        offsets: set[int] = set()
        for other in store.files.pieces(piece.key, piece.start, piece.stop):
            if other == piece or other.messages == other.batches or not store.is_complete:
                continue
            theirs = self._table(other)
            rows = zip(theirs.bases, theirs.stops, strict=True)
            whole = LiveOffsets((base, stop) for base, stop in rows if stop - base > 1)
            ours = self._table(piece)
            for base, count in zip(ours.bases, ours.counts, strict=True):
                if count == 1 and whole.overlaps(base, base + 1):
                    offsets.add(base)
            self._work_rows += piece.batches + other.batches
        return offsets

    def _table(self, piece: KeptPiece) -> PieceTable:
        try:
            return self._store.files.table(piece)
        except DamagedBatches as damage:
            self._store.lose(damage)
            return PieceTable()

    def _spend(self, rows: int) -> Iterator[int]:
        self._work_rows += rows
        if self._work_rows >= _STEP_ROWS:
            self._work_rows = 0
            yield 1


def plan(store: KeptStore, find_live: FindLive) -> Generator[int, None, list[list[int]]]:
    """Return lists of file numbers, each for one call of `merge`.

    The wholly dead files come first, because deleting them needs no space and frees some for the rest.
    """
    meter = KeptUsageMeter(store, find_live)
    # Small files are chosen by the most that they can take. An estimate could make a merge far too large.
    whole_sizes: dict[int, int] = {}
    dead: list[int] = []
    to_rewrite: list[int] = []
    for file in list(store.files.files.values()):
        usage = yield from meter.usage(file)
        is_damaged = file.number in store.damaged
        if is_damaged and not store.is_complete:
            continue  # Rule 3.
        if not usage.whole_size:
            dead.append(file.number)
            continue
        whole_sizes[file.number] = usage.whole_size
        if usage.has_shadowed:
            # Rule 5. This goes before the file with the whole batch, whose split would repeat the singles.
            to_rewrite.insert(0, file.number)
        elif is_damaged or _frees_enough(usage, store.residue(file.number).size):
            to_rewrite.append(file.number)
    small = _similar_small_files(whole_sizes, store.sizes.segment_bytes_max)
    alone = [[number] for number in to_rewrite if number not in small]
    return [numbers for numbers in (dead, *alone, small) if numbers]


def _frees_enough(usage: KeptFileUsage, residue_bytes: int) -> bool:
    """Whether rule 1 calls for a rewrite, if the file's residue is left out of account (rule 4)."""
    size = usage.size - residue_bytes
    frees_half = 2 * (usage.saving - residue_bytes) >= size
    frees_fifth = 5 * (usage.keep_last_saving - residue_bytes) >= size
    return frees_half or frees_fifth


def _similar_small_files(sizes: Mapping[int, int], limit: int) -> list[int]:
    """Choose as many of the smallest files as fit in `limit` bytes with none above half their total."""
    small = [number for number, size in sizes.items() if size <= limit // _SMALL_FILES_PER_SEGMENT]
    small.sort(key=lambda number: (sizes[number], number))
    total = 0
    chosen = 0
    for count, number in enumerate(small, 1):
        largest = sizes[number]
        total += largest
        are_similar = 2 * largest <= total
        if count >= _MERGED_FILES_MIN and are_similar and total <= limit:
            chosen = count
    return small[:chosen]


def merge(store: KeptStore, numbers: Sequence[int], find_live: FindLive, *, erases: bool = False) -> Iterator[int]:
    """Replace files by one with their live messages, or by none. Raises: OSError.

    With `erases`, it splits every partly dead batch, even if the singles take more space.
    If it meets damage that is not repaired yet, it leaves the files as they are (rule 3).
    """
    files = store.files
    pieces = [piece for number in numbers for piece in files.files[number].pieces]
    meter = KeptUsageMeter(store, find_live)
    work_bytes = 0
    with store.writing(numbers) as writer:
        splitter = BatchSplitter(store, writer, erases=erases)
        try:
            for piece in sorted(pieces, key=attrgetter("key", "start")):
                live = yield from meter.live(piece)
                shadowed = meter.shadowed(piece) if live.ranges else set()
                if piece in files.excluded and not store.is_complete:
                    return
                if not live.ranges:
                    continue
                table = files.table(piece)
                row = 0
                while row < len(table.bases):
                    part = PieceSlice(piece, table, row, len(table.bases)).first_bytes(STEP_BYTES)
                    row = part.high
                    batches = _wanted_copies(files.read(part), live, shadowed)
                    yield from splitter.add_rewritten(piece.key, batches, live)
                    work_bytes += part.size + _READ_COST_BYTES
                    if work_bytes >= STEP_BYTES:
                        yield work_bytes
                        work_bytes = 0
        except DamagedBatches as damage:
            store.lose(damage)
            return
        yield from store.commit(writer, replaced=numbers)


def _wanted_copies(batches: list[StoredBatch], live: LiveOffsets, shadowed: set[int]) -> list[StoredBatch]:
    """Copy the live batches, so that buffering one does not hold the whole read in memory."""
    return [
        batch.copied()
        for batch in batches
        if live.overlaps(batch.base_offset, batch.base_offset + batch.count) and batch.base_offset not in shadowed
    ]


def erase(store: KeptStore, find_live: FindLive) -> Generator[int, None, str]:
    """Drop all dead messages from the kept files. Return what has prevented that, or "" if none is left.

    It yields the cost of each step in bytes, or 0 while it waits for the disk. Raises: OSError.
    """
    repairs_before = store.repairs
    if _has_met_repair(store, repairs_before):
        return _IN_REPAIR
    meter = KeptUsageMeter(store, find_live)
    dead: list[int] = []
    partly_dead: list[int] = []
    blocker = ""
    for file in list(store.files.files.values()):
        usage = yield from meter.usage(file)
        if usage.has_unsplittable:
            blocker = "a kept batch cannot be split until its group has erasure"
        has_newly_dead = usage.dead_messages != store.residue(file.number).dead_messages  # Rule 7.
        if not usage.whole_size:
            dead.append(file.number)
        elif has_newly_dead or file.number in store.damaged:
            partly_dead.append(file.number)
    if _has_met_repair(store, repairs_before):
        return _IN_REPAIR  # The measurement takes damaged batches for dead.
    if dead:
        # These go first, because deleting them needs no space and frees some for the rest.
        yield from merge(store, dead, find_live, erases=True)
    for number in partly_dead:
        yield from merge(store, [number], find_live, erases=True)
    if store.is_unsaved:
        yield from store.save()
    if _has_met_repair(store, repairs_before):
        return _IN_REPAIR
    if any(store.residue(number).dead_messages for number in store.files.files):
        return "a kept batch cannot be unpacked: its payload is invalid, or its codec is missing"
    if store.has_unlisted_files():
        return "a replaced kept file has not been deleted"
    return blocker


def _has_met_repair(store: KeptStore, repairs_before: int) -> bool:
    return not store.is_complete or store.repairs != repairs_before
