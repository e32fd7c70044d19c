"""Splits, on request, every mostly dead batch in a replica's kept files, however little space that frees.

Kept files store old batches whose log entries were deleted. A message is live while it may still be read, and
dead afterwards. Each replica splits a mostly dead batch into its live messages in its own time
(`splitting.py`). `broker/server/compat/old_tables.py` needs a replica to have done all of that. So this rewrites each
file with a batch that would be split now, or that has died altogether, because another replica may still have
single messages of it. No other file is rewritten.
"""

from collections.abc import Generator
from typing import Final

from raftq.log.storage.kept.files import DamagedBatches, PieceSlice
from raftq.log.storage.kept.format import KeptFile, KeptPiece
from raftq.log.storage.kept.live import FindLive, LiveOffsets, count_offsets
from raftq.log.storage.kept.merging import merge
from raftq.log.storage.kept.splitting import is_sparse, policy_of
from raftq.log.storage.kept.store import KeptStore
from raftq.log.storage.kept.usage import KeptUsageMeter
from raftq.log.storage.kept.writer import STEP_BYTES

_IN_REPAIR: Final = "kept files are being repaired"
_READ_COST_BYTES: Final = STEP_BYTES // 64
"""Each read counts as this many more bytes of work, so that a step of tiny batches ends too."""


def split_all(store: KeptStore, find_live: FindLive) -> Generator[int, None, str]:
    """Split or drop all such batches. Return what has prevented that, or "" if none is left.

    It yields the cost of each step in bytes, or 0 while it waits for the disk. Raises: OSError.
    """
    repairs_before = store.repairs
    meter = KeptUsageMeter(store, find_live)
    for file in list(store.files.files.values()):
        try:
            needs_rewrite = yield from _needs_rewrite(store, meter, file)
        except DamagedBatches as damage:
            store.lose(damage)
            return _IN_REPAIR
        if not needs_rewrite:
            continue
        if store.is_complete:  # A rewrite would drop damaged batches for good.
            yield from merge(store, [file.number], find_live)
        if file.number in store.files.files:
            return _IN_REPAIR
    if store.is_unsaved:
        yield from store.save()
    return "" if store.repairs == repairs_before else _IN_REPAIR


def is_all_split(store: KeptStore, find_live: FindLive) -> Generator[int, None, bool]:
    """Whether `split_all` would have nothing to do. It only reads. Raises: DamagedBatches, OSError."""
    meter = KeptUsageMeter(store, find_live)
    for file in list(store.files.files.values()):
        if (yield from _needs_rewrite(store, meter, file)):
            return False
    return not store.is_unsaved


def _needs_rewrite(store: KeptStore, meter: KeptUsageMeter, file: KeptFile) -> Generator[int, None, bool]:
    for piece in file.pieces:
        if piece.messages == piece.batches:
            continue
        live = yield from meter.live(piece)
        has_dead = count_offsets(live.ranges) < piece.stop - piece.start
        if has_dead and (yield from _has_sparse_batch(store, piece, live)):
            return True
    return False


def _has_sparse_batch(store: KeptStore, piece: KeptPiece, live: LiveOffsets) -> Generator[int, None, bool]:
    """Whether this piece (one partition's part of a file) has a batch to split or drop.

    It reads the partly live batches, because an estimate is wrong if their messages differ in size.
    """
    table = store.files.table(piece)
    for base, stop in zip(table.bases, table.stops, strict=True):
        if stop - base > 1 and not live.overlaps(base, stop):
            return True
    policy = policy_of(store, piece.key)
    work_bytes = 0
    for batch in live.partly_live(table.bases, table.counts):
        if not policy.allows(is_first_live=batch.is_first_live):
            continue
        [stored] = store.files.read(PieceSlice(piece, table, batch.row, batch.row + 1))
        if is_sparse(stored, live.within(stored.base_offset, stored.base_offset + stored.count)):
            return True
        work_bytes += len(stored.data) + _READ_COST_BYTES
        if work_bytes >= STEP_BYTES:
            yield work_bytes
            work_bytes = 0
    yield work_bytes + _READ_COST_BYTES
    return False
