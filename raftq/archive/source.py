"""A log archive as the source for `queue_at` and `history`."""

from collections.abc import AsyncGenerator, Iterator, Sequence
from functools import cached_property
from pathlib import Path

from raftq.archive.format import Interval, Offsets
from raftq.archive.reader import read_chain
from raftq.archive.repository import ArchiveRepository
from raftq.backup.store import Store
from raftq.client.transport.queue_info import QueueInfo
from raftq.env.stores import open_store
from raftq.errors import Corrupted, InvalidArgument, MomentOutOfRange
from raftq.ids import GroupId, Index, Micros, Offset, Partition, QueueId
from raftq.metadata.records import PastMove
from raftq.past.files import find_batch, named_queue
from raftq.past.record import RecordedLog, ReplayableRange, Start, utc
from raftq.raft.entry import Entry


class Archive:
    """A log archive as the source for `queue_at` and `history`. It needs no passphrase.

    Args:
        destination: The DEST of `raftq archive`, which may be running.

    Raises:
        InvalidArgument: It is not a log archive.
        Corrupted: Its records are too damaged to tell what it holds.
    """

    def __init__(self, destination: str | Path | Store) -> None:
        store = open_store(destination) if isinstance(destination, str | Path) else destination
        self._repository = ArchiveRepository(store)
        chain = read_chain(self._repository)
        contents = chain.contents()
        if chain.damage and not contents.queues:
            raise Corrupted(chain.damage[0].text)
        if chain.tip is None:
            raise InvalidArgument(f"{store} is not a log archive")
        self._chain = chain
        self._logs = contents.logs
        self._queues = contents.queues
        self._moment: Micros | None = None

    async def queue(self, name: str, moment: Micros | None) -> QueueInfo:
        """Internal: the queue that had this name at the given time, which also selects the logs."""
        self._moment = moment
        return named_queue(self._queues, name, moment)

    async def moves(self, queue: QueueId) -> Sequence[PastMove]:
        """Internal: the past moves of the queue's partitions."""
        return self._queues[queue].history.moves

    def record(self, group: GroupId) -> RecordedLog:
        """Internal: the log of a group, as it was before any later forced recovery."""
        saved = self._logs.get(group)
        if saved is None:
            raise InvalidArgument(f"the log archive has nothing of group {group}")
        if doubt := self._chain.doubt_about(saved):
            raise Corrupted(f"{doubt.text}, so the log of group {group} may lack its end")
        intervals = [each for each in saved.intervals if not each.is_placeholder]
        if not intervals:
            raise MomentOutOfRange(f"the log archive has pruned all of group {group}")
        line: list[Interval] = []
        for each in intervals:
            if line and each.after and each.after.kind == "fork":
                if self._moment is not None and self._moment <= each.after.log_time:
                    break
                line = [earlier for earlier in line if earlier.start.index < each.start.index]
            line.append(each)
        return _ArchivedLog(self._repository, line, saved.until)


class _ArchivedLog:
    """Ascending intervals. Each counts only up to the start of the next."""

    def __init__(self, repository: ArchiveRepository, line: list[Interval], until: Micros) -> None:
        self._repository = repository
        self._line = line
        self._until = until
        self._offsets: dict[int, Offsets] = {}

    @cached_property
    def _stops(self) -> list[Index]:
        return [*(each.start.index for each in self._line[1:]), self._line[-1].end.index]

    async def extent(self) -> ReplayableRange:
        first, starts = self._line[0], tuple(each.start for each in self._line)
        return ReplayableRange(first.group, starts, first.since, self._stops[-1], self._until)

    async def snapshot(self, start: Start) -> Iterator[bytes]:
        return self._repository.snapshot(next(each for each in self._line if each.start == start))

    async def entries(self, start: Start, stop: Index) -> AsyncGenerator[Entry, None]:
        for interval, end in zip(self._line, self._stops, strict=True):
            if end <= start.index or start.index >= stop:
                continue
            if interval.start == start:
                for entry in self._read(interval, min(end, stop)):
                    yield entry
                    start = Start(entry.index, entry.log_time, entry.chain)
            if start.index < min(end, stop):
                later = next(
                    each
                    for each in self._line
                    if each.start.index >= start.index and each.start != start
                )
                raise MomentOutOfRange(
                    f"the log archive has a gap in group {interval.group}, from entry {start.index} "
                    f"({utc(start.log_time)}) to entry {later.start.index} ({utc(later.since)})"
                )

    def _read(self, interval: Interval, stop: Index) -> Iterator[Entry]:
        for entry in self._repository.entries(interval):
            if entry.index > stop:
                return
            yield entry

    async def find(self, queue: QueueId, partition: Partition, offset: Offset) -> Entry | None:
        """Raises: Corrupted only if no intact interval has the message."""
        damage: list[Corrupted] = []

        def candidates() -> Iterator[Entry]:
            for each, stop in zip(self._line, self._stops, strict=True):
                try:
                    if self._may_hold(each, queue, partition, offset):
                        yield from self._read(each, stop)
                except Corrupted as error:
                    damage.append(error)

        found = find_batch(candidates(), queue, partition, offset)
        if found is None and damage:
            raise damage[0]
        return found

    def _may_hold(self, interval: Interval, queue: int, partition: int, offset: int) -> bool:
        if interval.number not in self._offsets:
            try:
                self._offsets[interval.number] = self._repository.offsets(interval)
            except Corrupted:  # The entries can still be intact.
                self._offsets[interval.number] = Offsets()
        return self._offsets[interval.number].may_hold(queue, partition, offset)
