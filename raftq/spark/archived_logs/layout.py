"""Works out which time each interval of an archived Raft log covers, and finds where intervals do not join.

Reads and audits of an archive use this to report gaps.

An interval is a snapshot and the entries after it. The archive also records until when the group was idle
after its last entry, so an interval's window of time can reach further than its entries:

    entries   1 2 3      4 5                  9 10
    windows   [first][---second---]  (gap)  [third------]

The archiver notes a break in `ArchivedInterval.after`. It is a *gap* if the cluster had compacted the next entries,
and a *fork* if the cluster went on with another log, as after a restore. Intervals that fail to join
without such a note are reported too, or rewritten metadata could hide a gap by leaving it unmentioned.
"""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.archive.contents import GroupLog
from raftq.archive.format import ArchivedInterval, LogBreak
from raftq.archive.writer import describe_break
from raftq.past.record import utc
from raftq.spark.timeline import Span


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
