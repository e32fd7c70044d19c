"""Sums rows of the table `waits` into a timeline: the value of each field of `Bucket` in each time step.

`detailed_timelines` uses it in Spark tasks. Here a time is measured in steps from the start of the timeline's
window, and is NaN if it is null.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from raftq.base.limits import SECOND
from raftq.spark.analysis.aggregates import HOLD_SECONDS_MIN, Endings
from raftq.spark.analysis.timelines import BUCKETS, TimelineWindow

Array = NDArray[Any]
Rows = Array | slice


class CounterField(NamedTuple):
    """A counter: each row adds an amount at one time."""

    times: Array
    amounts: Array

    def by_step(self, chosen: Rows = slice(None)) -> Array:
        times = self.times[chosen]
        inside = is_inside(times)
        sums = np.bincount(times[inside].astype(int), self.amounts[chosen][inside], BUCKETS)
        return sums.astype(float if self.amounts.dtype == float else int)


class GaugeField(NamedTuple):
    """A gauge: how many rows are between their start and their stop. A row without a stop lasts."""

    starts: Array
    stops: Array
    is_counted: Array
    is_mean: bool = True
    """Whether it is the mean over each step, or the number at its end."""

    def by_step(self, chosen: Rows = slice(None)) -> Array:
        is_counted = self.is_counted[chosen]
        starts = self.starts[chosen][is_counted]
        stops = self.stops[chosen][is_counted]
        return mean_level(starts, stops) if self.is_mean else _passed(starts) - _passed(stops)


Field = CounterField | GaugeField


class SteppedRows:
    """Rows of `waits` as arrays. What has not ended counts up to `until`, which is in seconds like `slo_seconds`."""

    def __init__(self, rows: pa.Table, window: TimelineWindow, *, until: float, slo_seconds: float) -> None:
        self._rows = rows
        self._window = window
        self._slo_seconds = slo_seconds
        end = (until * SECOND - window.start) / window.step
        self.due = self._times("due")
        self.delivered = self._times("delivered")
        self.ended = self._times("ended")
        self.session = rows["session"].fill_null(0).to_numpy()
        self._first_due = self._times("first_due")
        self._wait_end = self._times("wait_end")
        self._left = self._times("left")
        self.known_until = np.nan_to_num(self._left, nan=end)

        self._is_attempt = self.flags("is_attempt")
        self._is_handled = self.flags("is_acked") | self.flags("is_raised")
        self._is_timed = self._is_handled | self.flags("is_held")
        waited_until = np.nan_to_num(self._wait_end, nan=end)
        self._has_waited = (self.due <= waited_until) & ~self.flags("is_acked_late")
        self._wait_seconds = self._seconds(self._first_due, waited_until) * self._has_waited
        self.flight_seconds = self._seconds(self.delivered, self.known_until)
        self._is_long = self.flight_seconds > max(slo_seconds, HOLD_SECONDS_MIN)
        # An SQS-style lease has no session, so nothing tells whether its consumer hangs or has gone.
        self.is_stuck = self._is_long & ~self._is_handled & (self.session != 0)

    def flags(self, name: str) -> Array:
        return np.asarray(self._rows[name].fill_null(False).to_numpy(), bool)

    def _times(self, name: str) -> Array:
        return np.asarray((self._rows[name].to_numpy() - self._window.start) / self._window.step)

    def _seconds(self, starts: Array, stops: Array) -> Array:
        step_seconds = self._window.step / SECOND
        return np.asarray(np.nan_to_num((stops - starts) * step_seconds).round(6))

    def fields(self) -> Mapping[str, Field]:
        """All fields of `Bucket` that add up. `sessions` has only the leases, each of which counts as one."""
        return self._waits() | self._deliveries() | self._endings() | self._levels()

    def _waits(self) -> dict[str, Field]:
        began = self._times("began")
        completion = self._seconds(began, self.known_until)
        is_late = self.flags("is_last") & (completion > self._slo_seconds)
        is_missed = (self._wait_seconds > self._slo_seconds) & ~self.flags("is_given_back")
        has_arrived = self._has_waited & self.flags("is_first")
        is_retried = self._has_waited & self.flags("is_retry") & (self.due == self._first_due)
        is_scheduled = self._seconds(self._times("sent"), self.due) > self._slo_seconds
        # A backlog that is older than the analysis counts in the first step.
        late_at = np.where(self.known_until >= 0, np.maximum(began, 0), np.nan)
        return {
            "arrived": CounterField(self.due, has_arrived),
            "scheduled": CounterField(self.due, has_arrived & is_scheduled),
            "retried": CounterField(self.due, is_retried),
            "missed": CounterField(self._first_due, is_missed),
            "late": CounterField(late_at, is_late),
            "late_seconds": CounterField(late_at, completion * is_late),
        }

    def _deliveries(self) -> dict[str, Field]:
        return {
            "delivered": CounterField(self.delivered, self._is_attempt),
            "repeated": CounterField(self.delivered, self.flags("is_repeated")),
            "will_time_out": CounterField(self.delivered, self.flags("is_timed_out")),
            "timed": CounterField(self.delivered, self._is_timed),
            "timed_seconds": CounterField(self.delivered, self.flight_seconds * self._is_timed),
            "done": CounterField(self.delivered, self._is_handled),
            "done_seconds": CounterField(self.delivered, self.flight_seconds * self._is_handled),
        }

    def _endings(self) -> dict[str, Field]:
        names = [name for name in Endings._fields if name not in {"held", "repeated"}]
        return {
            "handled": CounterField(self._left, self._is_handled),
            **{name: CounterField(self._left, self.flags(f"is_{name}")) for name in ("failed", *names)},
        }

    def _levels(self) -> dict[str, Field]:
        backlog = GaugeField(self.due, self._wait_end, self._has_waited)
        in_flight = GaugeField(self.delivered, self.ended, self._is_attempt)
        backoff_start = self._times("backoff_start")
        is_lease = (self.session == 0) & self._is_timed
        return {
            "backlog": backlog,
            "backlog_at_end": backlog._replace(is_mean=False),
            "in_flight": in_flight,
            "in_flight_at_end": in_flight._replace(is_mean=False),
            "failing": in_flight._replace(is_counted=self.flags("is_raised")),
            "timing_out": in_flight._replace(is_counted=self.flags("is_timed_out")),
            "postponing": in_flight._replace(is_counted=self.flags("is_postponed")),
            "slow": in_flight._replace(is_counted=self._is_long & self._is_handled),
            "stuck": in_flight._replace(is_counted=self.is_stuck),
            "backing_off": GaugeField(backoff_start, self.due, backoff_start < self.due),
            "sessions": GaugeField(self.delivered, self.known_until, is_lease),
        }

    def longest_waits(self) -> Array:
        longest = np.zeros(BUCKETS)
        inside = is_inside(self.due)
        np.maximum.at(longest, self.due[inside].astype(int), self._wait_seconds[inside])
        return longest

    def lives(self) -> dict[int, tuple[float, float]]:
        """The first and the last time at which each session had a message in flight."""
        chosen = (self.session != 0) & (self.delivered < BUCKETS) & (self.known_until >= 0)
        sessions, codes = np.unique(self.session[chosen], return_inverse=True)
        firsts = np.full(len(sessions), np.inf)
        lasts = np.full(len(sessions), -np.inf)
        np.minimum.at(firsts, codes, self.delivered[chosen])
        np.maximum.at(lasts, codes, self.known_until[chosen])
        return {int(session): (firsts[code], lasts[code]) for code, session in enumerate(sessions)}


def is_inside(times: Array) -> Array:
    return (times >= 0) & (times < BUCKETS)


def mean_level(starts: Array, stops: Array) -> Array:
    """The mean number of time ranges that cover each step."""
    started = _passed(starts) - CounterField(starts, starts % 1).by_step()
    stopped = _passed(stops) - CounterField(stops, stops % 1).by_step()
    return np.asarray(np.maximum(started - stopped, 0))


def _passed(times: Array) -> Array:
    """How many of the times precede the end of each step."""
    return CounterField(np.maximum(times, 0), np.ones(len(times), bool)).by_step().cumsum()
