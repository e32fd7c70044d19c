"""Chooses the windows of timelines."""

from typing import Final, NamedTuple

from raftq.limits import SECOND
from raftq.spark.analysis.aggregates import Stretch

BUCKETS: Final = 120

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
