"""Decides whether a kept file gets a batch whole or only its live messages, and writes the result.

Kept files store old batches whose log entries were deleted. To split a batch is to store each message that
is still needed (live) as a *single*, a batch of one at the message's own offset (`Batch.single`). Otherwise
one dead letter would keep all that was sent with it.

    offsets     100 101 102 103 104
    the batch   [ x   x   b   x   d ]      x: dead
    split               [ b ]   [ d ]

Rules (decision 0042 has the reasons, under other numbers):

1. A batch is split if its singles take at most half its space. Singles are not compressed and each has a
   header, so a smaller gain is not worth the work. Erasure splits whatever that costs.
2. Nothing is split of a partition that the state machine does not know.
3. A batch's first message becomes a single only if the state machine allows it (`splits_first`). Standbys of
   the last release compare the batches that begin at one offset, and would take the difference for damage.
4. If the files have singles of a batch already, a copy or a repair adds only the other live singles. The
   whole batch beside them would store those messages twice.
5. A batch that cannot be unpacked stays whole, so that it does not stop compaction.
6. A step encodes a bounded number of singles, so that a large batch does not stall senders.

`LiveOffsets` has the offsets of a partition whose messages a consumer, reader or audit may want. Compaction uses these
ranges to decide which batches it copies out of the log, and which it drops or splits.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from raftq.base.batch import HEADER_BYTES, Batch, read_header, singles_size
from raftq.base.ids import Offset
from raftq.errors import RaftqError
from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.kept.files import DamagedBatches, PieceSlice
from raftq.log.storage.kept.kept_format import TABLE_ROW_BYTES, PlacementKey
from raftq.log.storage.kept.kept_store import KeptStore
from raftq.log.storage.kept.writer import STEP_BYTES, KeptWriter

FindLive = Callable[[PlacementKey, int, int], Sequence[tuple[int, int]]]
"""Given a key and offsets [start, stop), returns the ascending ranges of live offsets among them."""

_SCAN_RANGES: Final = 50
_SCAN_MESSAGES_FIRST: Final = 1_000
_SCAN_MESSAGES_MIN: Final = 100
_SCAN_MESSAGES_MAX: Final = 5_000

_SINGLE_BYTES_MIN: Final = TABLE_ROW_BYTES + HEADER_BYTES + 8
"""What a single takes beyond its message: a table row, a header and the padded column of body lengths."""
_SINGLE_COST_BYTES: Final = STEP_BYTES // 64
"""Each single, and each batch that is examined, counts as this many more bytes of work (rule 6)."""
_UNPACKED_BYTES_PER_COST_BYTE: Final = 16
"""Verifying and unpacking a batch needs no disk, and is much faster than reading or writing it."""

_Ranges = Sequence[tuple[int, int]]


class ScanWidth:
    """How many offsets the next lookup of a scan should cover.

    A lookup takes time for each range that it finds, and cannot pause. So a scan narrows where live and
    dead messages alternate, until a lookup finds about `_SCAN_RANGES`.
    """

    def __init__(self) -> None:
        self.messages = _SCAN_MESSAGES_FIRST

    def adapt(self, ranges: int) -> None:
        """Take note of the number of ranges that the last lookup has found."""
        fitting = self.messages * _SCAN_RANGES // max(ranges, 1)
        self.messages = min(max(fitting, _SCAN_MESSAGES_MIN), _SCAN_MESSAGES_MAX)


def count_offsets(ranges: Iterable[tuple[int, int]]) -> int:
    return sum([stop - start for start, stop in ranges])


class PartlyLiveBatch(NamedTuple):
    """A batch that has both live and dead messages."""

    row: int
    """Its position in the columns that were searched."""
    live_count: int
    is_first_live: bool


class LiveOffsets:
    """The live offsets of one partition, as ascending ranges [start, stop)."""

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self.ranges = list(ranges)

    def overlaps(self, start: int, stop: int) -> bool:
        # Pairs sort by their starts, so this counts the ranges that start below `stop`.
        count = bisect_left(self.ranges, (stop, 0))
        if count == 0:
            return False
        _, last_stop = self.ranges[count - 1]
        return last_stop > start

    def within(self, start: int, stop: int) -> list[tuple[int, int]]:
        """The live ranges, clipped to [start, stop)."""
        # The range before the first one that starts inside may reach in.
        first = max(bisect_left(self.ranges, (start, 0)) - 1, 0)
        after = bisect_left(self.ranges, (stop, 0))
        return [(max(low, start), min(high, stop)) for low, high in self.ranges[first:after] if high > start]

    def partly_live(self, bases: Sequence[int], counts: Sequence[int]) -> list[PartlyLiveBatch]:
        """Find the partly live ones among ascending batches, given their first offsets and their counts.

        Only a batch in which a range starts or ends can be one, so the cost follows the ranges.
        """
        live_counts: dict[int, int] = {}
        first_live_rows = set()
        for start, stop in self.ranges:
            first_row = bisect_right(bases, start) - 1
            last_row = bisect_left(bases, stop) - 1
            for row in (first_row,) if first_row == last_row else (first_row, last_row):
                if row < 0:
                    continue
                base = bases[row]
                shared = min(stop, base + counts[row]) - max(start, base)
                if shared > 0:
                    live_counts[row] = live_counts.get(row, 0) + shared
                    if start <= base:
                        first_live_rows.add(row)
        return [
            PartlyLiveBatch(row, live_count, is_first_live=row in first_live_rows)
            for row, live_count in live_counts.items()
            if live_count < counts[row]
        ]


class SplitPolicy(NamedTuple):
    """Which of one partition's batches may be split, and whether its files are rewritten early."""

    splits: bool
    splits_first: bool
    keeps_last: bool

    def allows(self, *, is_first_live: bool) -> bool:
        """Whether rules 2 and 3 allow splitting a batch."""
        return self.splits and (self.splits_first or not is_first_live)


