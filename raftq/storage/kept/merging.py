"""Rewrites kept files, so that their size and number follow the live batches.

A file is deleted when all of it is dead, and rewritten when half is, or when its damage has been repaired.
Small files are merged with others of a similar size, so a batch is rewritten a logarithmic number of times.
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

_MERGED_FILES: Final = 4
_STEP_ROWS: Final = 1_000
_PIECE_ROWS: Final = 10
"""Asking about a piece costs as much as examining this many rows."""


def plan(store: KeptStore, find_live: FindLive) -> Generator[int, None, list[list[int]]]:
    """The sets of files that should each be replaced by at most one."""
    sizes, wasteful, rows = dict[int, int](), list[int](), 0
    for file in list(store.files.files.values()):
        size = 0
        for piece in file.pieces:
            ranges = find_live(piece.key, piece.start, piece.stop)
            if list(ranges) == [piece[:2]]:
                size += _stored_bytes(piece)
            elif ranges:
                size += _live_bytes(store, piece, Live(ranges))
                rows += piece.batches
            if (rows := rows + _PIECE_ROWS) >= _STEP_ROWS:
                rows = 0
                yield 1
        is_damaged = file.number in store.damaged
        if store.is_complete or not is_damaged:
            sizes[file.number] = size
            if is_damaged or 2 * size <= sum(map(_stored_bytes, file.pieces)):
                wasteful.append(file.number)
    dead = [number for number in wasteful if not sizes[number]]
    small = _similar({n: size for n, size in sizes.items() if size}, store.sizes.segment_bytes_max)
    alone = [[number] for number in wasteful if sizes[number] and number not in small]
    return [each for each in (dead, *alone, small) if each]


def _stored_bytes(piece: Piece) -> int:
    return piece.size + piece.batches * TABLE_ROW_BYTES


def _live_bytes(store: KeptStore, piece: Piece, live: Live) -> int:
    try:
        table = store.files.table(piece)
    except DamagedBatches as damage:
        store.lose(damage)
        return 0
    lengths = list(compress(table.lengths, map(live.overlaps, table.bases, table.stops)))
    return sum(lengths) + len(lengths) * TABLE_ROW_BYTES


def _similar(sizes: Mapping[int, int], limit: int) -> list[int]:
    """The most small files that fit in `limit` bytes, and of which none is more than half."""
    small = sorted((size, number) for number, size in sizes.items() if size <= limit // 8)
    total = count = 0
    for taken, (size, _) in enumerate(small, 1):
        total += size
        if taken >= _MERGED_FILES and 2 * size <= total <= limit:
            count = taken
    return [number for _, number in small[:count]]


def merge(store: KeptStore, numbers: Sequence[int], find_live: FindLive) -> Iterator[int]:
    """Replace files by one with their live batches. Raises: OSError."""
    files = store.files
    pieces = [piece for number in numbers for piece in files.files[number].pieces]
    work = 0
    with store.writing(numbers) as writer:
        try:
            for piece in sorted(pieces, key=attrgetter("key", "start")):
                if piece in files.excluded and not store.is_complete:
                    return
                if not (live := Live(find_live(piece.key, piece.start, piece.stop))).ranges:
                    continue
                table, low = files.table(piece), 0
                while low < len(table.bases):
                    part = Slice(piece, table, low, len(table.bases)).first_bytes(STEP_BYTES)
                    found, low = files.read(part), part.high
                    wanted = [
                        each for each in found if live.overlaps(each[0], each[0] + each.count)
                    ]
                    yield from writer.add(
                        piece.key, [each._replace(data=bytes(each.data)) for each in wanted]
                    )
                    work += sum(table.lengths[part.low : low]) + STEP_BYTES // _PIECE_ROWS
                    if work >= STEP_BYTES:
                        yield work
                        work = 0
        except DamagedBatches as damage:
            store.lose(damage)
            return
        yield from store.commit(writer, replaced=numbers)
