"""Makes the findings that concern a subscription's whole analyzed time (the span), and no single incident.

They are losses (dead letters, and messages that were removed while waiting) and persistent failures. `findings`
calls it after it has made the findings on periods. A loss is always a finding of its own, because it needs a
redrive or a new send even when its incident is over. Anything else is left out if a finding on a period reports
it. A task is a job's function, as in Celery.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from raftq.base.endings import KEY_DELETED, OVERFLOW, PURGED, RETENTION, SUPERSEDED, TTL_EXPIRED
from raftq.base.worker_errors import UNKNOWN_TASK
from raftq.jobs.calls.log_names import holds_flows
from raftq.spark.analysis import number_formats
from raftq.spark.analysis.aggregates import FAILED_MINUTE_SECONDS, Details, LimitsChange, Stretch, Totals, hull
from raftq.spark.analysis.causes import episode_evidence, failure_causes
from raftq.spark.analysis.causes.episode_evidence import HALF, MOST, SAMPLE_MIN, Cause, with_most
from raftq.spark.analysis.facts import facts_of_span, limits_at
from raftq.spark.analysis.frequent_values import error_group
from raftq.spark.analysis.problems import (
    ATTEMPTS_MIN,
    CRASHES,
    DEAD_LETTERS,
    FAILING_TASK,
    FAILURE_SPIKE,
    FAILURES,
    HARM_OF_FAILURE,
    HARM_OF_LOSS,
    REMOVED,
    SLO_MISSED,
    Problem,
)

_FAILED_SHARE: Final = 0.1
"""Fewer failed attempts than this are what retries are for."""
_CHANCE_MAX: Final = 1e-4
"""A run of failures must be less likely than this, or a report on hundreds of tasks would have one by chance."""
_FAILING_TASKS_MAX: Final = 5
"""More would fill a report's first screen, and most likely have one cause. So they are one finding."""

_TASKS_FAIL: Final = "tasks do not succeed"
_REMOVALS: Final = {
    TTL_EXPIRED: "expired",
    OVERFLOW: "overflowed",
    PURGED: "were purged",
    RETENTION: "passed the retention",
    SUPERSEDED: "were removed by keep_last",
    KEY_DELETED: "were removed by delete_key",
}


class _PersistentFailure(NamedTuple):
    """A persistent cause of failures, which needs no late message to show. `dead` counts its dead letters."""

    kind: str
    cause: Cause
    count: int  # type: ignore[assignment]  # Shadows tuple.count.
    extent: Stretch
    dead: int
    is_ongoing: bool = False


def with_findings_on_span(
    of_periods: Sequence[Problem], totals: Totals, details: Details | None, limits: Sequence[LimitsChange]
) -> list[Problem]:
    """All findings on a subscription. `details` is None if too many others ranked higher."""
    template = _template(totals, limits)
    problems = list(of_periods)
    if details is None:
        problems += _unexplained(template, totals)
        details = Details()
    persistent = [*_crashes(details), *_timeouts(totals, limits), *_failing_tasks(totals, details)]
    deadliest = next((each for each in persistent if each.dead > HALF * totals.dead > 0), None)
    problems = [each for each in problems if not _is_better_told(each, persistent, totals)]
    for each in persistent:
        place = next((at for at, known in enumerate(problems) if _tells_of(known, each)), None)
        if place is not None and each.kind == FAILING_TASK and problems[place].task:
            explanation = f"{problems[place].explanation} {each.cause.evidence}"
            problems[place] = replace(problems[place], explanation=explanation)
        elif place is None and each is not deadliest:
            problems.append(_of_persistent(template, each))
    explained = sum(each.facts.endings.ended - each.facts.endings.acked for each in of_periods)
    explained += sum(each.count for each in persistent)
    if explained < MOST * totals.failed:
        problems += _failures(template, totals, details)
    return [*problems, *_removed(template, totals), *_dead(template, totals, details, deadliest)]


