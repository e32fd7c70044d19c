"""The model's rules for single jobs.

- When a task runs, with which values, and when its `on_failure` does.
- What `Job` and the tools say: it is true, final once it is final, and the same in both.
- Cancelling and aborting.
- Reports of progress: what is stored, where a run resumes, and when a stale one stops.
- Calls that have a key, a dedup id or a `unique` value in common.
"""

import itertools
import math
from collections import defaultdict
from typing import Final

from raftq.sim.tasks.model import task_history
from raftq.sim.tasks.model.allowances import Allowance, Verdict
from raftq.sim.tasks.model.task_history import (
    DAY,
    DELAY,
    DELIVERY_LIMIT,
    SLOTS,
    Alarm,
    Call,
    Command,
    History,
    Look,
    RecordedRun,
    Report,
    WorkerLife,
)

_ERROR_NAMES: Final = {"failed": "ConnectionError", "rejected": "PermissionError"}

_START_SECONDS: Final = 3
"""A ready job starts within this time if a worker has a free slot."""
_ISOLATION_SECONDS: Final = 40 + _START_SECONDS
"""A job that has met two faults may keep other jobs waiting this long, while it is isolated."""

LEARNING_SECONDS: Final = 1.5
"""A worker learns of an abort within this time."""
_STARTING_SECONDS: Final = 0.2
"""Without a fault, a task begins within this time after its worker has looked for an abort."""

_STORING_SECONDS: Final = 1.5
"""Without a fault, a report is stored within this time."""
_OVERLAP_SECONDS: Final = 4
"""Two runs that both report have each tried several writes in this time, so the stale one knows what it is."""

_EXPIRING_SECONDS: Final = 2
"""A queue notices an expiry within this time."""
_LOOKING_SECONDS: Final = 1
"""A worker that starts has not looked at the dead letters for up to this long."""


def check_views(history: History, verdict: Verdict) -> None:
    verdict.require("a lost job's id finds no other", not history.found_lost_jobs, *history.found_lost_jobs)
    for position, look in enumerate(history.looks):
        call = history.calls[look.token]
        faults = task_history.faults_between(history, look.began, look.ended)
        if look.outcome == "unfinished" and any(fault.kind == "outage" for fault in faults):
            continue  # `result` raises the same `Timeout` if it gets no response.
        _check_agreement(history, verdict, look)
        _check_finality(history, verdict, look, history.looks[:position])
        # Calls can share a job. Whoever retries it during another's look takes a last look of their own.
        if look.is_last and not task_history.is_retried(history, call, look.began, look.ended):
            verdict.require("every job ends", look.outcome != "unfinished", call, look)
        if look.outcome == "cancelled":
            is_asked = task_history.is_asked_to_stop(history, call, look.ended)
            verdict.require("a cancellation was asked for", is_asked, look)
        if not call.is_flow:
            _check_outcome(history, verdict, look)


def _check_agreement(history: History, verdict: Verdict, look: Look) -> None:
    call = history.calls[look.token]
    before, after = look.shown
    if before != after or task_history.is_retried(history, call, look.began, look.ended):
        return
    if "forgotten" in {look.outcome, after} and look.ended - call.began >= DAY:
        return  # The queue, the dead-letter queue and the results each forget at their own time.
    agrees = look.outcome == after or _is_awaiting_outcome(history, verdict, look)
    verdict.require("a job has one state", agrees, call, look, f"the tool shows {after}")
    if look.status is not None:
        # `result` and the tool differ only by an allowance, which then covers either answer.
        is_same = look.status in {look.outcome, after}
        verdict.require("a status is the job's state", is_same, call, look, look.status)


