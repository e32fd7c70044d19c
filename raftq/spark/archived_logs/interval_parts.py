"""Defines `IntervalPart`, the unit in which a log archive is read: an interval without its lost entries.

An archive stores each Raft group's log as intervals: a snapshot and the entries after it.

After a restore or a forced recovery, a group's log forks: the cluster goes on from an earlier entry, and
reuses the indexes after it. The archive keeps the old entries, which are then lost:

    interval 1   1 2 3 4      a part with last = 2; entries 3 and 4 are lost
    interval 2           5 6  a part that is lost as a whole
    interval 3       3 4 5    the fork, which starts after entry 2

Lost entries are kept out of tables and of an audit's joined history, where their indexes and offsets would
appear twice.

The archive also records until when a group was idle after its last entry, so an interval's window of time can reach
further than its entries. Reads and audits report gaps by these windows:

    entries   1 2 3      4 5                  9 10
    windows   [first][---second---]  (gap)  [third------]

The archiver notes a break in `ArchivedInterval.after`. It is a *gap* if the cluster had compacted the next entries,
and a *fork* if the cluster went on with another log, as after a restore. Intervals that fail to join
without such a note are reported too, or rewritten metadata could hide a gap by leaving it unmentioned.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftq.archive.contents import GroupLog
from raftq.archive.group_writer import describe_break
from raftq.archive.record_format import ArchivedInterval, LogBreak, OffsetRange
from raftq.archive.repository import ArchiveRepository, is_missing
from raftq.base.env.threads import map_on_threads
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.errors import Corrupted, InvalidArgument
from raftq.log.log_replay import AppliedCommand, Replay
from raftq.log.raft.entry import Entry
from raftq.past.log_events import partitions_in_service
from raftq.past.recorded_log import Start, utc
from raftq.spark.audit_report import Span
from raftq.spark.logs.event_scan import steps_of
from raftq.spark.logs.log_rows import entry_publishes
from raftq.spark.logs.read_plan import ArchivedChunk

_THREADS: Final = 16

_Partitions = Mapping[tuple[int, int], Partition]
"""By queue id and partition."""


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


class IntervalWindow(NamedTuple):
    """A span of log time in which the group has no other entries than those of the interval."""

    interval: ArchivedInterval
    since: int
    until: int


class Discontinuity(NamedTuple):
    """An interval that does not continue the one before it. The archive is in doubt from `since` to `until`."""

    text: str
    since: int
    until: int
    span: Span | None = None
    """What the timeline shows for it: the time of which the archive has nothing, if that is known."""
    is_missing: bool = True
    """True if entries are missing, and False if the two intervals contradict each other."""


class ArchivedLogLayout(NamedTuple):
    """A group's archived log over time: one window for each interval, in order and without overlaps."""

    windows: list[IntervalWindow]
    discontinuities: list[Discontinuity]


def lay_out(log: GroupLog) -> ArchivedLogLayout:
    layout = ArchivedLogLayout(windows=[], discontinuities=[])
    intervals = log.intervals
    # A log without any entry has no `since`, and gets an empty window at its end. From here the time
    # only moves forward, so an interval that claims an earlier one cannot slip out of the audited span.
    reached: int = log.since if log.since != 0 else log.until
    for position, interval in enumerate(intervals):
        previous = intervals[position - 1] if position else None
        discontinuity = _discontinuity(previous, intervals, position, log.first)
        if discontinuity is not None:
            layout.discontinuities.append(discontinuity)
            resumes_at = discontinuity.span.until if discontinuity.span else interval.since
            reached = max(reached, resumes_at)
        is_last = position == len(intervals) - 1
        until = log.until if is_last else _complete_until(interval, intervals[position + 1])
        window = IntervalWindow(interval, since=reached, until=max(until, reached))
        layout.windows.append(window)
        reached = window.until
    return layout


def begins_late(oldest: ArchivedInterval) -> bool:
    """Whether a group's earlier history is absent, so that the archive claims nothing about that time."""
    was_pruned = oldest.number > 1
    # A group that is newer than the archive may be compacted before its first copy. The archiver then
    # records a gap since the group's creation. That is reported with its times, and earlier times stay proven.
    has_recorded_gap = oldest.after is not None
    was_compacted_before_archiving = oldest.start.index > 0 and not has_recorded_gap
    return was_pruned or was_compacted_before_archiving


def _complete_until(interval: ArchivedInterval, following: ArchivedInterval) -> int:
    """The log time up to which it is known that no entry came after the interval's last."""
    if following.after and following.after.index == interval.end.index:
        # The break says until when the archiver had seen the group idle.
        return max(following.after.log_time, interval.end.log_time)
    if following.after is None and following.start == interval.end:
        return following.since
    return interval.end.log_time


