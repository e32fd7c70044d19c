"""Builds a subscription's detailed timeline (`CloseUp`), from which the causes of its trouble are diagnosed.

It sums the waits and delivery attempts in each time step: in total, and by task (a job's function), key, error
and consumer session. Each Spark task calls `sums_of` on its rows of the table `waits`. The partial sums can be
added, and their size does not grow with the rows. `queries` adds them, and calls `close_up_of`.

One timeline covers the whole analyzed span, and a detailed one covers each incident with the time before it. A
`TimelineWindow` has the range of time and the step length of either. In `SteppedRows`, a time is measured in steps
from the start of that window, and is NaN if it is null.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from raftq.base.limits import SECOND
from raftq.spark.analysis.aggregates import (
    HOLD_SECONDS_MIN,
    Bucket,
    CloseUp,
    Crash,
    Details,
    Endings,
    Hold,
    Stretch,
    Totals,
)
from raftq.spark.analysis.findings import examined_times
from raftq.spark.analysis.frequent_values import errors_in

BUCKETS: Final = 120
"""A chart of a finding has about two pixels for each."""

_LEAD_SLOS: Final = 20
"""A lead of this many SLOs has enough messages to show what is normal, and a step is still a fraction of the SLO."""
_PERIOD_LEAD_SLOS: Final = 6
"""Measuring a peak needs no calm time to compare with. Another value would change the JSON's `peak_backlog`."""

Array = NDArray[Any]
Rows = Array | slice

PART_FIELDS: Final = ("acked", "raised", "timed_out", "lost", "in_flight", "backlog")
"""What a finding's table needs."""
KEY_FIELDS: Final = (
    *PART_FIELDS,
    *("arrived", "late", "late_seconds", "delivered"),
    *("backlog_at_end", "backing_off", "timing_out"),
)
SESSION_FIELDS: Final = (*PART_FIELDS, "handled")

_Label = TypeVar("_Label", str, bytes, int)
_Series = dict[str, Array]
"""For some fields of `Bucket`, the value in each step."""

_LABELS_MAX: Final = 30
"""The sums keep this many tasks, keys, errors and sessions. A finding blames only one that stands out."""
_SESSIONS_MAX: Final = 10_000
"""Beyond this many, sessions are short-lived, and are no longer matched between sums."""
_HOLDS_MAX: Final = 100
"""A finding quotes the longest stuck delivery of its period, and a timeline can cover other periods too."""
_CRASHES_MAX: Final = 1_000
"""More would not change a finding, which says "at least"."""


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


@dataclass(frozen=True, kw_only=True)
class TimelineSums:
    """What some rows contribute to a detailed timeline."""

    window: TimelineWindow
    whole: _Series
    longest_waits: Array
    lives: dict[int, tuple[float, float]]
    """The first and last activity of each session, in steps."""
    has_all_lives: bool = True
    tasks: dict[str, _Series] = field(default_factory=dict)
    keys: dict[bytes, _Series] = field(default_factory=dict)
    errors: dict[str, _Series] = field(default_factory=dict)
    sessions: dict[int, _Series] = field(default_factory=dict)
    holds: list[Hold] = field(default_factory=list)
    crashes: list[Crash] = field(default_factory=list)

    def __add__(self, other: "TimelineSums") -> "TimelineSums":
        whole = _added(self.whole, other.whole)
        lives = dict(self.lives)
        for session, (first, last) in other.lives.items():
            known_first, known_last = lives.get(session, (first, last))
            lives[session] = (min(first, known_first), max(last, known_last))
        has_too_many = len(lives) > _SESSIONS_MAX
        return TimelineSums(
            window=self.window,
            whole=_with_sessions(whole, lives) if has_too_many else whole,
            longest_waits=np.maximum(self.longest_waits, other.longest_waits),
            lives={} if has_too_many else lives,
            has_all_lives=self.has_all_lives and other.has_all_lives and not has_too_many,
            tasks=_merged(self.tasks, other.tasks, "late", "arrived"),
            keys=_merged(self.keys, other.keys, "late", "raised", "arrived"),
            errors=_merged(self.errors, other.errors, "raised", "in_flight"),
            sessions=_merged(self.sessions, other.sessions, "raised", "in_flight"),
            holds=_longest([*self.holds, *other.holds]),
            crashes=_earliest([*self.crashes, *other.crashes]),
        )


def windows_for(
    totals: Totals, details: Details, *, since: float, until: float, slo_seconds: float
) -> list[TimelineWindow]:
    """The time windows that get detailed timelines."""
    return [
        close_up(stretch, since=since, until=until, slo_seconds=slo_seconds)
        for stretch in examined_times(totals, details, slo_seconds)
    ]


def sums_of(rows: pa.Table, window: TimelineWindow, *, slo_us: int, until: float, with_parts: bool) -> TimelineSums:
    """The sums of some waits of one subscription. What has not ended counts up to `until`, in seconds.

    Without `with_parts`, they are enough only for `CloseUp.timeline`.
    """
    steps = SteppedRows(rows, window, until=until, slo_seconds=slo_us / SECOND)
    fields = steps.fields()
    return TimelineSums(
        window=window,
        whole={name: each.by_step() for name, each in fields.items()},
        longest_waits=steps.longest_waits(),
        lives=steps.lives(),
        **(_parts(rows, steps, fields, until) if with_parts else {}),
    )


