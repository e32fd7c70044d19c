"""Builds `AnalysisReport`, the result of `raftq analyze`, from Spark's statistics, and formats it."""

import base64
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from raftq.base.limits import SECOND
from raftq.jobs.calls.log_names import holds_flows
from raftq.past.accounting.balance import Balance
from raftq.past.recorded_log import utc
from raftq.spark.analysis import number_formats
from raftq.spark.analysis.aggregates import Activity, Aggregates, Bucket, Details, ErrorGroup, KeyLoad, Stretch, Totals
from raftq.spark.analysis.causes.episode_evidence import Circumstances
from raftq.spark.analysis.episodes import needs_no_consumer
from raftq.spark.analysis.facts import Breakdown, Facts
from raftq.spark.analysis.findings import ExplainedPeriod, verdict_on
from raftq.spark.analysis.problems import Problem, incidents_of
from raftq.spark.analysis.replay_command import Overload, replay_command

PREFETCH_NOTE: Final = "Time in flight runs from delivery to ack or nack, and includes prefetching."
DONE_NOTE: Final = "Done runs from first due to success, through retries. Late is longer than the SLO."
GAP_NOTE: Final = "The figures leave out what happened there, and can be wrong next to it."

COLUMNS: Final = (
    *("queue", "subscription", "messages", "attempts", "failed", "dead", "waiting"),
    *("wait p50", "wait p99", "in flight p50", "in flight p99", "met SLO"),
    *("done p99", "late"),
)
TASK_COLUMNS: Final = (
    *("queue", "task", "messages", "failed", "dead"),
    *("wait p99", "in flight p50", "done p50", "done p99", "late"),
)


class SubscriptionReport(NamedTuple):
    """One subscription's part of a report.

    `details` is None, and `periods` empty, if too many other subscriptions ranked higher.
    """

    totals: Totals
    details: Details | None
    periods: Sequence[ExplainedPeriod]
    note: str | None = None
    """Why its late messages are no finding."""

    def cells(self) -> tuple[str, ...]:
        """Its row under `COLUMNS`."""
        totals = self.totals
        counts = (totals.messages, totals.attempts, totals.failed, totals.dead)
        durations = (totals.wait.p50, totals.wait.p99, totals.in_flight.p50, totals.in_flight.p99)
        is_judged = not needs_no_consumer(totals)  # A log that is only read by offset needs none.
        return (
            totals.name,
            totals.subscription,
            *map(str, counts),
            str(totals.waiting) if is_judged else number_formats.NOTHING,
            *map(number_formats.duration, durations),
            number_formats.percentage(totals.slo_share if is_judged else None),
            number_formats.duration(totals.completion.p99),
            # Flows (multi-step workflows) stay in flight while they wait for their jobs.
            str(totals.late) if is_judged and not holds_flows(totals.name) else number_formats.NOTHING,
        )


@dataclass(frozen=True, kw_only=True)
class AnalysisReport:
    """What an analysis found. Times are seconds since 1970, and None if there are no messages.

    `findings` and `queues` begin with the worst. `gaps` says what the source lacks. `balance` says what
    became of each subscription's messages. `to_map()` gives the
    JSON of `raftq analyze --json`.
    """

    source: str
    since: float | None
    until: float | None
    slo_seconds: float
    gaps: Sequence[str]
    findings: Sequence[Problem]
    queues: Sequence[SubscriptionReport]
    omitted_subscriptions: int
    intervals_replayed: int = 0
    balance: Sequence[Balance] = ()

    def to_map(self) -> dict[str, Any]:
        return {
            "balance": [each.to_map() for each in self.balance],
            "source": self.source,
            "since": _time(self.since),
            "until": _time(self.until),
            "slo_seconds": self.slo_seconds,
            "in_flight_includes_prefetching": True,
            "gaps": list(self.gaps),
            "findings": list(map(_problem_map, self.findings)),
            "queues": list(map(_subscription_map, self.queues)),
            "omitted_subscriptions": self.omitted_subscriptions,
            "intervals_replayed": self.intervals_replayed,
        }

    def consumed_balances(self) -> list[Balance]:
        """The balances without those of logs that nobody consumes, whose messages wait for nobody."""
        totals = (queue.totals for queue in self.queues)
        logs = {(each.name, each.subscription) for each in totals if needs_no_consumer(each)}
        return [each for each in self.balance if (each.queue_name, each.subscription) not in logs]

    def headline(self) -> str:
        if len(self.findings) == 1:
            return "1 finding needs attention"
        if self.findings:
            return f"{len(self.findings):,} findings need attention"
        if self.gaps:
            return "The source has gaps; nothing in the rest needs attention"
        return "Nothing needs attention" if self.queues else "No messages were found"

    def scope(self) -> str:
        """A sentence that gives the span and the SLO."""
        slo = f"The SLO is a wait of at most {number_formats.duration(self.slo_seconds)}."
        if self.since is None or self.until is None:
            return slo
        return f"{number_formats.span(self.since, self.until)}. {slo}"


