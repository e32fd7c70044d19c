"""Defines `IntervalPart`, the unit in which a log archive is read: an interval without its lost entries.

An archive stores each Raft group's log as intervals: a snapshot and the entries after it.

After a restore or a forced recovery, a group's log forks: the cluster goes on from an earlier entry, and
reuses the indexes after it. The archive keeps the old entries, which are then lost:

    interval 1   1 2 3 4      a part with last = 2; entries 3 and 4 are lost
    interval 2           5 6  a part that is lost as a whole
    interval 3       3 4 5    the fork, which starts after entry 2

Lost entries are kept out of tables and of an audit's joined history, where their indexes and offsets would
appear twice.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from raftq.archive.format import ArchivedInterval, OffsetRange
from raftq.archive.repository import ArchiveRepository, is_missing
from raftq.base.env.offload import map_on_threads
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import Corrupted, InvalidArgument
from raftq.log.log_replay import AppliedCommand, Replay
from raftq.log.raft.entry import Entry
from raftq.past.record import Start, utc
from raftq.spark.logs.events import steps_of
from raftq.spark.logs.plan import ArchivedChunk

_THREADS: Final = 16


class PartKey(NamedTuple):
    """Names an interval by its Raft group and its number."""

    group: int
    number: int

    @classmethod
    def of(cls, interval: ArchivedInterval) -> "PartKey":
        return cls(group=interval.group, number=interval.number)


class IntervalPart(NamedTuple):
    """A range of an interval's entries. It implements `Interval` and `AuditedInterval`, and is sent to executors."""

    repository: ArchiveRepository
    interval: ArchivedInterval
    last: int
    """The index of the last entry that is read. It is below the interval's end if a fork has cut it."""
    is_lost: bool = False
    """Whether the cluster has kept none of the interval's entries."""
    first: int = 0
    """Entries below this index are left out. Only `lost_entries` sets it."""

    @property
    def key(self) -> PartKey:
        return PartKey.of(self.interval)

    @property
    def group(self) -> int:
        return self.interval.group

    @property
    def start(self) -> Start:
        return self.interval.start

    @property
    def is_locked(self) -> bool:
        """Whether it is encrypted and there is no passphrase, so that only checksums can be verified."""
        return not self.repository.key and any(file.is_encrypted for file in self.interval.files)

    def snapshot(self) -> Iterable[bytes]:
        return self.repository.snapshot(self.interval)

    def entries(self) -> Iterator[Entry]:
        entries = self.repository.entries(self.interval)
        return (entry for entry in entries if self.first <= entry.index <= self.last)

    def begin_replay(self) -> Replay[QueueMachine]:
        """The state of a queue group at the interval's start. Raises: Corrupted."""
        machine = QueueMachine()
        if self.start.index > 0:
            machine.restore(iter(self.snapshot()))
        return Replay(machine, self.start.index, self.start.log_time)

    def replay(self) -> tuple[Replay[QueueMachine], Iterator[AppliedCommand]]:
        replay = self.begin_replay()
        return replay, steps_of(replay, self.entries())

    def chunk(self) -> ArchivedChunk:
        return ArchivedChunk(
            group=self.group,
            directory=str(self.repository.store),
            size=self.interval.entry_bytes,
            only=range(self.start.index + 1, self.last + 1),
            entries=self._entries_or_gap,
        )

    def _entries_or_gap(self) -> Iterator[Entry]:
        try:
            yield from self.entries()
        except Corrupted as error:
            raise self.as_gap(error) from error

    def as_gap(self, error: Corrupted) -> Corrupted:
        """The error, with the time that the part covers. Raises: what `check_archive_is_visible` raises."""
        self.check_archive_is_visible()
        interval = self.interval
        text = f"gap from {utc(interval.since)} to {utc(interval.end.log_time)}: {error}"
        if is_missing(error):
            text += " (if the archiver has just pruned it, choose a later start)"
        return Corrupted(text)

    def check_archive_is_visible(self) -> None:
        """Raise InvalidArgument on an executor that lacks the archive, which would report every file as missing."""
        if not self.repository.exists():
            raise InvalidArgument(f"an executor does not see {self.repository.store}; use a shared directory, or S3")

    def lost_entries(self) -> "IntervalPart | None":
        """The entries that the cluster went on without: all, those after `last`, or None."""
        end = self.interval.end.index
        if self.is_lost:
            return self._replace(first=0, last=end)
        if self.last == end:
            return None
        return self._replace(first=self.last + 1, last=end)


def parts_of(repository: ArchiveRepository, intervals: Iterable[ArchivedInterval]) -> list[IntervalPart]:
    """One part for each interval of a group, in order. Those that are not lost do not overlap."""
    parts: list[IntervalPart] = []
    for interval in intervals:
        if parts and _replaces_entries(interval, parts[-1]):
            last_surviving = _last_surviving_index(interval)
            parts = [cut(part, last_surviving) for part in parts]
        parts.append(IntervalPart(repository, interval, last=interval.end.index))
    return parts


def _replaces_entries(interval: ArchivedInterval, previous: IntervalPart) -> bool:
    is_fork = interval.after is not None and interval.after.kind == "fork"
    return is_fork or interval.start.index < previous.last


def _last_surviving_index(fork: ArchivedInterval) -> int:
    """The index at which the old log is cut."""
    starts_in_old_log = fork.after is not None and fork.start.log_time <= fork.after.log_time
    if starts_in_old_log:
        return fork.start.index
    # The entry at the fork's start belongs to the new log. If the old log ended at the same index, the join
    # would take the two for neighbors, and report that their hash chains differ.
    return fork.start.index - 1


def cut(part: IntervalPart, last: int) -> IntervalPart:
    """The part without its entries after the index `last`."""
    if part.start.index >= last:
        return part._replace(is_lost=True)
    return part._replace(last=min(part.last, last))


def indexed_offsets(part: IntervalPart) -> Sequence[OffsetRange] | None:
    """The range of offsets that the interval stores of each partition. None if only reading it can tell."""
    try:
        return part.repository.offsets(part.interval).offsets
    except Corrupted:
        # That file is only an index. The entries can still be intact.
        return None


def with_indexed_offsets(parts: Sequence[IntervalPart]) -> Iterator[tuple[IntervalPart, Sequence[OffsetRange] | None]]:
    """Each part with its `indexed_offsets`, which are fetched several at a time."""
    return zip(parts, map_on_threads(indexed_offsets, parts, _THREADS), strict=True)