def _is_awaiting_outcome(history: History, verdict: Verdict, look: Look) -> bool:
    """Return whether the job has no outcome because its task acknowledged it, and still runs or was killed."""
    is_open = any(
        run.may_have_acked
        and (
            look.began < run.ended + task_history.SETTLING_SECONDS
            or run.ending == "interrupted"
            or task_history.is_disturbed(history, run)
        )
        for run in history.runs_of_job(look.job_id)
    )
    return verdict.allows(Allowance.EARLY_ACK_HAS_NO_OUTCOME, look.outcome == "forgotten" and is_open)


def _check_finality(history: History, verdict: Verdict, look: Look, earlier: list[Look]) -> None:
    if look.outcome == "forgotten":
        return
    call = history.calls[look.token]
    has_copy = call.flow is not None and task_history.is_retried(history, call, 0, look.ended)
    for command in history.commands:
        is_before = command.job_id == look.job_id and command.ended < look.began
        if is_before and command.is_stop and command.is_confirmed and not has_copy:
            verdict.require("a stopped job is cancelled", look.outcome == "cancelled", command, look)
    for other in earlier:
        if other.job_id == look.job_id and other.ended < look.began and other.outcome == "succeeded":
            is_same = look.outcome == "succeeded" and (
                look.result == other.result or _has_lost_success(history, verdict, look)
            )
            verdict.require("a success is final", is_same, other, look, other.result, look.result)


def _has_lost_success(history: History, verdict: Verdict, look: Look) -> bool:
    runs = task_history.runs_for(history, history.calls[look.token])
    is_lost = any(run.has_succeeded and task_history.may_be_lost(history, run) for run in runs)
    return verdict.allows(Allowance.LOST_ATTEMPT_RUNS_ON, is_lost)


def _check_outcome(history: History, verdict: Verdict, look: Look) -> None:
    call = history.calls[look.token]
    if look.outcome == "succeeded":
        _check_result(history, verdict, look)
    elif look.outcome == "failed":
        verdict.require("a death has a cause", may_be_dead(history, verdict, call, look.ended), call, look)
        _check_on_failure(history, verdict, look)
        _check_error(history, verdict, look)
    elif look.outcome == "forgotten":
        is_lapsed = _is_awaiting_outcome(history, verdict, look) or _has_lapsed(history, verdict, look)
        verdict.require("a job is remembered", is_lapsed, call, look)


def _check_result(history: History, verdict: Verdict, look: Look) -> None:
    call = history.calls[look.token]
    successes = [run for run in task_history.runs_for(history, call) if run.has_succeeded and run.ended <= look.ended]
    verdict.require("a success has run", successes, call, look)
    # A flow stores the result of every member, and a copy's success may stand for a job.
    results = [run.result if call.declared.keeps_result else None for run in successes]
    verdict.require("a result is the task's", look.result in results or not successes, look, look.result)


def may_be_dead(history: History, verdict: Verdict, call: Call, by: float) -> bool:
    return (
        task_history.has_spent_attempts(history, call, by)
        or task_history.may_have_expired(history, call, by)
        or verdict.allows(Allowance.UNFIT_JOB_FAILS_IN_THE_END, task_history.has_waited_out(history, call, by))
    )


def _has_lapsed(history: History, verdict: Verdict, look: Look) -> bool:
    """Return whether the job may have ended a day ago. A waiting job and a dead letter are never forgotten."""
    call = history.calls[look.token]
    by = look.ended - DAY if call.declared.keeps_result else look.ended
    is_old = any(each.began <= look.ended - DAY for each in history.sharing_job(call))
    has_acked = any(run.may_have_acked and run.began <= by for run in task_history.runs_for(history, call))
    is_forwarded = history.configuration.has_dead_letter_queue and may_be_dead(history, verdict, call, look.ended)
    return is_old and (
        task_history.has_succeeded(history, call, by)
        or has_acked
        or task_history.is_asked_to_stop(history, call, look.ended)
        or is_forwarded
    )