def findings_on_flows(totals: Totals, details: Details | None, limits: Sequence[LimitsChange]) -> list[Problem]:
    """All findings on a queue of flows (multi-step workflows): long waits for a worker, and losses."""
    template = _template(totals, limits)
    explanation = "No worker took them in time. A worker takes flows only with their grants and key."
    waits = [replace(each, explanation=explanation) for each in _unexplained(template, totals)]
    dead = _dead(template, totals, details or Details(), None)
    return [*waits, *_removed(template, totals), *dead]


def troubled_time(totals: Totals, details: Details) -> list[Stretch]:
    """The one range of time in which all findings on the span lie, if there can be any."""
    if holds_flows(totals.name):
        problems = findings_on_flows(totals, details, ())
    else:
        problems = with_findings_on_span([], totals, details, ())
    extents = [each.extent for each in problems if each.extent is not None]
    if totals.endings.timed_out >= SAMPLE_MIN:  # The queue's limits decide if those are a finding.
        extents.append(totals.extents["timed_out"])
    return [hull(extents)] if extents else []


def _template(totals: Totals, limits: Sequence[LimitsChange]) -> Problem:
    return Problem(
        kind="",
        name=totals.name,
        subscription=totals.subscription,
        title="",
        explanation="",
        count=0,
        facts=facts_of_span(totals, limits),
    )


def _crashes(details: Details) -> Iterator[_PersistentFailure]:
    if crashers := details.crashers:  # Poison messages, whose consumers kept vanishing.
        yield _PersistentFailure(
            CRASHES,
            failure_causes.crashing_jobs(crashers),
            count=sum(each.lost for each in crashers),
            extent=hull(each.extent for each in crashers),
            dead=sum(each.is_dead for each in crashers),
        )


def _timeouts(totals: Totals, limits: Sequence[LimitsChange]) -> Iterator[_PersistentFailure]:
    """Timeouts that are common in the subscription or in a task, and are not those of one vanished fleet."""
    endings = totals.endings
    extent = totals.extents.get("timed_out")  # From the first timeout to the last.
    if extent is None or endings.timed_out < SAMPLE_MIN:
        return
    has_recurred = extent.seconds > limits_at(limits, extent.start).visibility_timeout
    is_common = any(
        each.endings.timed_out >= max(SAMPLE_MIN, _FAILED_SHARE * each.endings.ended)
        for each in (totals, *totals.tasks)
    )
    if is_common and (endings.acked_late or has_recurred):
        by_task = {task.name: task.endings.timed_out for task in totals.tasks}
        cause = failure_causes.timeouts_cause(endings, with_most(by_task, endings.timed_out))
        # `at_limit` counts those that reached the delivery limit. `MOST` is the share that makes a culprit.
        dead = endings.at_limit if endings.timed_out >= MOST * totals.failed else 0
        yield _PersistentFailure(FAILURES, cause, count=endings.timed_out, extent=extent, dead=dead)


def _failing_tasks(totals: Totals, details: Details) -> list[_PersistentFailure]:
    found = (_failing_task(task, details) for task in totals.tasks)
    failing = [each for each in found if each is not None]
    return failing if len(failing) <= _FAILING_TASKS_MAX else [_all_failing(failing)]


def _all_failing(failing: Sequence[_PersistentFailure]) -> _PersistentFailure:
    worst_first = sorted(failing, key=lambda each: -each.count)
    names = ", ".join(str(each.cause.task) for each in worst_first[:_FAILING_TASKS_MAX])
    text = f"They are {names} and {len(failing) - _FAILING_TASKS_MAX:,} more. {worst_first[0].cause.evidence}"
    title = f"{len(failing):,} tasks do not succeed"
    return _PersistentFailure(
        FAILING_TASK,
        Cause(episode_evidence.JOBS_FAILED, title, text, general_title=_TASKS_FAIL),
        count=sum(each.count for each in failing),
        extent=hull(each.extent for each in failing),
        dead=sum(each.dead for each in failing),
        is_ongoing=True,
    )


