"""Collects the facts of a finding: how deliveries ended, which limits were reached, and its table.

`raftq analyze` prints them before its diagnosis. No rule decides which facts are given, so they also serve for
an incident that no rule knows. The span is the whole analyzed time, and a task is a job's function.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from raftq.base.text.durations import rounded_number
from raftq.spark.analysis import figures
from raftq.spark.analysis.aggregates import Activity, CloseUp, Endings, Stretch, Totals, endings_of, hull
from raftq.spark.analysis.breakdown import Breakdown
from raftq.spark.analysis.limits_reached import ReachedLimit, full_queue_in, held_back_in, limits_at
from raftq.spark.analysis.phases import pick
from raftq.spark.analysis.queue_limits import LimitsChange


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
            when = "in these periods" if self.is_sum else f"from {figures.span(*self.period)}"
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
            text += f". {figures.counted(endings.cancelled, 'waiting message')} ended as cancelled"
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
        rates = figures.rates(before.arrival_rate, during.arrival_rate, before.handling_rate, during.handling_rate)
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
        value = f"the queue's is {figures.duration(min(timeouts))}" if len(timeouts) == 1 else None
        yield ReachedLimit("visibility_timeout", value)
    counts = {
        "max_handling_time": endings.overdue,
        "delivery_limit": endings.at_limit,
        "message_ttl": endings.expired,
        "max_messages or max_bytes": endings.overflowed,
    }
    yield from (ReachedLimit(option) for option, count in counts.items() if count)