def _check_error(history: History, verdict: Verdict, look: Look) -> None:
    """A job that is dead by its own runs has the last one's error."""
    call = history.calls[look.token]
    runs = [run for run in history.runs_of_job(look.job_id) if run.began <= look.ended]
    is_disturbed = task_history.faults_between(history, call.began, look.ended)
    is_touched = any(each.began < look.ended for each in task_history.commands_for(history, call))
    is_plain = not (call.declared.expires or call.declared.may_not_fit or is_touched)
    if not runs or is_disturbed or not is_plain or runs[-1].may_have_acked:
        return
    is_rejected = runs[-1].ending == "rejected"
    has_error = _ERROR_NAMES.get(runs[-1].ending, "") in look.error or verdict.allows(
        Allowance.FORWARDING_LOSES_ERROR, look.reason == "forwarded" and not call.declared.keeps_result
    )
    has_reason = look.reason in {"forwarded", "rejected" if is_rejected else "delivery_limit"} or verdict.allows(
        Allowance.OWN_LIMIT_READS_AS_REJECTED, look.reason == "rejected"
    )
    verdict.require("a dead job tells why", has_error and has_reason, look, runs[-1])


def _check_on_failure(history: History, verdict: Verdict, look: Look) -> None:
    call = history.calls[look.token]
    if not call.declared.has_on_failure:
        return
    tokens = {each.token for each in history.sharing_job(call)}
    # The job may be retried before any worker that knows its task has seen the dead letter.
    may_be_unknown = task_history.has_waited_out(history, call, look.ended)
    is_retried = task_history.is_retried(history, call, call.began, math.inf)
    is_retried_at_once = task_history.is_retried(history, call, look.ended, look.ended + _LOOKING_SECONDS)
    earliest_death = call.began
    if look.reason == "expired" and call.declared.expires is not None:
        earliest_death = task_history.first_due(history, call) + call.declared.expires
    has_had_worker = any(
        worker.service == call.declared.service
        and min(worker.ended, look.ended) - max(worker.began, earliest_death) >= _LOOKING_SECONDS
        for worker in history.workers
    )
    has_vanished = (may_be_unknown and is_retried) or (is_retried_at_once and not has_had_worker)
    is_told = (
        any(alarm.token in tokens and alarm.job_id == look.job_id for alarm in history.alarms)
        or verdict.allows(Allowance.VANISHED_LETTER_HAS_NO_ON_FAILURE, has_vanished)
        or verdict.allows(Allowance.ABORTED_JOB_IS_DEAD, task_history.is_asked_to_stop(history, call, look.ended))
    )
    verdict.require("a death has its on_failure", is_told, call, look)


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
    is_served = not run.error or task_history.may_be_lost(history, run)
    verdict.require("a task's own calls succeed", is_served, run, run.error)
    is_hurried = any(
        command.kind in {"run_now", "retry"} and command.began <= run.began
        for command in task_history.commands_for(history, call)
    )
    is_due = run.began >= task_history.first_due(history, call)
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
            and not task_history.is_disturbed(history, each)
            and (each is run or not task_history.is_retried(history, call, each.began, run.began))
        ]
        is_spent = run.ending == "rejected" or len(counted) >= DELIVERY_LIMIT
        if not run.has_succeeded and not is_spent:
            continue
        is_explained = (
            following is None or task_history.is_disturbed(history, run) or task_history.may_be_lost(history, following)
        )
        if following is not None and not is_explained:
            is_explained = _is_repeat_wanted(history, verdict, run, following)
        rule = "a success is not repeated" if run.has_succeeded else "attempts are limited"
        verdict.require(rule, is_explained, call, f"{following} follows {run}")


def _is_repeat_wanted(history: History, verdict: Verdict, run: RecordedRun, following: RecordedRun) -> bool:
    call = history.calls[run.token]
    is_retried = task_history.is_retried(history, call, run.began, following.began)
    if not run.has_succeeded or not is_retried:
        return is_retried
    is_forgotten = task_history.has_gap(history, run.ended, following.began, seconds=DAY)
    return verdict.allows(Allowance.SUCCESS_FORGOTTEN, call.flow is not None and is_forgotten)


