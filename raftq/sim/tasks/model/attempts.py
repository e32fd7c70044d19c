"""The model's rules for when a task runs, with which values, and when its `on_failure` does."""

import itertools
from typing import Final

from raftq.sim.tasks.model import causes
from raftq.sim.tasks.model.allowances import Allowance
from raftq.sim.tasks.model.catalog import DAY, DELIVERY_LIMIT, SLOTS
from raftq.sim.tasks.model.history import Alarm, Call, History, RecordedRun, WorkerLife
from raftq.sim.tasks.model.verdict import Verdict
from raftq.sim.tasks.model.views import may_be_dead

_START_SECONDS: Final = 3
"""A ready job starts within this time if a worker has a free slot."""
_ISOLATION_SECONDS: Final = 40 + _START_SECONDS
"""A job that has met two faults may keep other jobs waiting this long, while it is isolated."""


def check_attempts(history: History, verdict: Verdict) -> None:
    for run in history.runs:
        _check_run(history, verdict, run)
    for call in history.calls.values():
        _check_repeats(history, verdict, call)
        _check_start(history, verdict, call)
    for alarm in history.alarms:
        if not history.calls[alarm.token].is_flow:
            _check_alarm(history, verdict, alarm)


def _check_run(history: History, verdict: Verdict, run: RecordedRun) -> None:
    call = history.calls[run.token]
    # A parameter that the call does not name has its default, which is 0 or False.
    is_faithful = run.values == dict.fromkeys(run.values, 0) | call.values
    verdict.require("values arrive", is_faithful, run, f"{call.values} ran as {run.values}")
    is_served = not run.error or causes.may_be_lost(history, run)
    verdict.require("a task's own calls succeed", is_served, run, run.error)
    is_hurried = any(
        command.kind in {"run_now", "retry"} and command.began <= run.began
        for command in causes.commands_for(history, call)
    )
    is_due = run.began >= causes.first_due(history, call)
    verdict.require("no early start", is_due or is_hurried, run)
    verdict.require("a task follows its commit", run.began >= call.committed, run, f"commit at {call.committed:.3f} s")


def _check_repeats(history: History, verdict: Verdict, call: Call) -> None:
    """A success, a rejection or the last attempt is followed by no run, unless a fault or a retry explains it."""
    runs = history.runs_of(call.token)
    counted: list[RecordedRun] = []
    for run, following in itertools.pairwise([*runs, None]):
        assert run is not None
        counted = [
            each
            for each in (*counted, run)
            if each.has_failed
            and not causes.is_disturbed(history, each)
            and (each is run or not causes.is_retried(history, call, each.began, run.began))
        ]
        is_spent = run.ending == "rejected" or len(counted) >= DELIVERY_LIMIT
        if not run.has_succeeded and not is_spent:
            continue
        is_explained = following is None or causes.is_disturbed(history, run) or causes.may_be_lost(history, following)
        if following is not None and not is_explained:
            is_explained = _is_repeat_wanted(history, verdict, run, following)
        rule = "a success is not repeated" if run.has_succeeded else "attempts are limited"
        verdict.require(rule, is_explained, call, f"{following} follows {run}")


def _is_repeat_wanted(history: History, verdict: Verdict, run: RecordedRun, following: RecordedRun) -> bool:
    call = history.calls[run.token]
    is_retried = causes.is_retried(history, call, run.began, following.began)
    if not run.has_succeeded or not is_retried:
        return is_retried
    is_forgotten = causes.has_gap(history, run.ended, following.began, seconds=DAY)
    return verdict.allows(Allowance.SUCCESS_FORGOTTEN, call.flow is not None and is_forgotten)


def _check_start(history: History, verdict: Verdict, call: Call) -> None:
    """A job that waits for nothing else does not wait beside a free slot."""
    declared = call.declared
    waits_for_more = declared.has_key or declared.may_not_fit or declared.expires
    if call.is_flow or call.flow is not None or waits_for_more:
        return
    runs = causes.runs_for(history, call)
    if not runs or causes.is_asked_to_stop(history, call, runs[0].began):
        return
    due = max(each.ended + each.delay for each in history.sharing_job(call))
    began = runs[0].began

    def has_waited(seconds: float) -> bool:
        start = began - seconds
        is_calm = due <= start and not causes.faults_between(history, start, began)
        workers = [each for each in history.workers if each.service == declared.service]
        return is_calm and any(_has_free_slot(history, each, start, began) for each in workers)

    may_have_suspect = len(causes.faults_between(history, 0, began)) >= 2
    is_in_time = not has_waited(_START_SECONDS) or verdict.allows(
        Allowance.SUSPECT_HOLDS_SLOTS, may_have_suspect and not has_waited(_ISOLATION_SECONDS)
    )
    verdict.require("a free slot is used", is_in_time, runs[0], f"it was due at {due:.3f} s")


def _has_free_slot(history: History, worker: WorkerLife, start: float, end: float) -> bool:
    """Return whether the worker has had a slot to spare for all of this time."""
    runs = [run for run in history.runs if run.worker == worker.name]
    moments = [start, *(run.began for run in runs if start < run.began < end)]
    busiest = max(sum(run.began <= moment < run.ended for run in runs) for moment in moments)
    return worker.began <= start and end <= worker.ended and busiest < SLOTS


def _check_alarm(history: History, verdict: Verdict, alarm: Alarm) -> None:
    call = history.calls[alarm.token]
    verdict.require("values arrive", alarm.values == call.values, call, alarm)
    runs = history.runs_of(call.token)
    is_dead = may_be_dead(history, verdict, call, alarm.at)
    verdict.require("on_failure needs a failure", is_dead, call, alarm)
    for run in runs:
        is_unasked = not causes.is_retried(history, call, call.began, run.began)
        if run.has_succeeded and run.job_id == alarm.job_id and is_unasked:
            is_disturbed = any(causes.is_disturbed(history, each) for each in runs)
            is_allowed = verdict.allows(Allowance.SUCCESS_AFTER_ON_FAILURE, is_disturbed)
            verdict.require("a success has no on_failure", is_allowed, run, alarm)
