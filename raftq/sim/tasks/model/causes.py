"""Finds what in a history can explain a repeated run, a death or a cancellation."""

from typing import Final

from raftq.sim.tasks.model.catalog import DELIVERY_LIMIT, VISIBILITY_TIMEOUT
from raftq.sim.tasks.model.history import Call, Command, Fault, History, RecordedRun

CLOCK_ERROR_SECONDS: Final = 0.2
SETTLING_SECONDS: Final = 0.5
"""Without a fault, a worker has stored all about a run this long after its end."""
RECOVERY_SECONDS: Final = VISIBILITY_TIMEOUT + 1
"""A fault has its effects until this long after its end."""


def faults_between(history: History, start: float, end: float, worker: str = "") -> list[Fault]:
    """Return the faults that have an effect in this time: on the worker, if one is named."""
    return [
        fault
        for fault in history.faults
        if fault.began <= end
        and start <= fault.ended + RECOVERY_SECONDS
        and (not worker or fault.worker in {None, worker})
    ]


def is_disturbed(history: History, run: RecordedRun) -> bool:
    """Return whether a fault may have kept the worker from storing how the run has ended."""
    faults = faults_between(history, run.began, run.ended + SETTLING_SECONDS, run.worker)
    # The workers after a gap or a restore are new, and have met neither.
    return any(fault.kind not in {"gap", "restore"} or run.began < fault.ended for fault in faults)


def may_be_lost(history: History, run: RecordedRun) -> bool:
    """Return whether the run may have gone on, or even begun, after its worker had lost the message."""
    faults = faults_between(history, run.began, run.ended, run.worker)
    return any(fault.kind in {"freeze", "outage"} for fault in faults)


def has_gap(history: History, start: float, end: float, *, seconds: float) -> bool:
    """Return whether everything has stood still for at least `seconds` in this time."""
    gaps = [fault for fault in faults_between(history, start, end) if fault.kind == "gap"]
    return sum(gap.ended - gap.began for gap in gaps) >= seconds


def has_worker(history: History, call: Call, start: float, end: float) -> bool:
    """Return whether a worker may have had the call's job at some moment of this time."""
    return any(
        worker.service == call.declared.service and worker.began <= end and start <= worker.ended + RECOVERY_SECONDS
        for worker in history.workers
    )


def commands_for(history: History, call: Call) -> list[Command]:
    """Return the commands that can reach the call's job: its own, and those for its flow."""
    tokens = {call.flow, *(each.token for each in history.sharing_job(call))}
    return [command for command in history.commands if command.token in tokens]


def runs_for(history: History, call: Call) -> list[RecordedRun]:
    """Return the runs of the call's job and of its copies. They may have the arguments of another call."""
    tokens = {each.token for each in history.sharing_job(call)}
    return [run for run in history.runs if run.token in tokens]


def is_retried(history: History, call: Call, start: float, end: float) -> bool:
    """A retry that begins at `end` does not count. Otherwise it would excuse the look that has prompted it."""
    return any(
        command.kind == "retry" and command.began < end and start <= command.ended
        for command in commands_for(history, call)
    )


def is_asked_to_stop(history: History, call: Call, by: float) -> bool:
    """A refused `cancel` does not count, because it has changed nothing. An unconfirmed abort stays pending."""
    return any(
        command.is_stop and command.began <= by and (command.is_confirmed or command.kind == "abort")
        for command in commands_for(history, call)
    )


def has_succeeded(history: History, call: Call, by: float) -> bool:
    return any(run.has_succeeded and run.ended <= by for run in runs_for(history, call))


def first_due(history: History, call: Call) -> float:
    """Return the earliest time at which the call's job can be due by itself."""
    return min(each.began + each.delay for each in history.sharing_job(call)) - CLOCK_ERROR_SECONDS


def has_spent_attempts(history: History, call: Call, by: float) -> bool:
    """Return whether the job can be dead by its runs. A fault may have cost it an attempt."""
    runs = [run for run in runs_for(history, call) if run.began <= by]
    raised = [run for run in runs if run.ending not in {"succeeded", "interrupted"}]
    if any(run.ending == "rejected" or run.may_have_acked for run in raised):
        return True
    start = min(each.began for each in history.sharing_job(call))
    failures = sum(run.has_failed or is_disturbed(history, run) for run in runs)
    # A fault can also come between the record of a suspect's start and its task.
    return failures + bool(faults_between(history, start, by)) >= DELIVERY_LIMIT


def may_have_expired(history: History, call: Call, by: float) -> bool:
    expires = call.declared.expires
    return expires is not None and by >= first_due(history, call) + expires


def has_waited_out(history: History, call: Call, by: float) -> bool:
    """Return whether a worker of another version may have had the job after `unknown_task_timeout`."""
    deadline = first_due(history, call) + history.configuration.unknown_task_timeout
    return call.declared.may_not_fit and any(
        worker.service == call.declared.service
        and worker.version != call.version
        and worker.began <= by
        and deadline <= min(by, worker.ended + RECOVERY_SECONDS)
        for worker in history.workers
    )