def _discontinuity(
    previous: ArchivedInterval | None, intervals: Sequence[ArchivedInterval], position: int, first_number: int
) -> Discontinuity | None:
    """Describe how the interval at `position` fails to join `previous`, or return None if it joins.

    Pruning explains only the missing intervals whose numbers are below `first_number`.
    """
    interval = intervals[position]
    if previous is None and interval.number > first_number:
        text = (
            f"group {interval.group}: the intervals before {utc(interval.since)} are missing, and no prune explains it"
        )
        return Discontinuity(text, since=0, until=interval.since)
    if interval.after is not None:
        return _recorded_break(previous, intervals[position:], interval.after)
    if previous is None or previous.end == interval.start:
        return None
    return _unrecorded_break(previous, interval)


def _recorded_break(
    previous: ArchivedInterval | None, resumed: Sequence[ArchivedInterval], after: LogBreak
) -> Discontinuity:
    interval = resumed[0]
    last_seen_at = _complete_until(previous, interval) if previous else after.log_time
    if after.kind == "gap":
        resumes_at = max(last_seen_at, interval.since)
        span = Span(interval.group, "gap", since=last_seen_at, until=resumes_at)
    else:
        # The old log may have grown, unseen, until the first entry of the new one. If a restore was undone, the
        # new one begins with older entries, so the first later time that the records name counts.
        times = (time for each in resumed for time in (each.since, each.first_time, each.end.log_time))
        first_later = next((time for time in times if time > last_seen_at), last_seen_at)
        resumes_at = max(first_later, interval.first_time)
        span = Span(interval.group, "lost", since=last_seen_at, until=resumes_at)
    return Discontinuity(
        text=describe_break(interval, after),
        # A fork can begin at an earlier entry, and puts all that followed that entry in doubt.
        since=min(last_seen_at, interval.since),
        until=resumes_at,
        span=span,
    )


def _unrecorded_break(previous: ArchivedInterval, interval: ArchivedInterval) -> Discontinuity:
    """Describe a break without a note. The archiver never writes one, so metadata was lost or rewritten."""
    group = interval.group
    end = previous.end
    if end.index < interval.start.index:
        text = (
            f"group {group}: gap from {utc(end.log_time)} to {utc(interval.since)}: no interval has the "
            f"entries {end.index + 1} to {interval.start.index}"
        )
        gap = Span(group, "gap", since=end.log_time, until=interval.since)
        return Discontinuity(text, since=gap.since, until=gap.until, span=gap)
    return Discontinuity(
        text=f"group {group}: interval {interval.number} does not begin where the one before it ends",
        since=min(end.log_time, interval.since),
        until=max(end.log_time, interval.since),
        is_missing=False,
    )


class SurvivingParts(NamedTuple):
    """A group's parts without the lost entries, and the description of each loss."""

    parts: list[IntervalPart]
    losses: list[Discontinuity]


def cut_at_unseen_forks(parts: Sequence[IntervalPart]) -> SurvivingParts:
    """Cut the lost entries off a group's parts. Nothing is read unless entries are missing between two parts.

    If a cluster is restored, and compacts its new log before the archiver returns, the archive resumes at a later
    snapshot. It then cannot tell which of the old entries the cluster has kept. But an entry that published an
    offset which that snapshot has not reached yet, or has jumped over, is surely lost, and so is all that followed it.
    Those are cut off, or lost messages would appear. A part (`IntervalPart`) is a snapshot and the entries after it.
    """
    kept: list[IntervalPart] = []
    losses = []
    for part in parts:
        if kept and kept[-1].last != part.start.index:
            lost = _first_lost_entry(kept, part)
            if lost is not None:
                shortened = (cut(earlier, lost.index - 1) for earlier in kept)
                kept = [earlier for earlier in shortened if not earlier.is_lost]
                text = (
                    f"group {part.group}: the entries from {lost.index} ({utc(lost.log_time)}) on "
                    "were lost, as after a forced recovery or a restore"
                )
                until = max(part.interval.since, lost.log_time + 1)
                losses.append(Discontinuity(text, since=lost.log_time, until=until))
        kept.append(part)
    return SurvivingParts(kept, losses)


def _first_lost_entry(earlier: Sequence[IntervalPart], resumed: IntervalPart) -> Entry | None:
    try:
        machine = resumed.begin_replay().machine
    except Corrupted:
        return None
    partitions: _Partitions = {(each.queue, each.number): each for each in partitions_in_service(machine)}
    for part, ranges in with_indexed_offsets(earlier):
        may_be_ahead = ranges is None or any(
            _is_lost(partitions.get((stored.queue, stored.partition)), stored.stop) for stored in ranges
        )
        if may_be_ahead:
            # The read that follows reports any damage.
            with suppress(Corrupted):
                for entry in part.entries():
                    if _publishes_beyond(entry, partitions):
                        return entry
    return None


def _publishes_beyond(entry: Entry, partitions: _Partitions) -> bool:
    for stamp, _data, _is_compacted in entry_publishes(entry):
        stop = stamp.base_offset + stamp.count
        # A partition's cancelled move to this group can leave higher offsets in the log than the partition has.
        if not stamp.is_imported and _is_lost(partitions.get((stamp.queue, stamp.partition)), stop):
            return True
    return False


def _is_lost(partition: Partition | None, stop: int) -> bool:
    """Whether the partition has had no message just below this offset."""
    return partition is not None and (stop > partition.next_offset or partition.jumps.has_lost(stop))
