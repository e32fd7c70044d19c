"""Bugs to plant in the task layer, each with the rule of the model that finds it."""

from collections.abc import Callable
from typing import NamedTuple

from raftq.calls import aborts, finding
from raftq.calls.finding import JobFinder
from raftq.jobs.core import arguments, attempts
from raftq.jobs.core.abort_watch import AbortWatch
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.definitions import TaskDefinition
from raftq.jobs.flows import runner
from raftq.jobs.flows.sending import FlowCalls
from raftq.jobs.on_failure import FailureSender
from raftq.jobs.task import Task
from raftq.jobs.unique import UniqueSender
from raftq.sim.task_scenario import TaskRun


class PlantedBug(NamedTuple):
    """Replaces the attribute `name` of `owner`. The seed is one that has found it."""

    owner: object
    name: str
    replacement: object
    rule: str
    episode: Callable = TaskRun.faults
    seed: int = 1


def returning(value):
    return lambda *_, **__: value


def resolving_to(value):
    async def replacement(*_, **__):
        return value

    return replacement


def at_position(finder, job_id):
    return finder.at(finding._place_of(job_id))


def failure_passes(job_id, call, status, records, ending_of=runner.ending_of):
    ending = ending_of(job_id, call, status, records)
    is_failed = isinstance(ending, runner.FailedMember)
    return runner.JobOutcome(task=call.task, id=job_id) if is_failed else ending


RELEASED_BUGS = {
    "an argument moves to another parameter": PlantedBug(
        arguments, "misfit_of_order", returning(None), "values arrive", TaskRun.deploy
    ),
}
"""What release 0.8.0 did."""

INVENTED_BUGS = {
    "a job is acknowledged without its result": PlantedBug(
        ResultLog, "write_until_stored", resolving_to(None), "a job is remembered"
    ),
    "on_failure is not sent": PlantedBug(
        FailureSender, "send_until_stored", resolving_to(None), "a death has its on_failure"
    ),
    "a key is dropped": PlantedBug(
        TaskDefinition, "key", returning(None), "a key's jobs run in turn"
    ),
    "a dedup id is dropped": PlantedBug(
        TaskDefinition, "dedup_id", returning(None), "a dedup id has one job"
    ),
    "a delay is dropped": PlantedBug(Task, "using", lambda task, **_: task, "no early start"),
    "a job that has begun absorbs a call": PlantedBug(
        UniqueSender, "_serves", resolving_to(True), "a unique call is followed by a run"
    ),
    "no job absorbs a call": PlantedBug(
        UniqueSender, "_serves", resolving_to(False), "a waiting job absorbs a call"
    ),
    "workers ignore aborts": PlantedBug(
        AbortWatch, "is_aborted", returning(False), "an abort stands"
    ),
    "an abort is confirmed at once": PlantedBug(
        aborts, "_wait_for_end", resolving_to("cancelled"), "nothing runs after a stop"
    ),
    "a task's delivery limit is ignored": PlantedBug(
        attempts, "is_last_attempt", returning(False), "attempts are limited"
    ),
    "a flow passes a failed member": PlantedBug(
        runner, "ending_of", failure_passes, "a step follows the last one's success"
    ),
    "a flow's on_failure is not sent": PlantedBug(
        FlowCalls, "send_on_failure", resolving_to(None), "a dead flow has its on_failure"
    ),
    "a tool finds a job by its position": PlantedBug(
        JobFinder, "at_id", at_position, "a lost job's id finds no other", TaskRun.restore
    ),
}