def _failing_task(task: Totals, details: Details) -> _PersistentFailure | None:
    """A task that never succeeded, or not since a run of failures that transient errors cannot explain."""
    extent = task.extents.get("failed")
    if extent is None or task.endings.raised < MOST * task.failed:
        return None
    failed = task.failed
    text = f"{failed:,} attempts of {task.name} failed, and none succeeded."
    title = f"{task.name} always failed"
    if (successes := task.extents.get("acked")) is not None:
        minutes = [each for each in details.failed_minutes if each.task == task.name and each.start > successes.stop]
        failed = sum(each.failed for each in minutes)
        # One is added on each side, because a few successes do not show that failures are rare.
        usual_share = (task.failed - failed + 1) / (task.endings.ended - failed + 2)
        if not minutes or usual_share**failed > _CHANCE_MAX:
            return None
        extent = Stretch(minutes[0].start, extent.stop)
        last_success = number_formats.moment(successes.stop)
        text = f"{task.name} last succeeded at {last_success} UTC, and at least {failed:,} attempts have failed since."
        title = f"{task.name} no longer succeeds"
    if failed < SAMPLE_MIN:
        return None
    if task.error and "acked" not in task.extents:
        text += f" One error was {number_formats.quoted(task.error)}."
        # A task can wait for a deploy, and then fail in the workers that know it.
        unknown = sum(each.attempts for each in details.errors if each.error.startswith(UNKNOWN_TASK))
        if task.error.startswith(UNKNOWN_TASK) and unknown >= MOST * failed:
            title = f"workers did not know {task.name}"
    cause = Cause(episode_evidence.JOBS_FAILED, title, text, task.name, general_title=_TASKS_FAIL)
    return _PersistentFailure(FAILING_TASK, cause, failed, extent, dead=task.dead, is_ongoing=True)


def _is_better_told(problem: Problem, persistent: Sequence[_PersistentFailure], totals: Totals) -> bool:
    """Whether a spike's finding should give way to a persistent cause that overlaps it.

    It does if only the whole span has a cause for it, or if its task has never succeeded.
    """
    if problem.kind != FAILURE_SPIKE or problem.extent is None:
        return False
    overlapping = [each for each in persistent if each.extent.touches(problem.extent)]
    if problem.main_cause is None:
        return any(each.kind != FAILING_TASK for each in overlapping)
    if problem.task is None:
        return False
    has_succeeded = any(task.name == problem.task and "acked" in task.extents for task in totals.tasks)
    return not has_succeeded and any(each.cause.task == problem.task for each in overlapping)


def _tells_of(known: Problem, persistent: _PersistentFailure) -> bool:
    """Whether a finding on a period has the same kind of cause, for the same task or at the same time."""
    related = {persistent.cause.kind}
    if persistent.kind == FAILING_TASK:
        related.add(episode_evidence.KEY_BLOCKED)
    elif persistent.kind == CRASHES:
        related.add(episode_evidence.WORKERS_CRASHED)
    if known.start is None or known.extent is None or not related & set(known.causes):
        return False
    if persistent.kind == FAILING_TASK and known.task is None:
        # A short outage of all tasks must not hide one that fails before it, or goes on failing.
        moments = (Stretch(time, time) for time in persistent.extent)
        return all(known.extent.touches(each, FAILED_MINUTE_SECONDS) for each in moments)
    return known.task in {None, persistent.cause.task} and known.extent.touches(persistent.extent)


def _of_persistent(template: Problem, persistent: _PersistentFailure) -> Problem:
    # Harm ranks the findings. A late message counts at least 1.
    harm_of_each = 1 if persistent.kind in {CRASHES, FAILING_TASK} else HARM_OF_FAILURE
    return replace(
        _with_cause(template, persistent.cause),
        kind=persistent.kind,
        title=persistent.cause.title,
        explanation=persistent.cause.evidence,
        count=persistent.count,
        harm=persistent.count * harm_of_each,
        is_ongoing=persistent.is_ongoing,
        extent=persistent.extent,
    )


