"""Builds a subscription's detailed timeline (`CloseUp`), from which the causes of its trouble are diagnosed.

It sums the waits and delivery attempts in each time step: in total, and by task (a job's function), key, error
and consumer session. Each Spark task calls `sums_of` on its rows of the table `waits`. The partial sums can be
added, and their size does not grow with the rows. `queries` adds them, and calls `close_up_of`.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

import numpy as np
import pyarrow as pa

from raftq.base.limits import SECOND
from raftq.spark.analysis import timelines
from raftq.spark.analysis.aggregates import Bucket, CloseUp, Crash, Details, Hold, Stretch, Totals
from raftq.spark.analysis.findings import examined_times
from raftq.spark.analysis.loads import errors_in
from raftq.spark.analysis.steps import Array, CounterField, Field, SteppedRows, is_inside, mean_level
from raftq.spark.analysis.timelines import BUCKETS, TimelineWindow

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
        timelines.close_up(stretch, since=since, until=until, slo_seconds=slo_seconds)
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
