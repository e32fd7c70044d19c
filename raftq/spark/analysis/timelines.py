"""Chooses the windows of timelines, and builds their buckets from the changes that Spark has summed.

A *level* is a number that rises and falls, such as the backlog. Spark sums only its changes, so that a
wait of a week costs two rows and not one for each bucket. The running total is taken here.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from raftq.limits import SECOND
from raftq.spark.analysis.aggregates import Bucket, Stretch

BUCKETS: Final = 120
BEFORE_WINDOW: Final = -1
"""The number of the bucket that holds the changes from before the window."""

COUNTS: Final = ("arrived", "retried", "delivered", "handled", "failed", "timed")
LEVELS: Final = ("backlog", "in_flight", "sessions")

_LEAD_SLOS: Final = 20


class Window(NamedTuple):
    """The time that a timeline covers, in microseconds. It has `BUCKETS` steps."""

    start: int
    step: int

    @property
    def stop(self) -> int:
        return self.start + BUCKETS * self.step


def window_over(since: float, until: float) -> Window:
    """The window includes `until`, because that is the time of the last event."""
    start = round(since * SECOND)
    return Window(start=start, step=(round(until * SECOND) - start) // BUCKETS + 1)


def close_up(period: Stretch, *, since: float, until: float, slo_seconds: float) -> Window:
    """A window around the period, with enough time before it to show what was normal.

    In a month's timeline a step is six hours, in which an outage of ten minutes would not show.
    """
    length = period.stop - period.start
    lead = max(length, _LEAD_SLOS * slo_seconds)
    return window_over(max(period.start - lead, since), min(period.stop + length / 3, until))


def buckets_of(window: Window, changes: Mapping[int, Mapping[str, Any]]) -> list[Bucket]:
    """The timeline, from the sums of each bucket in which something happened.

    For each level, the sums have `LEVEL_change`, and `LEVEL_weighted`, in which each change is weighted
    by the share of the bucket that follows it.
    """
    before = changes.get(BEFORE_WINDOW, {})
    levels = {level: before.get(f"{level}_change", 0) for level in LEVELS}
    buckets = []
    for number in range(BUCKETS):
        sums = changes.get(number, {})
        means = {level: levels[level] + sums.get(f"{level}_weighted", 0.0) for level in LEVELS}
        for level in LEVELS:
            levels[level] += sums.get(f"{level}_change", 0)
        bucket = Bucket(
            start=(window.start + number * window.step) / SECOND,
            seconds=window.step / SECOND,
            longest_wait=sums.get("longest_wait", 0.0),
            timed_seconds=sums.get("timed_seconds", 0.0),
            backlog_at_end=levels["backlog"],
            # Rounding can leave a mean a little below zero.
            backlog=max(means["backlog"], 0.0),
            in_flight=max(means["in_flight"], 0.0),
            sessions=max(means["sessions"], 0.0),
            **{name: sums.get(name, 0) for name in COUNTS},
        )
        buckets.append(bucket)
    return buckets
