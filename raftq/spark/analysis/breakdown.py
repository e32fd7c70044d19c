"""Builds a finding's one table: failures, time in flight and backlog by task, key, worker and error.

Each figure is given for the baseline, the calm time before the trouble, and for the finding's own period. The
table depends on no rule, so it shows a culprit that no rule knows. A worker is a consumer's session in one Raft
group. A wait counts for the worker and the error of the attempt that followed it.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftq.base.text.durations import rounded_number
from raftq.spark.analysis import figures
from raftq.spark.analysis.aggregates import Bucket, CloseUp, Stretch, endings_of
from raftq.spark.analysis.phases import pick

BREAKDOWN_COLUMNS: Final = ("by", "name", "attempts", "failed", "time in flight", "mean backlog")
_ROWS_MAX: Final = 5
"""This many tasks, keys, workers and errors get a row each. One more row has the rest."""


class PartLoad(NamedTuple):
    """Some attempts and waits in one time. `failed` includes those that timed out or were lost."""

    attempts: int
    failed: int
    in_flight_seconds: float
    backlog: float

    def cells(self) -> tuple[str, ...]:
        seconds = figures.duration(self.in_flight_seconds)
        return f"{self.attempts:,}", f"{self.failed:,}", seconds, rounded_number(self.backlog)


class BreakdownRow(NamedTuple):
    """`name` is None in the row of all attempts, and in those of the rest. `before` is None without a baseline."""

    by: str
    name: str | None
    before: PartLoad | None
    during: PartLoad

    def cells(self) -> tuple[str, ...]:
        """Its row under `BREAKDOWN_COLUMNS`."""
        values = self.during.cells()
        if self.before is not None:
            values = tuple(map("{} -> {}".format, self.before.cells(), values))
        name = self.name or ("" if self.by == "all" else "(other or none)")
        return self.by, figures.shortened(name), *values


class Breakdown(NamedTuple):
    """The table of the subscription `label`. The first row has the sums. `arrived` is of the baseline."""

    label: str
    baseline: Stretch | None
    arrived: int
    period: Stretch
    rows: Sequence[BreakdownRow]

    def baseline_sentence(self) -> str:
        before = self.rows[0].before
        if self.baseline is None or before is None:
            return "There is no calm time to compare with."
        return (
            f"The baseline of {self.label} is {figures.span(*self.baseline)}: "
            f"{figures.counted(self.arrived, 'message')} arrived, and {before.failed:,} of "
            f"{figures.counted(before.attempts, 'attempt')} failed."
        )

    def caption(self) -> str:
        before = "" if self.baseline is None else "in the baseline -> "
        return f"{self.label}, {before}from {figures.span(*self.period)}:"


def breakdown_of(close_up: CloseUp, *, label: str, baseline: Sequence[int], steps: Sequence[int]) -> Breakdown:
    """The table for two runs of steps in a detailed timeline. Only `baseline` can be empty."""

    def row(by: str, name: str | None, timeline: Sequence[Bucket]) -> BreakdownRow:
        before = _load(pick(timeline, baseline)) if baseline else None
        return BreakdownRow(by, name, before, _load(pick(timeline, steps)))

    timeline = close_up.timeline
    whole = row("all", None, timeline)
    parts: dict[str, Mapping[Any, Sequence[Bucket]]] = {
        "task": close_up.tasks,
        "key": {figures.key_text(key): own for key, own in close_up.keys.items()},
        "worker": {f"session {session}": own for session, own in close_up.sessions.items()},
        "error": close_up.errors,
    }
    rows = [whole]
    for by, timelines in parts.items():
        rows += _largest([row(by, name, own) for name, own in timelines.items()], whole)
    calm = pick(timeline, baseline)
    return Breakdown(
        label=label,
        baseline=Stretch(calm[0].start, calm[-1].stop) if calm else None,
        arrived=sum(bucket.arrived for bucket in calm),
        period=Stretch(timeline[steps[0]].start, timeline[steps[-1]].stop),
        rows=rows,
    )


def _load(buckets: Sequence[Bucket]) -> PartLoad:
    endings = endings_of(buckets)
    return PartLoad(
        attempts=endings.ended,
        failed=endings.ended - endings.acked,
        in_flight_seconds=round(sum(each.in_flight * each.seconds for each in buckets), 3),
        backlog=round(sum(each.backlog for each in buckets) / len(buckets), 3),
    )


def _largest(rows: Sequence[BreakdownRow], whole: BreakdownRow) -> Iterator[BreakdownRow]:
    """Yield the rows with the largest shares of the period's figures, and one with the rest of `whole`."""

    def weight(row: BreakdownRow) -> float:
        pairs = zip(row.during[1:], whole.during[1:], strict=True)
        return sum(own / total for own, total in pairs if total)

    active = [row for row in rows if any(row.during) or any(row.before or ())]
    shown = sorted(active, key=weight, reverse=True)[:_ROWS_MAX]
    yield from shown
    if not shown:
        return
    before = whole.before and _rest(whole.before, [row.before for row in shown if row.before])
    during = _rest(whole.during, [row.during for row in shown])
    # Less than the resolution of the figures is an error of rounding.
    if max(*during, *(before or ())) >= 0.001 * _ROWS_MAX:
        yield BreakdownRow(shown[0].by, None, before, during)


def _rest(whole: PartLoad, parts: Sequence[PartLoad]) -> PartLoad:
    columns = zip(whole, *parts, strict=True)
    return PartLoad._make(max(round(total - sum(own), 3), 0) for total, *own in columns)
