"""Collects the facts of a finding: how deliveries ended, which limits were reached, and its table.

`raftq analyze` prints them before its diagnosis. No rule decides which facts are given, so they also serve for
an incident that no rule knows. The span is the whole analyzed time, and a task is a job's function.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any, Final, NamedTuple

from raftq.base.text.quantities import rounded_number
from raftq.spark.analysis import number_formats
from raftq.spark.analysis.aggregates import (
    Activity,
    Bucket,
    CloseUp,
    Endings,
    LimitsChange,
    QueueLimits,
    Stretch,
    Totals,
    endings_of,
    hull,
)
from raftq.spark.analysis.episodes import pick

BREAKDOWN_COLUMNS: Final = ("by", "name", "attempts", "failed", "time in flight", "mean backlog")
_ROWS_MAX: Final = 5
"""This many tasks, keys, workers and errors get a row each. One more row has the rest."""

RATES: Final = ("delivery_rate", "delivery_rate_per_key")
_LEVELS: Final = ("max_in_flight", "max_in_flight_per_key")

_NEAR: Final = 0.9
"""A limit is never used in full, because a slot or a token is idle until the next delivery is committed."""
_DELIVERIES_MIN: Final = 5
"""A rate is measured over this many deliveries, so that one more or less does not decide."""


class PartLoad(NamedTuple):
    """Some attempts and waits in one time. `failed` includes those that timed out or were lost."""

    attempts: int
    failed: int
    in_flight_seconds: float
    backlog: float

    def cells(self) -> tuple[str, ...]:
        seconds = number_formats.duration(self.in_flight_seconds)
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
        return self.by, number_formats.shortened(name), *values


class Breakdown(NamedTuple):
    """The table of the subscription `label`. The first row has the sums. `arrived` is of the baseline.

    Each figure is given for the baseline, the calm time before the trouble, and for the finding's own period. The
    table depends on no rule, so it shows a culprit that no rule knows. A worker is a consumer's session in one Raft
    group. A wait counts for the worker and the error of the attempt that followed it.
    """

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
            f"The baseline of {self.label} is {number_formats.span(*self.baseline)}: "
            f"{number_formats.counted(self.arrived, 'message')} arrived, and {before.failed:,} of "
            f"{number_formats.counted(before.attempts, 'attempt')} failed."
        )

    def caption(self) -> str:
        before = "" if self.baseline is None else "in the baseline -> "
        return f"{self.label}, {before}from {number_formats.span(*self.period)}:"


def breakdown_of(close_up: CloseUp, *, label: str, baseline: Sequence[int], steps: Sequence[int]) -> Breakdown:
    """The table for two runs of steps in a detailed timeline. Only `baseline` can be empty."""

    def row(by: str, name: str | None, timeline: Sequence[Bucket]) -> BreakdownRow:
        before = _load(pick(timeline, baseline)) if baseline else None
        return BreakdownRow(by, name, before, _load(pick(timeline, steps)))

    timeline = close_up.timeline
    whole = row("all", None, timeline)
    parts: dict[str, Mapping[Any, Sequence[Bucket]]] = {
        "task": close_up.tasks,
        "key": {number_formats.key_text(key): own for key, own in close_up.keys.items()},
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


class ReachedLimit(NamedTuple):
    """A queue option that limited deliveries. `value` is text for people, or None if the log does not have it."""

    option: str
    value: str | None = None

    def __str__(self) -> str:
        return self.option if self.value is None else f"{self.option} ({self.value})"


class LimitedBacklog(NamedTuple):
    """A limit on deliveries, and the backlog behind it in each step in which it was reached."""

    limit: ReachedLimit
    key: bytes | None
    backlogs: dict[int, float]


def limits_at(changes: Sequence[LimitsChange], time: float) -> QueueLimits:
    """Infers from a subscription's detailed timeline which of its queue's rate and concurrency limits were reached.

    Findings use this for their facts and causes. A step is the index of a bucket in the timeline.

    The log has the limits and the deliveries, but not the receives that a limit held back. So a limit counts as
    reached where messages were due throughout, and the deliveries were at the limit.
    """
    return next((each.limits for each in reversed(changes) if each.since <= time), QueueLimits())


def held_back_in(close_up: CloseUp, steps: Sequence[int], changes: Sequence[LimitsChange]) -> list[LimitedBacklog]:
    """The limits on deliveries that were reached in these consecutive steps, each key's on its own."""
    limits = {step: limits_at(changes, close_up.timeline[step].stop) for step in steps}
    found = []
    for option in (*RATES, *_LEVELS):
        values = {step: getattr(limits[step], option) for step in steps}
        timelines: dict[bytes | None, Sequence[Bucket]] = {None: close_up.timeline}
        if option.endswith("_per_key"):
            timelines = dict(close_up.keys.items())
        for value in sorted(set(values.values()) - {0}):
            own_steps = [step for step in steps if values[step] == value]
            text = number_formats.rates(value)[0] if option in RATES else f"{value:,}"
            for key, timeline in timelines.items():
                find = _steps_at_rate if option in RATES else _steps_at_level
                backlogs = {step: timeline[step].backlog for step in find(timeline, own_steps, value)}
                if backlogs:
                    found.append(LimitedBacklog(ReachedLimit(option, text), key, backlogs))
    return found