def _check_start(history: History, verdict: Verdict, call: Call) -> None:
    """A job that waits for nothing else does not wait beside a free slot."""
    declared = call.declared
    waits_for_more = declared.has_key or declared.may_not_fit or declared.expires
    if call.is_flow or call.flow is not None or waits_for_more:
        return
    runs = task_history.runs_for(history, call)
    if not runs or task_history.is_asked_to_stop(history, call, runs[0].began):
        return
    due = max(each.ended + each.delay for each in history.sharing_job(call))
    began = runs[0].began

    def has_waited(seconds: float) -> bool:
        start = began - seconds
        is_calm = due <= start and not task_history.faults_between(history, start, began)
        workers = [each for each in history.workers if each.service == declared.service]
        return is_calm and any(_has_free_slot(history, each, start, began) for each in workers)

    may_have_suspect = len(task_history.faults_between(history, 0, began)) >= 2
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
        is_unasked = not task_history.is_retried(history, call, call.began, run.began)
        if run.has_succeeded and run.job_id == alarm.job_id and is_unasked:
            is_disturbed = any(task_history.is_disturbed(history, each) for each in runs)
            is_allowed = verdict.allows(Allowance.SUCCESS_AFTER_ON_FAILURE, is_disturbed)
            verdict.require("a success has no on_failure", is_allowed, run, alarm)


def check_stops(history: History, verdict: Verdict) -> None:
    for command in history.commands:
        if not command.is_stop or history.calls[command.token].is_flow:
            continue
        if command.kind == "abort":
            _check_no_restart(history, verdict, command)
        if command.is_confirmed:
            check_stopped(history, verdict, command, history.runs_of_job(command.job_id))
        elif _is_surely_unfinished(history, command):
            check = _check_refused_cancel if command.kind == "cancel" else _check_pending_abort
            check(history, verdict, command)


def check_stopped(history: History, verdict: Verdict, command: Command, runs: list[RecordedRun]) -> None:
    """Require that none of the runs outlasts a stop that was confirmed."""
    late = [run for run in runs if run.ended > command.ended]
    is_stopped = not late or verdict.allows(
        Allowance.LOST_ATTEMPT_RUNS_ON, all(task_history.may_be_lost(history, run) for run in late)
    )
    verdict.require("nothing runs after a stop", is_stopped, command, *late)


def _check_no_restart(history: History, verdict: Verdict, abort: Command) -> None:
    """After a crash, an aborted job does not start again, not even for the time that a worker takes to learn."""
    call = history.calls[abort.token]
    for run, following in itertools.pairwise([*history.runs_of_job(abort.job_id), None]):
        assert run is not None
        is_killed = any(
            fault.kind == "crash" and fault.worker == run.worker and fault.began == run.ended
            for fault in history.faults
        )
        if is_killed:
            is_right = (
                following is None
                or following.began <= abort.ended + _STARTING_SECONDS
                or task_history.may_be_lost(history, following)
                or task_history.is_retried(history, call, abort.began, following.began)
            )
            verdict.require("an aborted job does not start again", is_right, abort, following)


def _is_surely_unfinished(history: History, command: Command) -> bool:
    """Return whether the job has not ended by the command's end: it has a run that goes on, or never had one."""
    call = history.calls[command.token]
    begun = [run for run in history.runs_of_job(command.job_id) if run.began < command.ended]
    if begun:
        last = begun[-1]
        is_held = not last.may_have_acked and not task_history.may_be_lost(history, last)
        return is_held and command.ended < last.ended
    return not (
        task_history.may_have_expired(history, call, command.ended)
        or task_history.has_waited_out(history, call, command.ended)
        or task_history.has_spent_attempts(history, call, command.ended)
        or any(each is not command and each.began <= command.ended for each in task_history.commands_for(history, call))
    )