def _parts(rows: pa.Table, steps: SteppedRows, fields: Mapping[str, Field], until: float) -> dict[str, Any]:
    late = fields["late"]
    assert isinstance(late, CounterField)
    is_late = late.amounts & is_inside(late.times)
    has_failed = steps.flags("is_failed") | steps.flags("is_lost")
    is_new_failure = has_failed & is_inside(steps.ended)
    # One late or failed message outranks any number of others.
    weights = (is_late | is_new_failure) * len(rows) + is_inside(steps.due)
    _, groups = errors_in(rows.select(["error", "is_timed_out"]).filter(has_failed))
    errors = groups.take(pa.array(has_failed.cumsum() - 1, mask=~has_failed)).fill_null("")
    part_fields = {name: fields[name] for name in PART_FIELDS}
    key_fields = {name: fields[name] for name in KEY_FIELDS}
    session_fields = {name: fields[name] for name in SESSION_FIELDS}
    trouble = is_new_failure * len(rows) + steps.flight_seconds / max(steps.flight_seconds.sum(), 1)
    return {
        "tasks": _by_label(rows["task"].cast(pa.string()).fill_null(""), fields, weights),
        "keys": _by_label(rows["key"].cast(pa.binary()).fill_null(b""), key_fields, weights),
        "errors": _by_label(pa.chunked_array([errors]), part_fields, is_new_failure),
        "sessions": _by_label(rows["session"].fill_null(0), session_fields, trouble),
        "holds": _holds(rows, steps, until),
        "crashes": _crashes(rows.filter(steps.flags("is_lost") & is_inside(steps.ended))),
    }


def _holds(rows: pa.Table, steps: SteppedRows, until: float) -> list[Hold]:
    stuck = np.flatnonzero(steps.is_stuck)
    longest = stuck[np.argsort(-steps.flight_seconds[stuck], kind="stable")[:_HOLDS_MAX]]
    holds = []
    for row in rows.take(longest).to_pylist():
        stop = until if row["ended"] is None else row["ended"] / SECOND
        ending = next(name for name in ("lost", "timed_out", "returned", "held") if row[f"is_{name}"])
        stretch = Stretch(row["delivered"] / SECOND, stop)
        holds.append(Hold(stretch, row["session"], row["task"], row["partition"], row["offset"], ending))
    return _longest(holds)


def _longest(holds: Iterable[Hold]) -> list[Hold]:
    ranked = sorted(holds, key=lambda each: (-each.stretch.seconds, each.partition, each.offset))
    return ranked[:_HOLDS_MAX]


def _crashes(losses: pa.Table) -> list[Crash]:
    distinct = losses.group_by(["ended", "session", "task"], use_threads=False).aggregate([])
    return _earliest(
        Crash(row["ended"] / SECOND, row["session"] or 0, frozenset([row["task"]])) for row in distinct.to_pylist()
    )


def _earliest(parts: Iterable[Crash]) -> list[Crash]:
    """The first crashes, each made of all its parts."""
    tasks: dict[tuple[float, int], set[str]] = defaultdict(set)
    for part in parts:
        tasks[part.time, part.session] |= part.tasks
    return [Crash(*key, frozenset(tasks[key])) for key in sorted(tasks)[:_CRASHES_MAX]]


def close_up_of(sums: TimelineSums) -> CloseUp:
    """Build the detailed timeline from the sums of all rows."""
    window = sums.window

    def time(steps: float) -> float:
        return round(window.start + steps * window.step) / SECOND

    def buckets(series: _Series) -> list[Bucket]:
        # Rounding hides the order in which the sums were added.
        fields = {name: values.round(6).tolist() for name, values in series.items()}
        return [
            Bucket(
                start=time(number),
                seconds=window.step / SECOND,
                **{name: values[number] for name, values in fields.items()},
            )
            for number in range(BUCKETS)
        ]

    def timelines_of(parts: Mapping[_Label, _Series]) -> dict[_Label, list[Bucket]]:
        return {label: buckets(parts[label]) for label in sorted(parts)}

    whole = _with_sessions(sums.whole, sums.lives) | {"longest_wait": sums.longest_waits}
    lives = sorted(sums.lives.items()) if sums.has_all_lives else []
    return CloseUp(
        timeline=buckets(whole),
        tasks=timelines_of(sums.tasks),
        keys=timelines_of(sums.keys),
        errors=timelines_of(sums.errors),
        sessions=timelines_of(sums.sessions),
        lives={session: Stretch(time(first), time(last)) for session, (first, last) in lives},
        holds=sums.holds,
        crashes=sums.crashes,
    )


def _by_label(labels: pa.ChunkedArray, fields: Mapping[str, Field], weights: Array) -> dict[Any, _Series]:
    """The series of the labels whose rows weigh the most. The empty label gets none."""
    encoded = labels.combine_chunks().dictionary_encode()
    codes = encoded.indices.to_numpy()
    label_weights = np.bincount(codes, weights)
    series = {}
    for code in np.argsort(-label_weights, kind="stable")[:_LABELS_MAX]:
        label = encoded.dictionary[code].as_py()
        if label and label_weights[code]:
            chosen = np.flatnonzero(codes == code)
            series[label] = {name: each.by_step(chosen) for name, each in fields.items()}
    return series


def _added(first: _Series, second: _Series) -> _Series:
    return {name: values + second.get(name, 0) for name, values in first.items()}


def _merged(
    first: Mapping[_Label, _Series], second: Mapping[_Label, _Series], *ranked_by: str
) -> dict[_Label, _Series]:
    merged = dict(first)
    for label, series in second.items():
        merged[label] = _added(series, first.get(label, {}))
    ranked = sorted(merged, key=lambda label: ([-merged[label][name].sum() for name in ranked_by], label))
    return {label: merged[label] for label in ranked[:_LABELS_MAX]}


def _with_sessions(whole: _Series, lives: Mapping[int, tuple[float, float]]) -> _Series:
    firsts, lasts = np.array(list(lives.values())).reshape(-1, 2).T
    return _added(whole, {"sessions": mean_level(firsts, lasts)})
