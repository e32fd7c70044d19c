"""Sums the waits and attempts around an episode, step by step: in all, and by task, key and error.

Spark's tasks each call `sums_of` on some rows. The sums add up, and their size does not grow with the rows.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from raftq.limits import SECOND
from raftq.spark.analysis import timelines
from raftq.spark.analysis.aggregates import Bucket, CloseUp, Details, Totals
from raftq.spark.analysis.episodes import episodes_of
from raftq.spark.analysis.error_groups import error_group
from raftq.spark.analysis.spikes import suspects_of
from raftq.spark.analysis.timelines import BUCKETS, Window

_Array = NDArray[Any]
_Label = TypeVar("_Label", str, bytes)
_Series = dict[str, _Array]
"""For some fields of `Bucket`, the value in each step."""

_LABELS_MAX: Final = 30
"""The sums keep this many tasks, keys and errors."""
_SESSIONS_MAX: Final = 10_000
"""Beyond this many, sessions are short-lived, and are no longer matched between sums."""


@dataclass(frozen=True, kw_only=True)
class Sums:
    """What some rows add to a close-up."""

    window: Window
    whole: _Series
    longest_waits: _Array
    tasks: dict[str, _Series]
    keys: dict[bytes, _Series]
    errors: dict[str, _Series]
    lives: dict[int, tuple[float, float]]
    """The first and last activity of each session, in steps."""

    def __add__(self, other: "Sums") -> "Sums":
        whole = _added(self.whole, other.whole)
        lives = dict(self.lives)
        for session, (first, last) in other.lives.items():
            known_first, known_last = lives.get(session, (first, last))
            lives[session] = (min(first, known_first), max(last, known_last))
        if len(lives) > _SESSIONS_MAX:
            whole = _with_sessions(whole, lives)
            lives = {}
        return Sums(
            window=self.window,
            whole=whole,
            longest_waits=np.maximum(self.longest_waits, other.longest_waits),
            tasks=_merged(self.tasks, other.tasks, "late", "arrived"),
            keys=_merged(self.keys, other.keys, "late", "arrived"),
            errors=_merged(self.errors, other.errors, "raised"),
            lives=lives,
        )


class _Tally(NamedTuple):
    """For each row, when it adds to a field of `Bucket`, in steps, and how much."""

    times: _Array
    amounts: _Array

    def by_step(self, chosen: _Array | slice = slice(None)) -> _Array:
        times = self.times[chosen]
        inside = _is_inside(times)
        sums = np.bincount(times[inside].astype(int), self.amounts[chosen][inside], BUCKETS)
        return sums.astype(float if self.amounts.dtype == float else int)


class _Columns:
    """Rows as arrays. A time is in steps from the window's start, and NaN if it is null."""

    def __init__(self, rows: pa.Table, window: Window, until: float) -> None:
        def steps(name: str) -> _Array:
            return np.asarray((rows[name].to_numpy() - window.start) / window.step)

        def flags(name: str) -> _Array:
            return np.asarray(rows[name].fill_null(False).to_numpy())

        self.step_seconds = window.step / SECOND
        end = (until * SECOND - window.start) / window.step
        self.began = steps("began")
        self.due = steps("due")
        self.first_due = steps("first_due")
        self.wait_end = steps("wait_end")
        self.delivered = steps("delivered")
        self.ended = steps("ended")
        self.is_first = flags("is_first")
        self.is_retry = flags("is_retry")
        self.is_failed = flags("is_failed")
        self.is_given_back = flags("is_given_back")
        self.session = rows["session"].fill_null(0).to_numpy()

        outcome = rows["outcome"].cast(pa.string()).fill_null("").to_numpy()
        is_finished = (outcome == "acked") | (outcome == "dead")
        self.is_handled = is_finished | ((outcome == "nacked") & self.is_failed)
        self.is_timed = self.is_handled | (outcome == "open")
        self.is_last = is_finished | (outcome == "open") | np.isnan(self.wait_end)
        self.known_until = np.nan_to_num(self.ended, nan=end)
        waited_until = np.nan_to_num(self.wait_end, nan=end)
        self.has_waited = self.due <= waited_until
        self.wait_seconds = self._seconds(self.first_due, waited_until) * self.has_waited

    def _seconds(self, starts: _Array, stops: _Array) -> _Array:
        return np.asarray(np.nan_to_num((stops - starts) * self.step_seconds).round(6))

    def tallies(self, slo_seconds: float) -> dict[str, _Tally]:
        completion = self._seconds(self.began, self.known_until)
        in_flight = self._seconds(self.delivered, self.known_until)
        is_late = self.is_last & (completion > slo_seconds)
        is_missed = (self.wait_seconds > slo_seconds) & ~self.is_given_back
        is_retried = self.has_waited & self.is_retry & (self.due == self.first_due)
        # A backlog that is older than the analysis counts in the first step.
        late_at = np.where(self.known_until >= 0, np.maximum(self.began, 0), np.nan)
        return {
            "arrived": _Tally(self.due, self.has_waited & self.is_first),
            "retried": _Tally(self.due, is_retried),
            "delivered": _Tally(self.delivered, ~np.isnan(self.delivered)),
            "handled": _Tally(self.ended, self.is_handled),
            "failed": _Tally(self.ended, self.is_failed),
            "raised": _Tally(self.ended, self.is_failed & self.is_handled),
            "timed": _Tally(self.delivered, self.is_timed),
            "timed_seconds": _Tally(self.delivered, in_flight * self.is_timed),
            "missed": _Tally(self.first_due, is_missed),
            "late": _Tally(late_at, is_late),
            "late_seconds": _Tally(late_at, completion * is_late),
        }

    def levels(self) -> _Series:
        """A lease has no session, so each counts as one."""
        due = self.due[self.has_waited]
        wait_end = self.wait_end[self.has_waited]
        is_lease = (self.session == 0) & self.is_timed
        return {
            "backlog": _mean_level(due, wait_end),
            "backlog_at_end": _passed(due) - _passed(wait_end),
            "in_flight": _mean_level(self.delivered, self.ended),
            "sessions": _mean_level(self.delivered[is_lease], self.known_until[is_lease]),
        }

    def longest_waits(self) -> _Array:
        longest = np.zeros(BUCKETS)
        inside = _is_inside(self.due)
        np.maximum.at(longest, self.due[inside].astype(int), self.wait_seconds[inside])
        return longest

    def lives(self) -> dict[int, tuple[float, float]]:
        active_until = np.where(self.is_timed, self.known_until, self.delivered)
        chosen = (self.session != 0) & (self.delivered < BUCKETS) & (active_until >= 0)
        sessions, codes = np.unique(self.session[chosen], return_inverse=True)
        firsts = np.full(len(sessions), np.inf)
        lasts = np.full(len(sessions), -np.inf)
        np.minimum.at(firsts, codes, self.delivered[chosen])
        np.maximum.at(lasts, codes, active_until[chosen])
        return {int(session): (firsts[code], lasts[code]) for code, session in enumerate(sessions)}