def _check_refused_cancel(history: History, verdict: Verdict, command: Command) -> None:
    call = history.calls[command.token]
    has_begun = any(run.began <= command.ended for run in history.runs_of_job(command.job_id))
    may_be_delivered = task_history.first_due(history, call) <= command.ended and task_history.has_worker(
        history, call, command.began, command.ended
    )
    is_right = has_begun or verdict.allows(Allowance.PREFETCHED_JOB_IS_NOT_CANCELLED, may_be_delivered)
    verdict.require("a waiting job is cancelled", is_right, command)


def _check_pending_abort(history: History, verdict: Verdict, command: Command) -> None:
    """The job's runs end soon, and by the abort unless they are quicker."""
    for run in history.runs_of_job(command.job_id):
        if run.ended <= command.ended:
            continue
        is_in_time = run.ended <= command.ended + LEARNING_SECONDS
        if not is_in_time:
            is_stopped = verdict.allows(Allowance.LOST_ATTEMPT_RUNS_ON, task_history.may_be_lost(history, run))
        elif run.ending == "interrupted":
            is_stopped = True
        else:
            allowance = Allowance.SUCCESS_BEATS_ABORT if run.has_succeeded else Allowance.FAILURE_BEATS_ABORT
            is_stopped = verdict.allows(allowance, is_in_time)
        verdict.require("an abort stands", is_stopped, command, run)


def check_progress(history: History, verdict: Verdict) -> None:
    for call in history.calls.values():
        runs = history.runs_of(call.token)
        for position, run in enumerate(runs):
            if run.reports:
                _check_resumption(history, verdict, run, runs[:position])
        for run, later in itertools.combinations(runs, 2):
            if run.reports and later.reports and run.job_id == later.job_id:
                _check_overlap(history, verdict, run, later)
    for look in history.looks:
        if history.calls[look.token].rows and look.outcome != "forgotten":
            _check_stored(history, verdict, look)


def _is_reported(runs: list[RecordedRun], wanted: Report | None) -> bool:
    return wanted is None or any(report == wanted for run in runs for _, report in run.reports)


def _surely_stored(history: History, run: RecordedRun, by: float) -> float:
    """Return the `done` of the run's last report that no fault can have lost by then."""
    if run.ended + task_history.SETTLING_SECONDS <= by and not task_history.is_disturbed(history, run):
        return run.reports[-1][1].done
    faults = task_history.faults_between(history, run.began, by, run.worker)
    safe_until = min([by, *(fault.began for fault in faults)]) - _STORING_SECONDS
    return max((report.done for at, report in run.reports if at <= safe_until), default=0)


def _check_resumption(history: History, verdict: Verdict, run: RecordedRun, earlier: list[RecordedRun]) -> None:
    call = history.calls[run.token]
    verdict.require("progress is the job's own", _is_reported(history.runs_of(run.token), run.resumed), run)
    reporting = [each for each in earlier if each.reports]
    if not reporting or any(task_history.may_be_lost(history, each) for each in (*earlier, run)):
        return
    last = reporting[-1]
    is_replacement = call.flow is not None and task_history.is_asked_to_stop(history, call, run.began)
    if last.job_id != run.job_id and (
        is_replacement or task_history.has_gap(history, last.ended, run.began, seconds=DAY)
    ):
        return  # A flow has replaced a cancelled or forgotten member with a new job.
    done = run.resumed.done if run.resumed else 0
    has_resumed = done == last.reports[-1][1].done or verdict.allows(
        Allowance.CRASH_LOSES_REPORTS,
        task_history.is_disturbed(history, last) and done >= _surely_stored(history, last, run.began),
    )
    verdict.require("a run resumes", has_resumed, run, f"it began at row {done}", f"after {last}")


