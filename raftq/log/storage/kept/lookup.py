"""Reads the messages that are older than a partition's first batch in the log, and detects lost ones.

When old log entries are deleted, the batches that are still wanted are first copied to *kept files*:

    offsets    0 . . . 7 . . . . . 31 32 . . | 40 41 42 43 ...
               kept files: 7, 31 and 32      | the log

A gap below the log is a loss if the state machine needs a message in it, for example one that is not yet
acknowledged, or a dead letter. Otherwise its messages are settled. Kept files hold some of those too, for audits
and remote mirrors. Recording a loss makes the replica incomplete: it stops leading, and fetches from its peers.

Rules:

1. Kept files supply only offsets below the log's first batch. A batch is in both places between its
   copy and the deletion of its entry, and must not be returned or counted twice.
2. A read that skips a needed message fails. Otherwise a loss would look like ordinary retention.
3. No message counts as needed until a restarted state machine has replayed the committed log. Its
   older state still asks for messages that were settled, and rightly dropped, later.
4. Only the batches with a partition's highest placement number (`arrival`) are read. It rises each time the
   partition moves into the group, and an earlier time here may have left stale batches at the same offsets.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple, TypeVar

from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId
from raftq.errors import Corrupted
from raftq.log.storage.batch_index import CoveredRanges
from raftq.log.storage.kept.files import DamagedBatches
from raftq.log.storage.kept.format import PlacementKey
from raftq.log.storage.kept.needs import PartitionBounds
from raftq.log.storage.kept.store import KeptStore
from raftq.log.storage.kept.writer import STEP_BYTES
from raftq.log.storage.reading import StoredBatch
from raftq.log.storage.replay import LogContents

NO_END: Final = Offset(1 << 64)
"""An offset above all real ones."""

_Result = TypeVar("_Result")


class UnrecordedLossError(Exception):
    """A kept batch at `offset` is damaged or missing, and the caller asked not to record that.

    Moves and backups first ask whether a peer has a good copy. If none has, recording the loss on each
    replica would leave the group without a leader. To record it, pass `cause` to `KeptStore.lose`.
    """

    def __init__(self, key: PlacementKey, offset: int, cause: Corrupted | DamagedBatches) -> None:
        super().__init__(str(cause))
        self.key = key
        self.offset = offset
        self.cause = cause


class KeptBatches(NamedTuple):
    """The result of a read."""

    batches: list[StoredBatch]
    is_cut: bool
    """Whether the size limit ended the read, so that the offsets after the last batch are no gap."""


class KeptLookup:
    """Looks up batches, bounds and publish times below the log.

    Unless stated otherwise, a lookup that meets corruption records it and continues without that batch.
    """

    def __init__(self, store: KeptStore, contents: LogContents) -> None:
        self._store = store
        self._files = store.files
        self._contents = contents
        self.is_replayed: Callable[[], bool] = lambda: True
        """The host sets this. It tells whether the state machine has caught up (rule 3)."""

    @property
    def is_complete(self) -> bool:
        """Whether the kept files have every needed batch, as far as is known."""
        return self._store.is_complete

    def key(self, queue: QueueId, partition: PartitionNumber) -> PlacementKey:
        """The key of the partition's highest arrival, in the log or in the kept files (rule 4)."""
        in_log = self._contents.batches.arrival(queue, partition)
        in_files = self._files.arrival(queue, partition)
        return PlacementKey(queue, partition, max(in_log, in_files))

    def _log_start(self, queue: QueueId, partition: PartitionNumber) -> Offset:
        """The partition's first offset in the log, or `NO_END` if the log has none of its batches."""
        bounds = self._contents.batches.bounds(queue, partition)
        if bounds is None:
            return NO_END
        start, _ = bounds
        return start

    def concerns(self, queue: QueueId, partition: PartitionNumber, offset: int) -> bool:
        """Whether a read from `offset` must consult the kept files before the log."""
        return self._store.is_used and offset < self._log_start(queue, partition)

    def _recording_damage(self, look_up: Callable[[], _Result]) -> _Result:
        """Retry a lookup until it succeeds. That ends, because each try excludes the damage it met."""
        while True:
            try:
                return look_up()
            except DamagedBatches as damage:
                self._store.lose(damage)

    def batches(
        self, key: PlacementKey, start: int, stop: int, max_bytes: int, *, records_damage: bool = True
    ) -> KeptBatches:
        """Read the kept batches that overlap [start, stop), up to `max_bytes`.

        The first batch is returned whatever its size, or a reader could never get past it. The result
        may have gaps, which a reader must pass to `check_gaps` (rule 2).

        Raises: UnrecordedLossError, only without `records_damage`.
        """

        def read() -> KeptBatches:
            batches: list[StoredBatch] = []
            budget = max_bytes
            kept_stop = min(stop, self._log_start(key.queue, key.partition))
            for available in self._files.slices(key, start, kept_stop):
                # This takes at least one batch, so the budget is negative if not even that fits.
                taken = available.first_bytes(budget)
                budget -= taken.size
                fits = budget >= 0
                if fits or not batches:
                    batches += self._files.read(taken)
                left_some_out = taken.high < available.high
                if budget <= 0 or left_some_out:
                    return KeptBatches(batches, is_cut=True)
            return KeptBatches(batches, is_cut=False)

        if records_damage:
            return self._recording_damage(read)
        try:
            return read()
        except DamagedBatches as damage:
            # `bases` has the first offsets of the damaged batches. Without it, a table that describes
            # a whole range of batches (a piece) is damaged.
            offset = damage.bases[0] if damage.bases else max(start, damage.piece.start)
            raise UnrecordedLossError(key, offset, damage) from damage

    def first_needed(self, queue: QueueId, partition: PartitionNumber, start: int, stop: int) -> Offset | None:
        """The first offset in [start, stop) that must be in a kept file, or None."""
        machine = self._store.machine
        # `passing` records the group's first truncation that went past needed messages. While it is
        # None, all of those are in the log.
        if machine is None or machine.passing is None or not self.is_replayed():
            return None
        stop = min(stop, self._log_start(queue, partition))
        if start >= stop:
            return None
        needed = machine.first_needed(queue, partition, Offset(start), Offset(stop))
        if needed is None:
            return None
        expected = machine.kept_of(queue, partition)
        if expected is None:
            return None  # The partition has been deleted.
        # Storage may be ahead, with batches of an arrival that is not applied yet. Then the state
        # machine speaks of an earlier arrival, whose batches are hidden rather than lost (rule 4).
        if expected.arrival < self.key(queue, partition).arrival:
            return None
        return needed

    def check_gaps(self, key: PlacementKey, gaps: Sequence[tuple[int, int]], *, records_damage: bool = True) -> None:
        """Check that a read may skip these ranges of offsets, for which it found no batch.

        It may not skip a needed message. During a repair, it may not skip a damaged batch either, even
        a settled one: a reader or a mirror may want that, and a peer may still supply it.

        Raises: Corrupted; or, without `records_damage`, UnrecordedLossError if the loss is new.
        """
        for start, stop in gaps:
            offset = self.first_needed(key.queue, key.partition, start, stop)
            if offset is None:
                if not self._is_in_repair(key, start, stop):
                    continue
                offset = Offset(start)
            error = Corrupted(f"offset {offset} of queue {key.queue}, partition {key.partition} is missing")
            # If a repair is running, recording the loss again would undo its progress. If the log
            # has a hole, the batch may be in that hole, and the repair of the log brings it back.
            is_new_loss = self._store.is_complete and not self._contents.entries.holes
            if is_new_loss:
                if not records_damage:
                    raise UnrecordedLossError(key, offset, error)
                self._store.lose(error)
            raise error

    def _is_in_repair(self, key: PlacementKey, start: int, stop: int) -> bool:
        """Whether a repair is running, and a stored piece that overlaps these offsets has known damage."""
        if self._store.is_complete:
            return False
        return any(piece in self._files.excluded for piece in self._files.pieces(key, start, stop))

    def gaps(self, kept: PartitionBounds, end: Offset) -> Iterator[list[tuple[int, int]]]:
        """Yield, in steps, a partition's ranges without a batch that are below both `end` and the log.

        `kept` is the state machine's record of the partition. The search begins at the offset
        `kept.released`, below which the group has truncated everything.
        """
        key = PlacementKey(kept.queue, kept.partition, kept.arrival)
        # If all batches of this arrival are lost, storage does not know of it. It would take an
        # earlier arrival for the current one, and the search would end without finding the gap.
        self._contents.batches.note_arrival(key)
        stop = min(end, self._log_start(key.queue, key.partition))
        yield from self.gaps_within(key, kept.released, stop)

    def gaps_within(self, key: PlacementKey, start: int, stop: int) -> Iterator[list[tuple[int, int]]]:
        """Yield, in steps, the ranges in [start, stop) that no kept file has.

        It stops if a later arrival appears between two steps, because this one no longer matters then.
        """
        while start < stop and key == self.key(key.queue, key.partition):
            gaps = self._recording_damage(partial(self._files.gaps, key, start, stop))
            start = gaps.resume_at
            yield gaps.ranges

    def lacks_unreadable_batches(self) -> bool:
        """Whether a repair is running, and has yet to replace batches that could not be read."""
        files = self._files
        if self._store.is_complete:
            return False
        if not files.unreadable_files.isdisjoint(files.missing):
            return True
        for piece in list(files.unreadable_pieces):
            steps = self.gaps_within(piece.key, piece.start, piece.stop)
            absent = sum(stop - start for gaps in steps for start, stop in gaps)
            if piece.stop - piece.start - absent < piece.messages:
                return True
        return False

    def scrub(self) -> Iterator[int]:
        """Record a loss if a needed batch is missing. Each step yields a nominal cost in bytes."""
        machine = self._store.machine
        if machine is None or machine.passing is None:
            return
        try:
            for kept in machine.kept():
                key = PlacementKey(kept.queue, kept.partition, kept.arrival)
                # `passed` is the partition's first offset that belongs in the log. The newest batches
                # may be applied but not yet written there, and would look lost.
                for gaps in self.gaps(kept, kept.passed):
                    self.check_gaps(key, gaps)
                    yield STEP_BYTES
        except Corrupted:
            return  # One loss is enough, because the repair examines all partitions.

    def bounds(self, queue: QueueId, partition: PartitionNumber) -> tuple[Offset, Offset] | None:
        """The first offset and the one after the last, over the kept files and the log together.

        If a needed message is lost below the first stored batch, the bounds start at that message.
        A reader who starts there gets an error, instead of silently skipping it (rule 2).
        """
        bounds = self._contents.batches.bounds(queue, partition)
        if self._files.has_partition(queue, partition):
            bounds = _spanning(bounds, self._files.bounds(self.key(queue, partition)))
        if bounds is None:
            lost = self.first_needed(queue, partition, 0, NO_END)
            return None if lost is None else (lost, lost)
        start, stop = bounds
        lost = self.first_needed(queue, partition, 0, start)
        return bounds if lost is None else (lost, stop)

    def first_since(self, queue: QueueId, partition: PartitionNumber, timestamp: Micros) -> Offset | None:
        """The first offset below the log that was published at or after `timestamp`, or None."""
        key = self.key(queue, partition)
        offset = self._recording_damage(lambda: self._files.first_since(key, timestamp))
        if offset is None or offset >= self._log_start(queue, partition):
            return None
        return offset

    def published_at(self, queue: QueueId, partition: PartitionNumber, offset: Offset) -> Micros | None:
        """The publish time of the batch that holds `offset`, or of the next one below the log."""
        if not self._files.has_partition(queue, partition):
            return None
        key = self.key(queue, partition)
        stop = self._log_start(queue, partition)
        part = self._recording_damage(lambda: next(self._files.slices(key, offset, stop), None))
        if part is None:
            return None
        first_row = part.low
        return Micros(part.table.times[first_row])

    def bytes_among(self, queue: QueueId, partition: PartitionNumber, covered: CoveredRanges) -> int:
        """The size of the kept batches that lie entirely within the `covered` ranges."""
        if not self._files.has_partition(queue, partition):
            return 0
        key = self.key(queue, partition)
        return self._recording_damage(lambda: self._files.bytes_among(key, covered))

    def begin_of_newest(self, queue: QueueId, partition: PartitionNumber, size: int) -> Offset:
        """The offset at which the partition's newest `size` bytes of batches begin, or 0 if it has no more.

        The caller has already found that the batches in the log fit.
        """
        if not self._files.has_partition(queue, partition):
            return Offset(0)
        key = self.key(queue, partition)
        stop = self._log_start(queue, partition)
        budget = size - self._contents.batches.stored_bytes(queue, partition)
        return self._recording_damage(lambda: self._files.begin_of_newest(key, stop, budget))


def _spanning(one: tuple[Offset, Offset] | None, other: tuple[Offset, Offset] | None) -> tuple[Offset, Offset] | None:
    """The smallest range of offsets that contains both, where None is the empty range."""
    if one is None:
        return other
    if other is None:
        return one
    one_start, one_stop = one
    other_start, other_stop = other
    return min(one_start, other_start), max(one_stop, other_stop)