def windows_for(
    totals: Totals, details: Details, *, since: float, until: float, slo_seconds: float
) -> list[Window]:
    """The windows of `Details.close_ups`."""
    stretches = [episode.stretch for episode in episodes_of(totals, details, slo_seconds)]
    return [
        timelines.close_up(stretch, since=since, until=until, slo_seconds=slo_seconds)
        for stretch in [*stretches, *suspects_of(totals, details)]
    ]


def sums_of(rows: pa.Table, window: Window, *, slo_micros: int, until: float) -> Sums:
    """The sums of some waits of one subscription. What has not ended counts up to `until`, in seconds."""
    columns = _Columns(rows, window, until)
    tallies = columns.tallies(slo_micros / SECOND)
    is_late = tallies["late"].amounts & _is_inside(tallies["late"].times)
    # One late message outranks any number of others.
    weights = is_late * len(rows) + _is_inside(columns.due)
    key_tallies = {name: tallies[name] for name in ("arrived", "late", "late_seconds", "raised")}

    has_raised = tallies["raised"].amounts & _is_inside(columns.ended)
    texts = rows["error"].filter(pa.array(has_raised)).to_pylist()
    groups = {text: error_group(text or "") for text in set(texts)}
    errors = pa.chunked_array([[groups[text] for text in texts]], pa.string())
    raised = _Tally(columns.ended[has_raised], has_raised[has_raised])
    return Sums(
        window=window,
        whole={name: tally.by_step() for name, tally in tallies.items()} | columns.levels(),
        longest_waits=columns.longest_waits(),
        tasks=_by_label(rows["task"].cast(pa.string()).fill_null(""), tallies, weights),
        keys=_by_label(rows["key"].cast(pa.binary()).fill_null(b""), key_tallies, weights),
        errors=_by_label(errors, {"raised": raised}, raised.amounts),
        lives=columns.lives(),
    )


