"""Rewrites kept files, so that their size and number follow the batches that are still wanted.

Kept files hold batches whose log entries were deleted, and are immutable. A batch is *live* while a
consumer or an audit may read it, and *dead* afterwards. `plan` chooses files, and `merge` replaces them.
Both are generators, which yield the cost of each step in bytes, or 0 while they wait for the disk.

Rules:

1. A file is deleted when all of it is dead, and rewritten when half is. So dead batches take at most
   about as much space as live ones, and a rewrite frees at least as much as it writes.
2. Small files are merged only with others of a similar size. Each merge at least doubles the file that
   a batch is in, so the batch is rewritten a logarithmic number of times, not with every new file.
3. A damaged file is rewritten only once the replica is complete, that is, has every needed batch again.
   A rewrite drops the damaged batches for good, although a later read of them might succeed.
"""

from collections.abc import Generator, Iterator, Mapping, Sequence
from itertools import compress
from operator import attrgetter
from typing import Final

from raftq.storage.kept.copying import FindLive, Live
from raftq.storage.kept.files import DamagedBatches, Slice
from raftq.storage.kept.format import TABLE_ROW_BYTES, Piece
from raftq.storage.kept.store import KeptStore
from raftq.storage.kept.writer import STEP_BYTES
from raftq.storage.reading import StoredBatch

_MERGED_FILES_MIN: Final = 4
_SMALL_FILES_PER_SEGMENT: Final = 8
"""A file is small if this many of its size fit in the largest log segment."""
_STEP_ROWS: Final = 1_000
"""One step of a plan examines about this many table rows, of which each describes a batch."""
_PIECE_COST_ROWS: Final = 10
"""Asking which offsets of a piece are live costs as much as examining this many rows."""
_READ_COST_BYTES: Final = STEP_BYTES // 10
"""Each read counts as this many more bytes of work, so that a step of tiny pieces ends too."""


def plan(store: KeptStore, find_live: FindLive) -> Generator[int, None, list[list[int]]]:
    """Return lists of file numbers, each for one call of `merge`.

    The wholly dead files come first, because deleting them needs no space and frees some for the rest.
    """
    live_sizes: dict[int, int] = {}
    to_rewrite: list[int] = []
    work_rows = 0
    for file in list(store.files.files.values()):
        live_size = 0
        for piece in file.pieces:
            ranges = find_live(piece.key, piece.start, piece.stop)
            if list(ranges) == [(piece.start, piece.stop)]:
                live_size += _stored_bytes(piece)  # All of it is live, so its table is not read.
            elif ranges:
                live_size += _live_bytes(store, piece, Live(ranges))
                work_rows += piece.batches
            work_rows += _PIECE_COST_ROWS
            if work_rows >= _STEP_ROWS:
                work_rows = 0
                yield 1
        is_damaged = file.number in store.damaged
        if is_damaged and not store.is_complete:
            continue  # Rule 3.
        live_sizes[file.number] = live_size
        is_half_dead = 2 * live_size <= sum(map(_stored_bytes, file.pieces))
        if is_damaged or is_half_dead:
            to_rewrite.append(file.number)
    not_dead = {number: size for number, size in live_sizes.items() if size}
    dead = [number for number in to_rewrite if number not in not_dead]
    small = _similar_small_files(not_dead, store.sizes.segment_bytes_max)
    alone = [[number] for number in to_rewrite if number in not_dead and number not in small]
    return [numbers for numbers in (dead, *alone, small) if numbers]


def _stored_bytes(piece: Piece) -> int:
    return piece.size + piece.batches * TABLE_ROW_BYTES


def _live_bytes(store: KeptStore, piece: Piece, live: Live) -> int:
    """The bytes that a piece would take without its dead batches."""
    try:
        table = store.files.table(piece)
    except DamagedBatches as damage:
        store.lose(damage)
        return 0
    is_live = map(live.overlaps, table.bases, table.stops)
    lengths = list(compress(table.lengths, is_live))
    return sum(lengths) + len(lengths) * TABLE_ROW_BYTES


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


def merge(store: KeptStore, numbers: Sequence[int], find_live: FindLive) -> Iterator[int]:
    """Replace files by one with their live batches, or by none. Raises: OSError.

    If it meets damage that is not repaired yet, it leaves the files as they are (rule 3).
    """
    files = store.files
    pieces = [piece for number in numbers for piece in files.files[number].pieces]
    work_bytes = 0
    with store.writing(numbers) as writer:
        try:
            for piece in sorted(pieces, key=attrgetter("key", "start")):
                if piece in files.excluded and not store.is_complete:
                    return
                live = Live(find_live(piece.key, piece.start, piece.stop))
                if not live.ranges:
                    continue
                table = files.table(piece)
                row = 0
                while row < len(table.bases):
                    part = Slice(piece, table, row, len(table.bases)).first_bytes(STEP_BYTES)
                    row = part.high
                    yield from writer.add(piece.key, _live_copies(files.read(part), live))
                    work_bytes += part.size + _READ_COST_BYTES
                    if work_bytes >= STEP_BYTES:
                        yield work_bytes
                        work_bytes = 0
        except DamagedBatches as damage:
            store.lose(damage)
            return
        yield from store.commit(writer, replaced=numbers)


def _live_copies(batches: list[StoredBatch], live: Live) -> list[StoredBatch]:
    """Copy the live batches, so that buffering one does not hold the whole read in memory."""
    return [
        batch._replace(data=bytes(batch.data))
        for batch in batches
        if live.overlaps(batch.base_offset, batch.base_offset + batch.count)
    ]