def full_queue_in(buckets: Sequence[Bucket], changes: Sequence[LimitsChange]) -> list[ReachedLimit]:
    """Report `max_messages` if the unfinished messages reached it. A send that it refuses is not in the log."""
    for bucket in buckets:
        limit = limits_at(changes, bucket.stop).max_messages
        if 0 < limit <= bucket.backlog_at_end + bucket.in_flight_at_end + bucket.backing_off:
            return [ReachedLimit("max_messages", f"{limit:,}")]
    return []


def _has_standing_backlog(timeline: Sequence[Bucket], step: int) -> bool:
    return timeline[step].backlog_at_end > 0 and timeline[max(step - 1, 0)].backlog_at_end > 0


def _steps_at_level(timeline: Sequence[Bucket], steps: Sequence[int], limit: float) -> Iterator[int]:
    for step in steps:
        if _has_standing_backlog(timeline, step) and timeline[step].in_flight >= _NEAR * limit:
            yield step


def _steps_at_rate(timeline: Sequence[Bucket], steps: Sequence[int], rate: float) -> Iterator[int]:
    allowed_in_step = rate * timeline[0].seconds
    length = int(_DELIVERIES_MIN / allowed_in_step) + 1
    for is_standing, run in groupby(steps, key=lambda step: _has_standing_backlog(timeline, step)):
        if not is_standing:
            continue
        standing = list(run)
        for first in range(0, len(standing), length):
            part = standing[first : first + length]
            # The last part can be short. The delivery that used up the burst precedes the first.
            measured = range(max(part[-1] - length, standing[0] - 1, 0), part[-1] + 1)
            delivered = sum(timeline[step].delivered for step in measured)
            if delivered >= max(_NEAR * allowed_in_step * len(measured) - 1, 1):
                yield from part


class TaskFacts(NamedTuple):
    """One task's part in a finding. `unsuccessful` counts the deliveries that failed, timed out or were lost."""

    in_flight_seconds: float = 0.0
    unsuccessful: int = 0
    late: int = 0


class Change(NamedTuple):
    """A subscription's activity in the calm time before an incident, and while its backlog grew."""

    before: Activity
    during: Activity
    has_sessions: bool


