"""A log archive as the source for `queue_at` and `history`.

The archive has each group's log as intervals: a snapshot, and the entries after it. They need not form
one log. After a gap, entries are missing. After a fork, the cluster went on from an earlier entry, as
after a forced recovery, and the archive has two versions of the indexes that follow.

Rules:

1. One version is read: the old one for a time up to the fork, and otherwise the new one. Mixing them would
   give a state that the cluster never had. A time between the archiver's last look at the old version and the
   first entry of the new one is refused: the old version may have grown until then. So is any earlier time,
   once the old version is pruned.
2. A replay that reaches a gap fails, and so does a log whose end a damaged record may have named. Either
   would otherwise give a wrong result without a warning.
"""

from collections.abc import AsyncGenerator, Iterator, Sequence
from functools import cached_property
from pathlib import Path

from raftq.archive.format import ArchivedInterval, IntervalOffsets, LogBreak
from raftq.archive.reader import read_chain
from raftq.archive.repository import ArchiveRepository
from raftq.base.ids import GroupId, Index, Micros, Offset, PartitionNumber, QueueId
from raftq.broker.metadata.records import PastMove
from raftq.client.transport.queue_info import QueueInfo
from raftq.copies.backup.store import Store
from raftq.copies.stores.opening import open_store
from raftq.errors import Corrupted, InvalidArgument, MomentOutOfRange
from raftq.log.raft.entry import Entry
from raftq.past.files import find_batch, named_queue
from raftq.past.record import RecordedLog, ReplayableRange, Start, utc


class Archive:
    """A log archive as the source for `queue_at` and `history`. It needs no passphrase.

    Args:
        destination: The DEST of `raftq archive`, which may be running.

    Raises:
        InvalidArgument: It is not a log archive.
        Corrupted: Its records are too damaged to tell what it holds.
    """

    def __init__(self, destination: str | Path | Store) -> None:
        store = open_store(destination) if isinstance(destination, (str, Path)) else destination
        self._repository = ArchiveRepository(store)
        chain = read_chain(self._repository)
        contents = chain.contents()
        if chain.damage and not contents.queues:
            raise Corrupted(chain.damage[0].text)
        if chain.tip is None:
            raise InvalidArgument(f"{store} is not a log archive")
        self._chain = chain
        self._logs = contents.logs
        self._contents = contents
        self._moment: Micros | None = None

    async def queue(self, name: str, moment: Micros | None) -> QueueInfo:
        """Internal: the queue that had this name at the given time, which also selects the logs."""
        self._moment = moment
        return named_queue(self._contents.queues_at(moment), name, moment)

    async def moves(self, queue: QueueId) -> Sequence[PastMove]:
        """Internal: the past moves of the queue's partitions."""
        return self._contents.queues_at(self._moment)[queue].history.moves

    def record(self, group: GroupId) -> RecordedLog:
        """Internal: the log of a group, as it was before any later forced recovery."""
        log = self._logs.get(group)
        if log is None:
            raise InvalidArgument(f"the log archive has nothing of group {group}")
        # A record is a file of the archive's hash chain, which names the files of entries.
        if (damage := self._chain.doubt_about(log)) is not None:
            raise Corrupted(f"{damage.text}, so the log of group {group} may lack its end")
        # A placeholder has no files. It only marks where a wholly pruned log ended.
        intervals = [interval for interval in log.intervals if not interval.is_placeholder]
        if not intervals:
            raise MomentOutOfRange(f"the log archive has pruned all of group {group}")
        return _ArchivedLog(self._repository, _version_at(self._repository, intervals, self._moment), log.until)


def _version_at(
    repository: ArchiveRepository, intervals: list[ArchivedInterval], moment: Micros | None
) -> list[ArchivedInterval]:
    """Select the intervals of the log that the cluster had at this time or, for None, has now."""
    selected: list[ArchivedInterval] = []
    for position, interval in enumerate(intervals):
        after = interval.after  # The gap or fork before it, if any.
        if after is not None and after.kind == "fork":
            if moment is not None and moment <= after.log_time:
                if selected:
                    break
                raise MomentOutOfRange(
                    f"the log archive has pruned group {interval.group} up to {utc(after.log_time)}, when the "
                    "cluster went on with another log, as after a forced recovery or a restore"
                )
            if moment is not None:
                _check_is_seen(moment, interval, after, _resumed_at(repository, intervals[position:], after))
            selected = [older for older in selected if older.start.index < interval.start.index]
        selected.append(interval)
    return selected


