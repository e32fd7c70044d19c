"""Bugs to plant in the task layer, each with the rule of the model that finds it."""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from raftq.base.schedules import ScheduleRecord
from raftq.client.encryption import Keyring
from raftq.jobs import cluster
from raftq.jobs.calls import aborts, finding, forwarded
from raftq.jobs.calls.finding import JobFinder
from raftq.jobs.calls.flows.state import FailedMember
from raftq.jobs.calls.job_state import JobState
from raftq.jobs.calls.records import ResultLogs
from raftq.jobs.core import arguments
from raftq.jobs.core.abort_watch import AbortWatch
from raftq.jobs.core.deduplication import DeduplicatedCall
from raftq.jobs.core.progress_store import AttemptProgress
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.definitions import TaskDefinition
from raftq.jobs.flows import endings, runner, successes
from raftq.jobs.flows.sending import FlowCalls
from raftq.jobs.handler import JobHandler
from raftq.jobs.on_failure import FailureSender
from raftq.jobs.outcomes import JobOutcome
from raftq.jobs.task import Task
from raftq.jobs.unique import UniqueSender
from raftq.sim.task_scenario import TaskRun
from raftq.worker import dispatch
from raftq.worker import jobs as worker_jobs
from raftq.worker.control import JobControl
from raftq.worker.handlers import HandlerRunner
from raftq.worker.schedule_records import TickLedger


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


def failure_passes(job_id, call, status, records, ending_of=endings.ending_of):
    ending = ending_of(job_id, call, status, records)
    is_failed = isinstance(ending, FailedMember)
    return JobOutcome(task=call.task, id=job_id) if is_failed else ending


async def give_up_in_time(flow, problem, leave=runner.FlowRunner._leave_to_others):
    since = flow._journal.state.blocked_since
    if since and runner.now(flow._client) - since >= flow._services.unknown_task_timeout:
        raise runner.CannotSend(problem)
    await leave(flow, problem)


async def state_in_queue(_logs, job):
    return JobState(job.state), ""


async def write_in_background(log, *arguments, write=ResultLog.write_until_stored):
    log.last_write = asyncio.create_task(write(log, *arguments))


def skip_suspect(handler, message, run=JobHandler.__call__):
    keeps_result = handler._tasks.keeps_result(handler._attempts[message].call)
    return None if message.source.suspicion and not keeps_result else run(handler, message)


def with_new_dedup_id(calls, *arguments, outgoing=FlowCalls._outgoing):
    call = outgoing(calls, *arguments)
    return call._replace(dedup_id=f"{call.dedup_id}/{calls._lease.message.delivery_count}")


async def win_conflict(progress, _owner):
    _, progress._version = await progress._read()


async def resume_a_step_ahead(flow, step, members, work_on=runner.FlowRunner._work_on):
    unsent = flow._journal.state.unsent
    if not flow._lease.is_first_delivery and not unsent(members):
        for following in list(flow._plan.steps)[step + 1 : step + 2]:
            if unsent(following):
                await flow._send(step + 1, following)
    await work_on(flow, step, members)


async def is_cancelled(_call, _cluster, status, _dedup_id):
    return status.reason == "cancelled"


async def nack_when_stuck(runner, job, outcome, is_stuck=HandlerRunner.is_stuck):
    if await is_stuck(runner, job, outcome):
        job.supervised = None  # Only the job of a task keeps its key.
        return True
    return False


RELEASED_BUGS = {
    "a stuck thread's job is retried beside it": PlantedBug(
        HandlerRunner, "is_stuck", nack_when_stuck, "a key's jobs run in turn", TaskRun.overrun, seed=2
    ),
    "an error is stored in the clear": PlantedBug(
        Keyring, "seal_error", lambda _keyring, _key_id, error: error, "secrets are encrypted", seed=3
    ),
    "an expired job keeps its dedup id": PlantedBug(
        DeduplicatedCall, "_is_unhandled", is_cancelled, "an expired job swallows no call", TaskRun.absence
    ),
    "a new schedule catches up": PlantedBug(
        TickLedger, "_may_have_record", resolving_to(False), "no tick is older than its schedule"
    ),
    "a tick is lost in a long outage": PlantedBug(
        TickLedger, "_may_have_record", resolving_to(False), "the latest missed tick runs", TaskRun.gap
    ),
    "a schedule is new in another queue": PlantedBug(
        ScheduleRecord, "is_same_schedule", returning(False), "a tick has one job", TaskRun.deploy
    ),
    "a suspect holds all slots": PlantedBug(
        dispatch, "ISOLATION_SECONDS", 1e6, "a free slot is used", TaskRun.repeated_crashes, seed=7
    ),
    "another service's worker ends a flow": PlantedBug(
        runner.FlowRunner, "_leave_to_others", give_up_in_time, "a flow's death has a cause", TaskRun.absence, seed=2
    ),
    "a superseded attempt runs on": PlantedBug(
        JobControl, "raise_if_lost", returning(None), "a superseded run stops", TaskRun.takeover
    ),
    "a copy starts without progress": PlantedBug(
        forwarded, "first_job_header", returning({}), "a run resumes", TaskRun.deploy
    ),
    "the tools take an early ack for a success": PlantedBug(
        ResultLogs, "state_of", state_in_queue, "a job has one state", seed=3
    ),
    "an argument moves to another parameter": PlantedBug(
        arguments, "misfit_of_names", returning(None), "values arrive", TaskRun.deploy, seed=2
    ),
}
"""What release 0.8.0 or 0.9.0 did."""

