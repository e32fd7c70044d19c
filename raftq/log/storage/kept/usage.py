"""Measures how much of a kept file is still live, so that merges and erasure can choose what to rewrite.

Kept files store old batches whose log entries were deleted, and a message is live while a consumer or an
audit may read it. A *piece* is a file's ascending batches of one partition, with a table that has a row for
each batch. This module reads the tables, but no batches. Its generators yield 1 after each step of about a
millisecond.
"""

from collections.abc import Generator, Iterator
from dataclasses import dataclass
from itertools import compress
from typing import Final

from raftq.log.storage.kept.files import DamagedBatches
from raftq.log.storage.kept.format import TABLE_ROW_BYTES, KeptFile, KeptPiece, PieceTable
from raftq.log.storage.kept.live import FindLive, LiveOffsets, count_offsets
from raftq.log.storage.kept.splitting import estimated_saving, policy_of
from raftq.log.storage.kept.store import KeptStore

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