def policy_of(store: KeptStore, key: PlacementKey) -> SplitPolicy:
    kept = None if store.machine is None else store.machine.kept_of(key.queue, key.partition)
    if kept is None:
        return SplitPolicy(splits=False, splits_first=False, keeps_last=False)
    return SplitPolicy(splits=True, splits_first=kept.splits_first, keeps_last=kept.keeps_last)


def estimated_saving(length: int, *, count: int, live_count: int) -> int:
    """The bytes that splitting a batch of `length` bytes would free, or 0 if rule 1 would keep it whole.

    Plans read no batches. So this assumes that the messages are equally large, and not compressed.
    """
    whole_size = length + TABLE_ROW_BYTES
    split_size = live_count * _SINGLE_BYTES_MIN + (length - HEADER_BYTES) * live_count // count
    return whole_size - split_size if 2 * split_size <= whole_size else 0


class BatchSplitter:
    """Adds batches to one new file, each either whole or as singles.

    Its methods yield the cost of each step in bytes, or 0 while they wait for the disk. They raise OSError.
    """

    def __init__(self, store: KeptStore, writer: KeptWriter, *, erases: bool = False) -> None:
        self._store = store
        self._writer = writer
        self._erases = erases
        self._work_bytes = 0

    def add_rewritten(self, key: PlacementKey, batches: list[StoredBatch], live: LiveOffsets) -> Iterator[int]:
        """Add batches of a file that the new one replaces. Each has a live message."""
        if not batches or _are_wholly_live(batches, live):
            return self._writer.add(key, batches)
        policy = policy_of(self._store, key)
        return self._add(key, batches, partial(self._add_if_sparse, key, live, policy))

    def add_copied(self, key: PlacementKey, batches: list[StoredBatch], live: LiveOffsets) -> Iterator[int]:
        """Add batches from the log. Each has a live message."""
        if not any(self._store.files.pieces(key, *_span(batches))):
            return self.add_rewritten(key, batches, live)
        # These entries were copied before, but a crash or a loss has kept them in the log.
        policy = policy_of(self._store, key)

        def add_singles(stored: StoredBatch) -> Generator[int, None, bool]:
            if self._stored_parts(key, stored):
                return self._add_missing(key, live.within, stored)
            return self._add_if_sparse(key, live, policy, stored)

        return self._add(key, batches, add_singles)

    def add_fetched(self, key: PlacementKey, batches: Iterable[StoredBatch], find_live: FindLive) -> Iterator[int]:
        """Add batches from a peer.

        Only rule 4 splits these. While older batches are missing, `find_live` cannot tell where the audit
        retention begins, and would call messages dead that audits still want.
        """
        live_within = partial(find_live, key)
        return self._add(key, batches, partial(self._add_missing, key, live_within))

    def _add(
        self,
        key: PlacementKey,
        batches: Iterable[StoredBatch],
        add_singles: Callable[[StoredBatch], Generator[int, None, bool]],
    ) -> Iterator[int]:
        """Add each batch whole, unless `add_singles` returns that it has dealt with it."""
        # Batches of one message are the most numerous, so they go to the writer in runs.
        run: list[StoredBatch] = []
        for stored in batches:
            if stored.count > 1:
                yield from self._writer.add(key, run)
                run = []
                if (yield from add_singles(stored)):
                    continue
            run.append(stored)
        yield from self._writer.add(key, run)

    def _add_if_sparse(
        self, key: PlacementKey, live: LiveOffsets, policy: SplitPolicy, stored: StoredBatch
    ) -> Generator[int, None, bool]:
        """Split a batch if the rules call for that, and return whether it was split."""
        base = stored.base_offset
        ranges = live.within(base, base + stored.count)
        live_count = count_offsets(ranges)
        first_live, _ = ranges[0]
        if live_count == stored.count or not policy.allows(is_first_live=first_live == base):
            return False
        if self._erases or is_sparse(stored, ranges):
            if (yield from self._add_singles(key, stored, _positions(ranges, base))):
                return True
            self._writer.residue.dead_messages += stored.count - live_count
        self._writer.residue.size += estimated_saving(len(stored.data), count=stored.count, live_count=live_count)
        yield from self._spend(_SINGLE_COST_BYTES)
        return False

    def _add_missing(
        self, key: PlacementKey, live_within: Callable[[int, int], _Ranges], stored: StoredBatch
    ) -> Generator[int, None, bool]:
        """If the files have singles of the batch, add only the others and return true (rule 4)."""
        base = stored.base_offset
        parts = self._stored_parts(key, stored)
        if not parts or any(part.table.counts[part.low] > 1 for part in parts):
            return False
        present = {offset - base for part in parts for offset in part.table.bases[part.low : part.high]}
        live_positions = _positions(live_within(base, base + stored.count), base)
        missing = [position for position in live_positions if position not in present]
        if 0 in missing and not policy_of(self._store, key).splits_first:
            # Rule 3 forbids that single. A message that only audits or mirrors want can be given up, but
            # a needed one cannot. Then the batch is stored whole, and a merge drops the singles.
            if self._is_needed(key, base):
                return False
            missing.remove(0)
        return not missing or (yield from self._add_singles(key, stored, missing))

    def _stored_parts(self, key: PlacementKey, stored: StoredBatch) -> list[PieceSlice]:
        """What the files have of a batch: nothing, the whole batch, or some of its singles."""
        try:
            return list(self._store.files.slices(key, *_span([stored])))
        except DamagedBatches as damage:
            self._store.lose(damage)
            return []

    def _is_needed(self, key: PlacementKey, offset: Offset) -> bool:
        machine = self._store.machine
        if machine is None:
            return True
        needed = machine.first_needed(key.queue, key.partition, offset, Offset(offset + 1))
        return needed is not None

    def _add_singles(
        self, key: PlacementKey, stored: StoredBatch, positions: Iterable[int]
    ) -> Generator[int, None, bool]:
        """Add the singles at these positions. Return false, and add none, if the batch cannot be unpacked."""
        try:
            whole = Batch(stored.data)
        except RaftqError:
            return False  # Rule 5.
        yield from self._spend(_SINGLE_COST_BYTES + len(whole.data) // _UNPACKED_BYTES_PER_COST_BYTE)
        for position in positions:
            data = whole.single(position)
            single = stored.single(stored.base_offset + position, data)
            yield from self._writer.add(key, [single])
            yield from self._spend(_SINGLE_COST_BYTES + len(data))
        return True

    def _spend(self, work_bytes: int) -> Iterator[int]:
        """Count work, and end the step once that is enough for one."""
        self._work_bytes += work_bytes
        if self._work_bytes >= STEP_BYTES:
            step_bytes = self._work_bytes
            self._work_bytes = 0
            yield step_bytes


def _span(batches: list[StoredBatch]) -> tuple[int, int]:
    """The first offset of ascending batches, and the one after their last."""
    return batches[0].base_offset, batches[-1].base_offset + batches[-1].count


def _are_wholly_live(batches: list[StoredBatch], live: LiveOffsets) -> bool:
    """Whether no offset in or between the batches is dead, as in a backlog or a retained log."""
    start, stop = _span(batches)
    return count_offsets(live.within(start, stop)) == stop - start


def _positions(ranges: _Ranges, base: int) -> list[int]:
    """The offsets in `ranges`, as positions in the batch that begins at `base`."""
    positions: list[int] = []
    for start, stop in ranges:
        positions += range(start - base, stop - base)
    return positions


def is_sparse(stored: StoredBatch, ranges: _Ranges) -> bool:
    """Whether the singles for these ranges would take at most half the space of their batch (rule 1)."""
    live_count = count_offsets(ranges)
    half = (len(stored.data) + TABLE_ROW_BYTES) // 2
    if live_count * _SINGLE_BYTES_MIN > half:
        return False  # This spares the work for each of many small messages.
    try:
        header = read_header(stored.data)
    except RaftqError:
        return False  # Rule 5.
    size = singles_size(stored.data, header, _positions(ranges, stored.base_offset))
    return size + live_count * TABLE_ROW_BYTES <= half