def make_report(source: str, aggregates: Aggregates, *, archive: str | None = None) -> AnalysisReport:
    """Derive the findings from the aggregates. `archive`, if the source is one, goes into replay commands."""
    slo_seconds = aggregates.slo_seconds
    queues = []
    problems: list[Problem] = []
    for totals, details in aggregates.subscriptions:
        circumstances = Circumstances(
            name=totals.name,
            subscription=totals.subscription,
            slo_seconds=slo_seconds,
            has_attempts=totals.attempts > 0,
            pauses=details.pauses if details else (),
            outages=aggregates.outages,
            limits=aggregates.limits.get(totals.name, ()),
            crashers=details.crashers if details else (),
            groups=aggregates.groups,
            silences=aggregates.silences.get(totals.name, ()),
        )
        verdict = verdict_on(totals, details, circumstances)
        queues.append(SubscriptionReport(totals, details, verdict.periods, verdict.note))
        problems += verdict.problems
    findings = incidents_of(problems, slo_seconds)
    if archive is not None:
        findings = [_with_replay(each, archive, slo_seconds) for each in findings]
    return AnalysisReport(
        source=source,
        since=aggregates.since,
        until=aggregates.until,
        slo_seconds=slo_seconds,
        gaps=aggregates.gaps,
        findings=findings,
        queues=queues,
        omitted_subscriptions=aggregates.omitted,
    )


def _with_replay(problem: Problem, archive: str, slo_seconds: float) -> Problem:
    """The finding with its replay command, if more consumers would have helped."""
    if not problem.needs_consumers:
        return problem
    overloads = [
        Overload(part.name, part.subscription, part.extent, part.timeline)
        for part in problem.parts or [problem]
        if part.extent is not None and part.needs_consumers
    ]
    return replace(problem, replay=replay_command(archive, overloads, slo_seconds=slo_seconds))


def task_rows(queues: Sequence[SubscriptionReport]) -> list[tuple[str, ...]]:
    """A row under `TASK_COLUMNS` for each job function, sorted by most dead and late messages, then by failures."""
    tasks = [
        (number_formats.label(queue.totals.name, queue.totals.subscription), task)
        for queue in queues
        if not needs_no_consumer(queue.totals) and not holds_flows(queue.totals.name)
        for task in queue.totals.tasks
    ]
    tasks.sort(key=lambda pair: _trouble(pair[1]), reverse=True)
    rows = []
    for queue_label, task in tasks:
        counts = map(str, (task.messages, task.failed, task.dead))
        seconds = (task.wait.p99, task.in_flight.p50, task.completion.p50, task.completion.p99)
        rows.append((queue_label, task.name, *counts, *map(number_formats.duration, seconds), str(task.late)))
    return rows


def _trouble(task: Totals) -> tuple[int, ...]:
    return task.dead + task.late, task.failed, task.messages


def _time(seconds: float | None) -> str | None:
    return None if seconds is None else utc(round(seconds * SECOND))


def _problem_map(problem: Problem) -> dict[str, Any]:
    """A finding as JSON. It has several `parts` if one incident touched several subscriptions, or recurred."""
    return _part_map(problem) | {
        "text": problem.text,
        "facts": _facts_map(problem.facts),
        "breakdown": _breakdown_map(problem.facts.breakdown),
        "parts": list(map(_part_map, problem.parts or [problem])),
        "replay_command": problem.replay_command,
    }


def _breakdown_map(breakdown: Breakdown | None) -> dict[str, Any] | None:
    if breakdown is None:
        return None
    rows = [
        row._asdict() | {"before": row.before and row.before._asdict(), "during": row.during._asdict()}
        for row in breakdown.rows
    ]
    baseline = None
    if (before := breakdown.rows[0].before) is not None:
        counts = {"attempts": before.attempts, "failed": before.failed}
        baseline = {**_span_map(breakdown.baseline), "arrived": breakdown.arrived, **counts}
    return {**_span_map(breakdown.period), "baseline": baseline, "rows": rows}


def _span_map(stretch: Stretch | None) -> dict[str, str | None]:
    start, stop = stretch or (None, None)
    return {"since": _time(start), "until": _time(stop)}


