"""The times that each interval of a group covers, and the places where intervals do not join."""

from typing import NamedTuple

from raftq.archive.contents import GroupLog
from raftq.archive.format import Interval
from raftq.archive.writer import describe_break
from raftq.past.record import utc
from raftq.spark.timeline import Span


class Window(NamedTuple):
    """The group has no other entries in this time than those of the interval."""

    interval: Interval
    since: int
    until: int


class Discontinuity(NamedTuple):
    """An interval that does not continue the one before it. The archive is in doubt from `since` to `until`."""

    group: int
    text: str
    since: int
    until: int
    span: Span | None = None
    """The time of which the archive has nothing."""
    is_missing: bool = True
    """If not, the two intervals contradict each other."""


class Layout(NamedTuple):
    """There is one window for each interval, in order."""

    windows: list[Window]
    discontinuities: list[Discontinuity]


def lay_out(log: GroupLog) -> Layout:
    layout = Layout([], [])
    intervals = log.intervals
    reached: int = log.since or log.until
    for position, interval in enumerate(intervals):
        previous = intervals[position - 1] if position else None
        is_last = position == len(intervals) - 1
        if found := _discontinuity(previous, interval, log.first):
            layout.discontinuities.append(found)
            reached = max(reached, found.span.until if found.span else interval.since)
        until = log.until if is_last else _complete_until(interval, intervals[position + 1])
        layout.windows.append(Window(interval, reached, max(until, reached)))
        reached = max(until, reached)
    return layout


def _complete_until(interval: Interval, following: Interval) -> int:
    """Up to this time, no entry came after the interval's last."""
    if following.after and following.after.index == interval.end.index:
        return max(following.after.log_time, interval.end.log_time)
    if following.after is None and following.start == interval.end:
        return following.since
    return interval.end.log_time


def _discontinuity(
    previous: Interval | None, interval: Interval, first_number: int
) -> Discontinuity | None:
    group, start, since = interval.group, interval.start, interval.since
    if previous is None and interval.number > first_number:
        text = f"group {group}: the intervals before {utc(since)} are missing, and no prune explains it"
        return Discontinuity(group, text, 0, since)
    if after := interval.after:
        text = describe_break(interval, after)
        last_seen = _complete_until(previous, interval) if previous else after.log_time
        if after.kind == "gap":
            gap = Span(group, "gap", last_seen, max(last_seen, since))
            return Discontinuity(group, text, min(last_seen, since), gap.until, gap)
        # The old log may have grown, unseen, until the first entry of the new one.
        resumed_at = max(last_seen, since, interval.first_time)
        unseen = Span(group, "lost", last_seen, resumed_at)
        return Discontinuity(group, text, min(last_seen, since), resumed_at, unseen)
    if previous is None or previous.end == start:
        return None
    end = previous.end
    if end.index < start.index:
        text = (
            f"group {group}: gap from {utc(end.log_time)} to {utc(since)}: no interval has the "
            f"entries {end.index + 1} to {start.index}"
        )
        return Discontinuity(
            group, text, end.log_time, since, Span(group, "gap", end.log_time, since)
        )
    text = f"group {group}: interval {interval.number} does not begin where the one before it ends"
    earlier, later = sorted((end.log_time, since))
    return Discontinuity(group, text, earlier, later, is_missing=False)