INVENTED_BUGS = {
    "a job is acknowledged without its result": PlantedBug(
        ResultLog, "write_until_stored", resolving_to(None), "a job is remembered"
    ),
    "on_failure is not sent": PlantedBug(
        FailureSender, "send_until_stored", resolving_to(None), "a death has its on_failure"
    ),
    "an expired job has no on_failure": PlantedBug(
        JobHandler, "_report_dead_letter", resolving_to(True), "a death has its on_failure", TaskRun.absence
    ),
    "a key is dropped": PlantedBug(TaskDefinition, "key", returning(None), "a key's jobs run in turn"),
    "a dedup id is dropped": PlantedBug(TaskDefinition, "dedup_id", returning(None), "a dedup id has one job", seed=2),
    "a cancelled job keeps its dedup id": PlantedBug(
        DeduplicatedCall, "_is_replaced", resolving_to(False), "a cancelled job swallows no call", seed=2
    ),
    "a delay is dropped": PlantedBug(Task, "using", lambda task, **_: task, "no early start"),
    "a job that has begun absorbs a call": PlantedBug(
        UniqueSender, "_serves", resolving_to(True), "a unique call is followed by a run", seed=3
    ),
    "no job absorbs a call": PlantedBug(
        UniqueSender, "_serves", resolving_to(False), "a waiting job absorbs a call", seed=11
    ),
    "workers ignore aborts": PlantedBug(AbortWatch, "is_aborted", returning(False), "an abort stands", seed=19),
    "a plain task's report ignores an abort": PlantedBug(
        JobControl, "raise_if_aborted", returning(None), "an abort stands", seed=2
    ),
    "an abort is confirmed at once": PlantedBug(
        aborts, "_wait_for_end", resolving_to("cancelled"), "nothing runs after a stop", seed=6
    ),
    "a task's delivery limit is ignored": PlantedBug(
        worker_jobs, "is_last_attempt", returning(False), "attempts are limited"
    ),
    "a flow passes a failed member": PlantedBug(
        successes, "ending_of", failure_passes, "a step follows the last one's success", seed=6
    ),
    "a flow's on_failure is not sent": PlantedBug(
        FlowCalls, "send_on_failure", resolving_to(None), "a dead flow has its on_failure", seed=6
    ),
    "a tool finds a job by its position": PlantedBug(
        JobFinder, "at_id", at_position, "a lost job's id finds no other", TaskRun.restore
    ),
    "a result is stored after the ack": PlantedBug(
        ResultLog, "write_until_stored", write_in_background, "a task's own calls succeed", seed=3
    ),
    "a job is dropped after a crash": PlantedBug(JobHandler, "__call__", skip_suspect, "a death has its on_failure"),
    "a resumed flow sends a step early": PlantedBug(
        runner.FlowRunner, "_work_on", resume_a_step_ahead, "a step follows the last one's success"
    ),
    "a resend has a new dedup id": PlantedBug(
        FlowCalls, "_outgoing", with_new_dedup_id, "a member is enqueued once", TaskRun.aimed_crashes
    ),
    "a stale attempt overwrites progress": PlantedBug(
        AttemptProgress, "_resolve_conflict", win_conflict, "the newest run's progress is stored", TaskRun.takeover
    ),
    "a suspect's abort is not looked up": PlantedBug(
        AbortWatch, "look_up", resolving_to(False), "an aborted job does not start again", TaskRun.aimed_crashes, seed=6
    ),
    "a status ignores the results": PlantedBug(
        cluster.ClusterJob, "status", cluster.ClusterJob._queues_status, "a status is the job's state"
    ),
}