def _check_overlap(history: History, verdict: Verdict, run: RecordedRun, later: RecordedRun) -> None:
    end = min(run.reports[-1][0], later.reports[-1][0])
    if end <= later.began:
        return
    faults = [
        fault
        for each in (run, later)
        for fault in task_history.faults_between(history, run.began, end, each.worker)
        if fault.kind in {"freeze", "outage"}
    ]
    start = max([later.reports[0][0], *(fault.ended for fault in faults)])
    is_brief = verdict.allows(Allowance.ATTEMPTS_OVERLAP, faults and end - start <= _OVERLAP_SECONDS)
    verdict.require("a superseded run stops", is_brief, run, later, f"both report at {end:.3f} s")


def _check_stored(history: History, verdict: Verdict, look: Look) -> None:
    runs = history.runs_of(look.token)
    verdict.require("progress is the job's own", _is_reported(runs, look.progress), look)
    reporting = [run for run in runs if run.reports and run.began <= look.ended]
    if not reporting or reporting[-1].job_id != look.job_id:
        return
    newest = reporting[-1]
    stored = _surely_stored(history, newest, look.began)
    if stored and not task_history.may_be_lost(history, newest):
        is_current = look.progress and look.progress.run >= newest.number and look.progress.done >= stored
        verdict.require("the newest run's progress is stored", is_current, look, look.progress, newest)


def check_sharing(history: History, verdict: Verdict) -> None:
    groups: dict[tuple[str, object], list[Call]] = defaultdict(list)
    for call in history.calls.values():
        if not call.is_rolled_back:
            groups[call.task, call.group].append(call)
        if call.declared.has_key:
            for first, second in itertools.pairwise(history.runs_of(call.token)):
                _require_turns(history, verdict, first, second, may_swap=False)
        _check_own_job(history, verdict, call)
    for calls in groups.values():
        declared = calls[0].declared
        for earlier, later in itertools.combinations(calls, 2):
            if declared.has_key:
                _check_key(history, verdict, earlier, later)
            if declared.has_dedup_id:
                _check_dedup_id(history, verdict, earlier, later, calls)
        if declared.is_unique:
            for call in calls:
                _check_unique_runs(history, verdict, call)
                _check_absorption(history, verdict, call, calls)


def _check_own_job(history: History, verdict: Verdict, call: Call) -> None:
    may_share = call.declared.has_dedup_id or call.declared.is_unique
    strangers = [
        other
        for other in history.sharing_job(call)
        if other is not call and not (may_share and (other.task, other.group) == (call.task, call.group))
    ]
    verdict.require("a call gets its own job", not strangers, call, *strangers)


def _check_key(history: History, verdict: Verdict, earlier: Call, later: Call) -> None:
    is_ordered = earlier.flow is None and earlier.ended < later.began
    for first, second in itertools.product(history.runs_of(earlier.token), history.runs_of(later.token)):
        is_retried = task_history.is_retried(history, earlier, earlier.began, first.began)
        _require_turns(history, verdict, first, second, may_swap=not is_ordered or is_retried)


def _require_turns(
    history: History, verdict: Verdict, first: RecordedRun, second: RecordedRun, *, may_swap: bool
) -> None:
    is_swapped = second.ended <= first.began
    is_in_turn = first.ended <= second.began or (may_swap and is_swapped)
    # A worker knows its own running tasks, so no fault excuses two of them with one key.
    may_be_unaware = is_swapped or first.worker != second.worker
    is_lost = task_history.may_be_lost(history, first) or task_history.may_be_lost(history, second)
    is_in_turn = is_in_turn or verdict.allows(Allowance.LOST_ATTEMPT_RUNS_ON, is_lost and may_be_unaware)
    verdict.require("a key's jobs run in turn", is_in_turn, first, second)