def close_up_of(sums: Sums) -> CloseUp:
    """The close-up, from the sums of all rows."""
    window = sums.window

    def buckets(series: _Series) -> list[Bucket]:
        # Rounding hides the order in which the sums were added.
        fields = {name: values.round(6).tolist() for name, values in series.items()}
        return [
            Bucket(
                start=(window.start + number * window.step) / SECOND,
                seconds=window.step / SECOND,
                **{name: values[number] for name, values in fields.items()},
            )
            for number in range(BUCKETS)
        ]

    whole = _with_sessions(sums.whole, sums.lives) | {"longest_wait": sums.longest_waits}
    return CloseUp(
        timeline=buckets(whole),
        tasks={task: buckets(sums.tasks[task]) for task in sorted(sums.tasks)},
        keys={key: buckets(sums.keys[key]) for key in sorted(sums.keys)},
        errors={error: buckets(sums.errors[error]) for error in sorted(sums.errors)},
    )


def _by_label(
    labels: pa.ChunkedArray, tallies: Mapping[str, _Tally], weights: _Array
) -> dict[Any, _Series]:
    """The series of the labels whose rows weigh the most. The empty label gets none."""
    encoded = labels.combine_chunks().dictionary_encode()
    codes = encoded.indices.to_numpy()
    label_weights = np.bincount(codes, weights)
    series = {}
    for code in np.argsort(-label_weights, kind="stable")[:_LABELS_MAX]:
        label = encoded.dictionary[code].as_py()
        if label and label_weights[code]:
            chosen = np.flatnonzero(codes == code)
            series[label] = {name: tally.by_step(chosen) for name, tally in tallies.items()}
    return series


def _added(first: _Series, second: _Series) -> _Series:
    return {name: values + second.get(name, 0) for name, values in first.items()}


def _merged(
    first: Mapping[_Label, _Series], second: Mapping[_Label, _Series], *ranked_by: str
) -> dict[_Label, _Series]:
    merged = dict(first)
    for label, series in second.items():
        merged[label] = _added(series, first.get(label, {}))
    ranked = sorted(
        merged, key=lambda label: ([-merged[label][name].sum() for name in ranked_by], label)
    )
    return {label: merged[label] for label in ranked[:_LABELS_MAX]}


def _with_sessions(whole: _Series, lives: Mapping[int, tuple[float, float]]) -> _Series:
    firsts, lasts = np.array(list(lives.values())).reshape(-1, 2).T
    return _added(whole, {"sessions": _mean_level(firsts, lasts)})


def _is_inside(times: _Array) -> _Array:
    return (times >= 0) & (times < BUCKETS)


def _passed(times: _Array) -> _Array:
    """How many of the times precede the end of each step."""
    return _Tally(np.maximum(times, 0), np.ones(len(times), bool)).by_step().cumsum()


def _mean_level(starts: _Array, stops: _Array) -> _Array:
    """The mean number of stretches that cover each step."""
    started = _passed(starts) - _Tally(starts, starts % 1).by_step()
    stopped = _passed(stops) - _Tally(stops, stops % 1).by_step()
    return np.asarray(np.maximum(started - stopped, 0))