@dataclass(frozen=True, kw_only=True)
class Facts:
    """The facts of a finding. Those of the whole span have no `period`."""

    period: Stretch | None = None
    is_sum: bool = False
    """Whether they add up several periods, all of which lie in `period`."""
    endings: Endings = field(default_factory=Endings)
    in_flight_seconds: float = 0.0
    tasks: Mapping[str, TaskFacts] = field(default_factory=dict)
    limits: Sequence[ReachedLimit] = ()
    change: Change | None = None
    breakdown: Breakdown | None = None
    """In a sum, that of the first part. A subscription without details has none."""

    def __add__(self, other: "Facts") -> "Facts":
        """Add the facts of another subscription or period. `change` is dropped, because it does not add up."""
        tasks = dict(self.tasks)
        for name, theirs in other.tasks.items():
            ours = tasks.get(name, TaskFacts())
            tasks[name] = TaskFacts(
                in_flight_seconds=ours.in_flight_seconds + theirs.in_flight_seconds,
                unsuccessful=ours.unsuccessful + theirs.unsuccessful,
                late=ours.late + theirs.late,
            )
        periods = [each for each in (self.period, other.period) if each is not None]
        return replace(
            self,
            period=hull(periods) if periods else None,
            is_sum=True,
            change=None,
            endings=Endings(*map(sum, zip(self.endings, other.endings, strict=True))),
            in_flight_seconds=self.in_flight_seconds + other.in_flight_seconds,
            tasks=tasks,
            limits=sorted({*self.limits, *other.limits}, key=str),
        )

    def sentences(self) -> list[str]:
        return [
            self.deliveries_sentence(),
            self._limits_sentence(),
            *([self.breakdown.baseline_sentence()] if self.breakdown else []),
            *self._change_sentences(),
        ]

    def deliveries_sentence(self) -> str:
        when = "in the span"
        if self.period is not None:
            when = "in these periods" if self.is_sum else f"from {number_formats.span(*self.period)}"
        endings = self.endings
        text = (
            f"Deliveries {when}: {endings.acked:,} acknowledged, {endings.raised:,} failed, "
            f"{endings.timed_out:,} timed out, {endings.lost:,} lost with their worker, "
            f"{endings.held:,} still held"
        )
        if endings.postponed:
            text += f", {endings.postponed:,} postponed"
        if endings.given_back:
            text += f", {endings.given_back:,} given back or cancelled"
        if endings.cancelled:
            text += f". {number_formats.counted(endings.cancelled, 'waiting message')} ended as cancelled"
        return f"{text}."

    def _limits_sentence(self) -> str:
        if self.limits:
            return f"Limits reached: {', '.join(map(str, self.limits))}."
        if self.period is None:
            # Without a detailed timeline, nothing tells whether a limit held messages back.
            return "No limit of the queue ended a delivery or a message."
        return "The log shows no limit that was reached."

    def _change_sentences(self) -> Iterator[str]:
        if self.change is None:
            return
        before, during, has_sessions = self.change
        rates = number_formats.rates(
            before.arrival_rate, during.arrival_rate, before.handling_rate, during.handling_rate
        )
        changes = [
            f"arrivals {rates[0]} to {rates[1]}",
            f"handled {rates[2]} to {rates[3]}",
            f"in flight {rounded_number(before.in_flight)} to {rounded_number(during.in_flight)}",
        ]
        if has_sessions:
            changes.append(f"consumers at work {rounded_number(before.sessions)} to {rounded_number(during.sessions)}")
        yield f"From the baseline to the build-up: {', '.join(changes)}."


def facts_of_steps(close_up: CloseUp, steps: Sequence[int], changes: Sequence[LimitsChange]) -> Facts:
    """The facts of consecutive steps of a detailed timeline. `steps` must not be empty."""
    buckets = pick(close_up.timeline, steps)
    period = Stretch(buckets[0].start, buckets[-1].stop)
    endings = endings_of(buckets)
    tasks = {}
    for name, timeline in close_up.tasks.items():
        own = pick(timeline, steps)
        own_endings = endings_of(own)
        tasks[name] = TaskFacts(
            in_flight_seconds=sum(each.in_flight * each.seconds for each in own),
            unsuccessful=own_endings.ended - own_endings.acked,
            late=sum(each.late for each in own),
        )
    timed_out_at = [each.start for each in buckets if each.timed_out]
    limits = {
        *_ending_limits(endings, changes, timed_out_at),
        *(each.limit for each in held_back_in(close_up, steps, changes)),
        *full_queue_in(buckets, changes),
    }
    return Facts(
        period=period,
        endings=endings,
        in_flight_seconds=sum(each.in_flight * each.seconds for each in buckets),
        tasks={name: each for name, each in tasks.items() if any(each)},
        limits=sorted(limits, key=str),
    )


def facts_of_span(totals: Totals, changes: Sequence[LimitsChange]) -> Facts:
    """The facts of the whole span. Only a detailed timeline can show a limit on deliveries."""
    tasks = {
        task.name: TaskFacts(
            in_flight_seconds=task.in_flight_seconds,
            unsuccessful=task.endings.ended - task.endings.acked,
            late=task.late,
        )
        for task in totals.tasks
    }
    limits = set(_ending_limits(totals.endings, changes, totals.extents.get("timed_out", ())))
    return Facts(
        endings=totals.endings, in_flight_seconds=totals.in_flight_seconds, tasks=tasks, limits=sorted(limits, key=str)
    )


def _ending_limits(
    endings: Endings, changes: Sequence[LimitsChange], timed_out_at: Sequence[float]
) -> Iterator[ReachedLimit]:
    """The limits that end a delivery or a message, which the log records."""
    if endings.timed_out:
        # A consumer can choose a timeout of its own, so the queue's may not be the one.
        timeouts = {limits_at(changes, time).visibility_timeout for time in timed_out_at}
        value = f"the queue's is {number_formats.duration(min(timeouts))}" if len(timeouts) == 1 else None
        yield ReachedLimit("visibility_timeout", value)
    counts = {
        "max_handling_time": endings.overdue,
        "delivery_limit": endings.at_limit,
        "message_ttl": endings.expired,
        "max_messages or max_bytes": endings.overflowed,
    }
    yield from (ReachedLimit(option) for option, count in counts.items() if count)