def _facts_map(facts: Facts) -> dict[str, Any]:
    endings = facts.endings
    tasks = sorted(facts.tasks.items(), key=lambda item: (-item[1].in_flight_seconds, item[0]))
    return {
        **_span_map(facts.period),
        "deliveries": {
            "acked": endings.acked,
            "failed": endings.raised,
            "timed_out": endings.timed_out,
            "lost": endings.lost,
            "held": endings.held,
            "postponed": endings.postponed,
            "given_back": endings.given_back,
        },
        "acked_late": endings.acked_late,
        "repeated": endings.repeated,
        "cancelled": endings.cancelled,
        "in_flight_seconds": round(facts.in_flight_seconds, 3),
        "tasks": [
            {"name": name, **task._asdict(), "in_flight_seconds": round(task.in_flight_seconds, 3)}
            for name, task in tasks
        ],
        "limits": [limit._asdict() for limit in facts.limits],
        "before": _activity_map(facts.change.before) if facts.change else None,
        "during": _activity_map(facts.change.during) if facts.change else None,
    }


def _activity_map(activity: Activity) -> dict[str, float]:
    means = ("arrival_rate", "handling_rate", "in_flight", "sessions")
    return {name: round(getattr(activity, name), 3) for name in means}


def _part_map(problem: Problem) -> dict[str, Any]:
    cause = problem.main_cause
    return {
        "kind": problem.kind,
        "name": problem.name,
        "subscription": problem.subscription,
        "title": problem.title,
        "count": problem.count,
        "causes": list(problem.causes),
        "task": problem.task,
        **_key_fields(problem.key),
        "partition": cause.partition if cause else None,
        "offset": cause.offset if cause else None,
        "ongoing": problem.is_ongoing,
        "since": _time(problem.start),
        "until": _time(problem.stop),
    }


def _subscription_map(subscription: SubscriptionReport) -> dict[str, Any]:
    totals = subscription.totals
    details = subscription.details or Details()
    return {
        "name": totals.name,
        "subscription": totals.subscription,
        **_figures_map(totals),
        "note": subscription.note,
        "detailed": subscription.details is not None,
        "worst_periods": list(map(_period_map, subscription.periods)),
        "errors": list(map(_error_map, details.errors)),
        "keys": list(map(_key_map, details.keys)),
        "timeline": list(map(_bucket_map, details.timeline)),
        "tasks": [{"name": task.name, **_figures_map(task)} for task in totals.tasks],
    }


def _figures_map(totals: Totals) -> dict[str, Any]:
    return {
        "messages": totals.messages,
        "attempts": totals.attempts,
        "dead": totals.dead,
        "wait_seconds": totals.wait._asdict(),
        "in_flight_seconds": totals.in_flight._asdict(),
        "completion_seconds": totals.completion._asdict(),
        "late": totals.late,
        "slo_share": totals.slo_share,
        "slo_met": totals.met,
        "slo_missed": totals.missed,
        "waiting": totals.waiting,
        "oldest_waiting_seconds": totals.oldest_waiting_seconds,
        "removed": totals.removed,
        "outcomes": totals.outcomes,
        "given_back": totals.given_back,
        "acked_late": totals.endings.acked_late,
        "failed": totals.failed,
        "failed_seconds": totals.failed_seconds,
        "retries": totals.retries._asdict(),
    }


def _period_map(explained: ExplainedPeriod) -> dict[str, Any]:
    period = explained.period
    return {
        "since": _time(period.start),
        "until": _time(period.stop),
        "missed": period.missed,
        "longest_wait_seconds": period.longest_wait,
        "peak_backlog": explained.peak_backlog,
        "causes": [cause.kind for cause in explained.causes],
        "evidence": [cause.evidence for cause in explained.causes],
    }


def _error_map(group: ErrorGroup) -> dict[str, Any]:
    return group._asdict() | {"first_at": _time(group.first_at), "last_at": _time(group.last_at)}


def _key_map(load: KeyLoad) -> dict[str, Any]:
    fields = load._asdict()
    del fields["key"]
    return _key_fields(load.key) | fields


def _key_fields(key: bytes | None) -> dict[str, Any]:
    """A key's JSON field. As in the other commands, a key that is not UTF-8 is given as `key_base64`."""
    if key is None:
        return {"key": None}
    try:
        return {"key": key.decode()}
    except UnicodeDecodeError:
        return {"key_base64": base64.b64encode(key).decode()}


def _bucket_map(bucket: Bucket) -> dict[str, Any]:
    return {
        "since": _time(bucket.start),
        "seconds": bucket.seconds,
        "arrived": bucket.arrived,
        "retried": bucket.retried,
        "delivered": bucket.delivered,
        "handled": bucket.handled,
        "failed": bucket.failed,
        "longest_wait_seconds": bucket.longest_wait,
        "backlog": round(bucket.backlog, 3),
        "in_flight": round(bucket.in_flight, 3),
    }
