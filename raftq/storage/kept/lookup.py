"""Joins the kept files with the log: they supply a partition's offsets below its first batch there.

A gap among them is either settled messages or a loss. The state machine tells which.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final, TypeVar

from raftq.errors import Corrupted
from raftq.ids import Micros, Offset, Partition, QueueId
from raftq.storage.kept.files import DamagedBatches
from raftq.storage.kept.format import Key
from raftq.storage.kept.needs import Stored
from raftq.storage.kept.store import KeptStore
from raftq.storage.kept.writer import STEP_BYTES
from raftq.storage.reading import StoredBatch
from raftq.storage.replay import LogContents

NO_END: Final = Offset(1 << 64)

_Result = TypeVar("_Result")


class UnrecordedLossError(Exception):
    """A kept batch at `offset` is damaged or missing. Passing `cause` to `KeptStore.lose` records that."""

    def __init__(self, key: Key, offset: int, cause: Corrupted | DamagedBatches) -> None:
        super().__init__(str(cause))
        self.key, self.offset, self.cause = key, offset, cause


class KeptLookup:
    """Lookups below the log. Unless stated otherwise, they record corruption and continue without the batch."""

    def __init__(self, store: KeptStore, contents: LogContents) -> None:
        self._store = store
        self._files = store.files
        self._contents = contents
        self.is_replayed: Callable[[], bool] = lambda: True
        """Set by the host. Until a restarted state machine has caught up, it needs messages that are gone."""

    @property
    def is_complete(self) -> bool:
        return self._store.is_complete

    def key(self, queue: QueueId, partition: Partition) -> Key:
        """That of the partition's highest stored arrival."""
        in_log = self._contents.batches.arrival(queue, partition)
        return Key(queue, partition, max(in_log, self._files.arrival(queue, partition)))

    def _log_start(self, queue: QueueId, partition: Partition) -> Offset:
        bounds = self._contents.batches.bounds(queue, partition)
        return NO_END if bounds is None else bounds[0]

    def concerns(self, queue: QueueId, partition: Partition, offset: int) -> bool:
        return self._store.is_used and offset < self._log_start(queue, partition)

    def _recording(self, look_up: Callable[[], _Result]) -> _Result:
        while True:
            try:
                return look_up()
            except DamagedBatches as damage:
                self._store.lose(damage)

    def batches(
        self, key: Key, start: int, stop: int, max_bytes: int, *, records_damage: bool = True
    ) -> tuple[list[StoredBatch], bool]:
        """Batches as from `GroupLog.batches`, with unchecked gaps, and whether `max_bytes` ended them."""

        def read() -> tuple[list[StoredBatch], bool]:
            found, room = list[StoredBatch](), max_bytes
            for whole in self._files.slices(key, start, min(stop, self._log_start(*key[:2]))):
                part = whole.first_bytes(room)
                room -= sum(part.table.lengths[part.low : part.high])
                if room >= 0 or not found:
                    found += self._files.read(part)
                if room <= 0 or part.high < whole.high:
                    return found, True
            return found, False

        try:
            return self._recording(read) if records_damage else read()
        except DamagedBatches as damage:
            offset = damage.bases[0] if damage.bases else max(start, damage.piece.start)
            raise UnrecordedLossError(key, offset, damage) from damage

    def first_needed(
        self, queue: QueueId, partition: Partition, start: int, stop: int
    ) -> Offset | None:
        """The first offset in [start, stop) that should be in a kept file."""
        machine = self._store.machine
        if machine is None or machine.passing is None or not self.is_replayed():
            return None
        stop = min(stop, self._log_start(queue, partition))
        found = (
            machine.first_needed(queue, partition, Offset(start), Offset(stop))
            if start < stop
            else None
        )
        kept = None if found is None else machine.kept_of(queue, partition)
        return found if kept is not None and kept.arrival >= self.key(queue, partition)[2] else None

    def check_gaps(
        self, key: Key, gaps: Sequence[tuple[int, int]], *, records_damage: bool = True
    ) -> None:
        """Raises: Corrupted, or else UnrecordedLossError, if a message in these ranges is needed.

        During a repair, so is any damaged one: a reader or a mirror may want it, and a peer may have it.
        """
        for gap in gaps:
            offset = self.first_needed(key[0], key[1], *gap)
            if offset is None and not self._is_in_repair(key, *gap):
                continue
            offset = Offset(gap[0]) if offset is None else offset
            error = Corrupted(f"offset {offset} of queue {key[0]}, partition {key[1]} is missing")
            if self._store.is_complete and not self._contents.entries.holes:
                if not records_damage:
                    raise UnrecordedLossError(key, offset, error)
                self._store.lose(error)
            raise error

    def _is_in_repair(self, key: Key, start: int, stop: int) -> bool:
        pieces = () if self._store.is_complete else self._files.pieces(key, start, stop)
        return any(piece in self._files.excluded for piece in pieces)

    def gaps(self, kept: Stored, end: Offset) -> Iterator[list[tuple[int, int]]]:
        """A partition's unreleased ranges below the log that have no batch, in steps."""
        key = Key(kept.queue, kept.partition, kept.arrival)
        self._contents.batches.note_arrival(key)
        yield from self.gaps_within(key, kept.released, min(end, self._log_start(*key[:2])))

    def gaps_within(self, key: Key, start: int, stop: int) -> Iterator[list[tuple[int, int]]]:
        """The ranges in [start, stop) that no kept file has, in steps."""

        def step() -> tuple[list[tuple[int, int]], int]:
            return self._files.gaps(key, start, stop)

        while start < stop and key == self.key(*key[:2]):
            found, start = self._recording(step)
            yield found

    def scrub(self) -> Iterator[int]:
        """Compare the files with what the state machine needs."""
        machine = self._store.machine
        if machine is None or machine.passing is None:
            return
        try:
            for kept in machine.kept():
                # The newest batches may be applied, but still on their way to the log.
                for gaps in self.gaps(kept, kept.passed):
                    self.check_gaps(Key(kept.queue, kept.partition, kept.arrival), gaps)
                    yield STEP_BYTES
        except Corrupted:
            return  # The repair examines all partitions.

    def bounds(self, queue: QueueId, partition: Partition) -> tuple[Offset, Offset] | None:
        """Of the files and the log together. They include a lost start, so that reading it fails."""
        found = self._contents.batches.bounds(queue, partition)
        if self._files.runs and (kept := self._files.bounds(self.key(queue, partition))):
            found = (min(kept[0], found[0]), max(kept[1], found[1])) if found else kept
        lost = self.first_needed(queue, partition, 0, found[0] if found else NO_END)
        return found if lost is None else (lost, found[1] if found else lost)

    def first_since(self, queue: QueueId, partition: Partition, timestamp: Micros) -> Offset | None:
        key = self.key(queue, partition)
        found = self._recording(lambda: self._files.first_since(key, timestamp))
        return None if found is None or found >= self._log_start(queue, partition) else found

    def published_at(self, queue: QueueId, partition: Partition, offset: Offset) -> Micros | None:
        if (queue, partition) not in self._files.runs:
            return None
        key, stop = self.key(queue, partition), self._log_start(queue, partition)
        part = self._recording(lambda: next(self._files.slices(key, offset, stop), None))
        return None if part is None else Micros(part.table.times[part.low])

    def begin_of_newest(self, queue: QueueId, partition: Partition, size: int) -> Offset:
        """For a partition whose batches in the log all fit in `size` bytes."""
        if (queue, partition) not in self._files.runs:
            return Offset(0)
        key, stop = self.key(queue, partition), self._log_start(queue, partition)
        size -= self._contents.batches.stored_bytes(queue, partition)
        return self._recording(lambda: self._files.begin_of_newest(key, stop, size))