def _check_dedup_id(history: History, verdict: Verdict, earlier: Call, later: Call, calls: list[Call]) -> None:
    is_same_job = earlier.job_id == later.job_id
    commands = task_history.commands_for(history, earlier)
    if any(each.is_stop and each.is_confirmed and each.ended < later.began for each in commands):
        verdict.require("a cancelled job swallows no call", not is_same_job, earlier, later)
    if _has_expired(history, earlier, later.began):
        verdict.require("an expired job swallows no call", not is_same_job, earlier, later)
    if _may_be_unhandled(history, earlier, later.ended) or _may_be_unhandled(history, later, earlier.ended):
        return
    opened = min(each.began for each in history.sharing_job(earlier))
    if later.ended - opened < DAY:
        have_both_run = history.runs_of(earlier.token) and history.runs_of(later.token)
        has_old_window = any(
            _may_be_unhandled(history, each, earlier.ended) and opened - DAY < each.ended
            for each in calls
            if later.ended - each.began >= DAY
        )
        has_one_job = is_same_job and not have_both_run
        has_one_job = has_one_job or verdict.allows(Allowance.REPLACEMENT_KEEPS_OLD_WINDOW, has_old_window)
        verdict.require("a dedup id has one job", has_one_job, earlier, later)
    elif later.began - opened > 2 * DAY:
        verdict.require("a dedup id lapses", not is_same_job, earlier, later)


def _may_be_unhandled(history: History, call: Call, by: float) -> bool:
    return task_history.is_asked_to_stop(history, call, by) or task_history.may_have_expired(history, call, by)


def _has_expired(history: History, call: Call, by: float) -> bool:
    """Return whether the call's job has surely expired: it has never run, and no worker can have held it since."""
    expires = call.declared.expires
    if expires is None or by < call.ended + DELAY + expires + _EXPIRING_SECONDS:
        return False
    has_begun = any(run.began <= by for run in task_history.runs_for(history, call))
    is_touched = any(command.began <= by for command in task_history.commands_for(history, call))
    return not (has_begun or is_touched or task_history.has_worker(history, call, call.began, by))


def _check_unique_runs(history: History, verdict: Verdict, call: Call) -> None:
    """Every call is followed by a run, which has therefore read all that came before the call."""
    if not any(look.is_last and look.token == call.token for look in history.looks):
        return
    is_followed = any(run.began >= call.began for run in task_history.runs_for(history, call))
    is_followed = is_followed or verdict.allows(
        Allowance.CANCEL_TAKES_ABSORBED_CALLS,
        any(
            command.is_stop and (command.ended >= call.began or not command.is_confirmed)
            for command in task_history.commands_for(history, call)
        ),
    )
    verdict.require("a unique call is followed by a run", is_followed, call)


def _check_absorption(history: History, verdict: Verdict, call: Call, group: list[Call]) -> None:
    """A call makes no job while an equal one waits for certain."""
    if history.sharing_job(call) != [call]:
        return
    for waiting in group:
        is_equal = waiting.delay == call.delay and waiting.ended < call.began
        has_begun = any(run.began <= call.ended for run in task_history.runs_for(history, waiting))
        is_touched = any(each.began <= call.ended for each in task_history.commands_for(history, waiting))
        is_due = task_history.first_due(history, waiting) <= call.ended
        if not is_equal or has_begun or is_touched or (call.delay and is_due):
            continue
        is_mixed = any(
            other.version != call.version and waiting.began <= other.ended and other.began <= call.ended
            for other in group
        )
        is_excused = (
            verdict.allows(Allowance.EXTRA_JOB_IF_OLD, call.ended - waiting.began >= DAY)
            or verdict.allows(Allowance.EXTRA_JOB_IF_CLASS_CHANGED, is_mixed)
            or verdict.allows(
                Allowance.EXTRA_JOB_IF_PREFETCHED,
                is_due and task_history.has_worker(history, call, waiting.began, call.ended),
            )
        )
        verdict.require("a waiting job absorbs a call", is_excused, waiting, call)
