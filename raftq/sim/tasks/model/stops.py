"""The model's rules for cancelling and aborting a single job."""

import itertools
from typing import Final

from raftq.sim.tasks.model import causes
from raftq.sim.tasks.model.allowances import Allowance
from raftq.sim.tasks.model.history import Command, History, RecordedRun
from raftq.sim.tasks.model.verdict import Verdict

LEARNING_SECONDS: Final = 1.5
"""A worker learns of an abort within this time."""
_STARTING_SECONDS: Final = 0.2
"""Without a fault, a task begins within this time after its worker has looked for an abort."""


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
        Allowance.LOST_ATTEMPT_RUNS_ON, all(causes.may_be_lost(history, run) for run in late)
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
                or causes.may_be_lost(history, following)
                or causes.is_retried(history, call, abort.began, following.began)
            )
            verdict.require("an aborted job does not start again", is_right, abort, following)


def _is_surely_unfinished(history: History, command: Command) -> bool:
    """Return whether the job has not ended by the command's end: it has a run that goes on, or never had one."""
    call = history.calls[command.token]
    begun = [run for run in history.runs_of_job(command.job_id) if run.began < command.ended]
    if begun:
        last = begun[-1]
        is_held = not last.may_have_acked and not causes.may_be_lost(history, last)
        return is_held and command.ended < last.ended
    return not (
        causes.may_have_expired(history, call, command.ended)
        or causes.has_waited_out(history, call, command.ended)
        or causes.has_spent_attempts(history, call, command.ended)
        or any(each is not command and each.began <= command.ended for each in causes.commands_for(history, call))
    )


def _check_refused_cancel(history: History, verdict: Verdict, command: Command) -> None:
    call = history.calls[command.token]
    has_begun = any(run.began <= command.ended for run in history.runs_of_job(command.job_id))
    may_be_delivered = causes.first_due(history, call) <= command.ended and causes.has_worker(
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
            is_stopped = verdict.allows(Allowance.LOST_ATTEMPT_RUNS_ON, causes.may_be_lost(history, run))
        elif run.ending == "interrupted":
            is_stopped = True
        else:
            allowance = Allowance.SUCCESS_BEATS_ABORT if run.has_succeeded else Allowance.FAILURE_BEATS_ABORT
            is_stopped = verdict.allows(allowance, is_in_time)
        verdict.require("an abort stands", is_stopped, command, run)
