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
"""

from collections.abc import Generator, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Final

from raftq.log.storage.kept.files import DamagedBatches, PieceSlice
from raftq.log.storage.kept.live import FindLive, LiveOffsets
from raftq.log.storage.kept.splitting import BatchSplitter
from raftq.log.storage.kept.store import KeptStore
from raftq.log.storage.kept.usage import KeptFileUsage, KeptUsageMeter
from raftq.log.storage.kept.writer import STEP_BYTES
from raftq.log.storage.reading import StoredBatch

_MERGED_FILES_MIN: Final = 4
_SMALL_FILES_PER_SEGMENT: Final = 8
"""A file is small if this many of its size fit in the largest log segment."""
_READ_COST_BYTES: Final = STEP_BYTES // 10
"""Each read counts as this many more bytes of work, so that a step of tiny pieces ends too."""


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
