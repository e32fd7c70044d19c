"""Chooses the range of time and the step length of each timeline in `raftq analyze`.

One timeline covers the whole analyzed span, and a detailed one covers each incident with the time before it.
"""

from typing import Final, NamedTuple

from raftq.base.limits import SECOND
from raftq.spark.analysis.aggregates import Stretch

BUCKETS: Final = 120
"""A chart of a finding has about two pixels for each."""

_LEAD_SLOS: Final = 20
"""A lead of this many SLOs has enough messages to show what is normal, and a step is still a fraction of the SLO."""
_PERIOD_LEAD_SLOS: Final = 6
"""Measuring a peak needs no calm time to compare with. Another value would change the JSON's `peak_backlog`."""


class TimelineWindow(NamedTuple):
    """The time that a timeline covers, in microseconds. It has `BUCKETS` steps."""

    start: int
    step: int

    @property
    def stop(self) -> int:
        return self.start + BUCKETS * self.step


def window_over(since: float, until: float) -> TimelineWindow:
    """The window includes `until`, because that is the time of the last event."""
    start = round(since * SECOND)
    return TimelineWindow(start=start, step=(round(until * SECOND) - start) // BUCKETS + 1)


def close_up(period: Stretch, *, since: float, until: float, slo_seconds: float) -> TimelineWindow:
    """A window around the period, with enough time before it to show what was normal.

    In a month's timeline a step is six hours, in which an outage of ten minutes would not show.
    """
    return _around(period, Stretch(since, until), lead_min=_LEAD_SLOS * slo_seconds)


def period_window(period: Stretch, span: Stretch, slo_seconds: float) -> TimelineWindow:
    """The steps at which a period's peak backlog is measured. Those of its incident's timeline can be too long."""
    return _around(period, span, lead_min=_PERIOD_LEAD_SLOS * slo_seconds)


def _around(period: Stretch, span: Stretch, *, lead_min: float) -> TimelineWindow:
    since, until = span
    length = period.seconds
    lead = max(length, lead_min)
    return window_over(max(period.start - lead, since), min(period.stop + length / 3, until))