def _resumed_at(repository: ArchiveRepository, intervals: list[ArchivedInterval], fork: LogBreak) -> Micros:
    """The new version's first log time after a fork, or 0. It has earlier entries too if a restore was undone."""
    for interval in intervals:
        for log_time in interval.start.log_time, interval.first_time:
            if log_time > fork.log_time:
                return log_time
        if interval.end.log_time > fork.log_time:
            return next(entry.log_time for entry in repository.entries(interval) if entry.log_time > fork.log_time)
    return Micros(0)


def _check_is_seen(moment: Micros, interval: ArchivedInterval, fork: LogBreak, resumes_at: Micros) -> None:
    """Raise MomentOutOfRange for a time of which the archive has neither version of the log (rule 1)."""
    if fork.log_time < moment < resumes_at:
        raise MomentOutOfRange(
            f"the log archive has a gap in group {interval.group}, from {utc(fork.log_time)} to {utc(resumes_at)}, "
            "when the cluster went on with another log, as after a forced recovery or a restore"
        )


class _ArchivedLog:
    """One version of a group's log, from intervals whose starts ascend. It implements `RecordedLog`."""

    def __init__(self, repository: ArchiveRepository, intervals: list[ArchivedInterval], until: Micros) -> None:
        self._repository = repository
        self._intervals = intervals
        self._until = until
        self._offsets: dict[int, IntervalOffsets] = {}

    @cached_property
    def _stops(self) -> list[Index]:
        """For each interval, the index up to which it must supply the entries: the start of the next.

        That is before its end if a fork has replaced its tail, and beyond its end if a gap follows.
        """
        next_starts = [interval.start.index for interval in self._intervals[1:]]
        return [*next_starts, self._intervals[-1].end.index]

    async def extent(self) -> ReplayableRange:
        oldest = self._intervals[0]
        return ReplayableRange(
            group=oldest.group,
            starts=tuple(interval.start for interval in self._intervals),
            since=oldest.since,
            last=self._stops[-1],
            until=self._until,
        )

    async def snapshot(self, start: Start) -> Iterator[bytes]:
        matching = (interval for interval in self._intervals if interval.start == start)
        return self._repository.snapshot(next(matching))

    async def entries(self, start: Start, stop: Index) -> AsyncGenerator[Entry]:
        reached = start
        for interval, interval_stop in zip(self._intervals, self._stops, strict=True):
            needed_through = min(interval_stop, stop)
            if reached.index >= needed_through:
                continue
            # The comparison includes the hash chain, so an interval of another log never continues this one.
            if interval.start == reached:
                for entry in self._read(interval, needed_through):
                    yield entry
                    reached = Start(entry.index, entry.log_time, entry.chain)
            if reached.index < needed_through:
                raise self._gap_after(reached, interval.group)

    def _gap_after(self, reached: Start, group: GroupId) -> MomentOutOfRange:
        resumed = next(
            interval
            for interval in self._intervals
            if interval.start.index >= reached.index and interval.start != reached
        )
        return MomentOutOfRange(
            f"the log archive has a gap in group {group}, from entry {reached.index} "
            f"({utc(reached.log_time)}) to entry {resumed.start.index} ({utc(resumed.since)})"
        )

    def _read(self, interval: ArchivedInterval, stop: Index) -> Iterator[Entry]:
        for entry in self._repository.entries(interval):
            if entry.index > stop:
                return
            yield entry

    async def find(self, queue: QueueId, partition: PartitionNumber, offset: Offset) -> Entry | None:
        """Find the entry that published a message.

        Raises: Corrupted if no intact interval has the message, and a damaged one might.
        """
        errors: list[Corrupted] = []

        def candidates() -> Iterator[Entry]:
            for interval, stop in zip(self._intervals, self._stops, strict=True):
                try:
                    if self._may_hold(interval, queue, partition, offset):
                        yield from self._read(interval, stop)
                except Corrupted as error:
                    errors.append(error)

        entry = find_batch(candidates(), queue, partition, offset)
        if entry is None and errors:
            raise errors[0]
        return entry

    def _may_hold(self, interval: ArchivedInterval, queue: int, partition: int, offset: int) -> bool:
        if interval.number not in self._offsets:
            try:
                self._offsets[interval.number] = self._repository.offsets(interval)
            except Corrupted:
                # The file of offsets is only an index. The entries can still be intact, so they are searched.
                self._offsets[interval.number] = IntervalOffsets()
        return self._offsets[interval.number].may_hold(queue, partition, offset)
