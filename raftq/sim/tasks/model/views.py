"""The model's rules for what `Job` and the tools say: it is true, final once it is final, and the same in both."""

from typing import Final

from raftq.sim.tasks.model import causes
from raftq.sim.tasks.model.allowances import Allowance
from raftq.sim.tasks.model.catalog import DAY
from raftq.sim.tasks.model.history import Call, History, Look
from raftq.sim.tasks.model.verdict import Verdict

_ERROR_NAMES: Final = {"failed": "ConnectionError", "rejected": "PermissionError"}


def check_views(history: History, verdict: Verdict) -> None:
    verdict.require("a lost job's id finds no other", not history.found_lost_jobs, *history.found_lost_jobs)
    for position, look in enumerate(history.looks):
        call = history.calls[look.token]
        faults = causes.faults_between(history, look.began, look.ended)
        if look.outcome == "unfinished" and any(fault.kind == "outage" for fault in faults):
            continue  # `result` raises the same `Timeout` if it gets no response.
        _check_agreement(history, verdict, look)
        _check_finality(history, verdict, look, history.looks[:position])
        # Calls can share a job. Whoever retries it during another's look takes a last look of their own.
        if look.is_last and not causes.is_retried(history, call, look.began, look.ended):
            verdict.require("every job ends", look.outcome != "unfinished", call, look)
        if look.outcome == "cancelled":
            is_asked = causes.is_asked_to_stop(history, call, look.ended)
            verdict.require("a cancellation was asked for", is_asked, look)
        if not call.is_flow:
            _check_outcome(history, verdict, look)


def _check_agreement(history: History, verdict: Verdict, look: Look) -> None:
    call = history.calls[look.token]
    before, after = look.shown
    if before != after or causes.is_retried(history, call, look.began, look.ended):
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
            look.began < run.ended + causes.SETTLING_SECONDS
            or run.ending == "interrupted"
            or causes.is_disturbed(history, run)
        )
        for run in history.runs_of_job(look.job_id)
    )
    return verdict.allows(Allowance.EARLY_ACK_HAS_NO_OUTCOME, look.outcome == "forgotten" and is_open)


def _check_finality(history: History, verdict: Verdict, look: Look, earlier: list[Look]) -> None:
    if look.outcome == "forgotten":
        return
    call = history.calls[look.token]
    has_copy = call.flow is not None and causes.is_retried(history, call, 0, look.ended)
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
    runs = causes.runs_for(history, history.calls[look.token])
    is_lost = any(run.has_succeeded and causes.may_be_lost(history, run) for run in runs)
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
    successes = [run for run in causes.runs_for(history, call) if run.has_succeeded and run.ended <= look.ended]
    verdict.require("a success has run", successes, call, look)
    # A flow stores the result of every member, and a copy's success may stand for a job.
    results = [run.result if call.declared.keeps_result else None for run in successes]
    verdict.require("a result is the task's", look.result in results or not successes, look, look.result)


def may_be_dead(history: History, verdict: Verdict, call: Call, by: float) -> bool:
    return (
        causes.has_spent_attempts(history, call, by)
        or causes.may_have_expired(history, call, by)
        or verdict.allows(Allowance.UNFIT_JOB_FAILS_IN_THE_END, causes.has_waited_out(history, call, by))
    )


def _has_lapsed(history: History, verdict: Verdict, look: Look) -> bool:
    """Return whether the job may have ended a day ago. A waiting job and a dead letter are never forgotten."""
    call = history.calls[look.token]
    by = look.ended - DAY if call.declared.keeps_result else look.ended
    is_old = any(each.began <= look.ended - DAY for each in history.sharing_job(call))
    has_acked = any(run.may_have_acked and run.began <= by for run in causes.runs_for(history, call))
    is_forwarded = history.configuration.has_dead_letter_queue and may_be_dead(history, verdict, call, look.ended)
    return is_old and (
        causes.has_succeeded(history, call, by)
        or has_acked
        or causes.is_asked_to_stop(history, call, look.ended)
        or is_forwarded
    )


def _check_error(history: History, verdict: Verdict, look: Look) -> None:
    """A job that is dead by its own runs has the last one's error."""
    call = history.calls[look.token]
    runs = [run for run in history.runs_of_job(look.job_id) if run.began <= look.ended]
    is_disturbed = causes.faults_between(history, call.began, look.ended)
    is_touched = any(each.began < look.ended for each in causes.commands_for(history, call))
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
    is_told = (
        any(alarm.token in tokens and alarm.job_id == look.job_id for alarm in history.alarms)
        or verdict.allows(Allowance.UNKNOWN_TASK_HAS_NO_ON_FAILURE, causes.has_waited_out(history, call, look.ended))
        or verdict.allows(Allowance.ABORTED_JOB_IS_DEAD, causes.is_asked_to_stop(history, call, look.ended))
    )
    verdict.require("a death has its on_failure", is_told, call, look)