def _with_cause(problem: Problem, cause: Cause) -> Problem:
    return replace(problem, main_cause=cause, causes=[cause.kind], task=cause.task, key=cause.key)


def _unexplained(template: Problem, totals: Totals) -> Iterator[Problem]:
    if totals.missed > totals.removed:
        yield replace(
            template,
            kind=SLO_MISSED,
            title=f"{number_formats.counted(totals.missed, 'message')} missed the SLO",
            explanation="To see when and why, analyze this queue alone, with --queue.",
            count=totals.missed,
            harm=totals.missed,
            extent=totals.extents.get("delayed"),
        )


def _removed(template: Problem, totals: Totals) -> Iterator[Problem]:
    if not totals.removed:
        return
    reasons = ", ".join(
        f"{count:,} {_REMOVALS.get(reason, f'ended as {reason!r}')}" for reason, count in totals.removals.items()
    )
    problem = replace(
        template,
        kind=REMOVED,
        title=f"{number_formats.counted(totals.removed, 'message')} removed while waiting",
        explanation=f"They were due, and no consumer had finished them{': ' if reasons else ''}{reasons}.",
        count=totals.removed,
        harm=totals.removed * HARM_OF_LOSS,
        extent=totals.extents.get("removed"),
        symptom=" ".join(totals.removals),  # It matches this finding with those of other queues.
    )
    yield _naming_task(problem, {task.name: task.removed for task in totals.tasks})


def _dead(
    template: Problem, totals: Totals, details: Details, deadliest: _PersistentFailure | None
) -> Iterator[Problem]:
    if not totals.dead:
        return
    explanation = "They are not delivered again unless they are redriven."
    group = max(details.errors, key=lambda each: each.dead, default=None)
    has_all_errors = sum(each.attempts for each in details.errors) == totals.failed
    if group is not None and group.dead:
        explanation = f"{group.dead:,} ended with {number_formats.quoted(group.error)}."
    elif has_all_errors and totals.removed >= totals.dead:
        explanation = f"They are among the messages that were removed while waiting. {explanation}"
    problem = replace(
        template,
        kind=DEAD_LETTERS,
        title=number_formats.counted(totals.dead, "dead letter"),
        explanation=explanation,
        count=totals.dead,
        harm=totals.dead * HARM_OF_LOSS,
        extent=totals.extents.get("dead"),
        symptom=error_group(totals.error or ""),
    )
    if deadliest is None:
        yield _naming_task(problem, {task.name: task.dead for task in totals.tasks})
        return
    cause = deadliest.cause
    yield replace(
        _with_cause(problem, cause),
        title=f"{problem.title}: {cause.title}",
        explanation=f"{cause.evidence} {explanation}",
    )


def _failures(template: Problem, totals: Totals, details: Details) -> Iterator[Problem]:
    if totals.failed < max(ATTEMPTS_MIN, _FAILED_SHARE * totals.attempts):
        return
    explanation = (
        f"{totals.failed:,} failed attempts spent {number_formats.duration(totals.failed_seconds)} in "
        "flight, including prefetching."
    )
    if details.errors:
        commonest = details.errors[0]
        explanation += f" {commonest.attempts:,} ended with {number_formats.quoted(commonest.error)}."
    problem = replace(
        template,
        kind=FAILURES,
        title=f"{number_formats.percentage(totals.failed / totals.attempts)} of attempts failed",
        explanation=explanation,
        count=totals.failed,
        harm=totals.failed * HARM_OF_FAILURE,
        extent=totals.extents.get("failed"),
        symptom=error_group(totals.error or ""),
    )
    yield _naming_task(problem, {task.name: task.failed for task in totals.tasks})


def _naming_task(problem: Problem, by_task: Mapping[str, int]) -> Problem:
    """The finding with the task that has more than half of its count, if one does."""
    task = next((name for name, own in by_task.items() if own > HALF * problem.count), None)
    return replace(problem, task=task)
