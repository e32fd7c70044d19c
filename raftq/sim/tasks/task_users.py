"""The simulated users of the application: they enqueue calls and flows, stop and retry them, and look at them.

Their process meets no fault of its own, and its timeout outlasts every outage. So any error but a job's own fails the
run.
"""

import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftq.client.client import AsyncClient
from raftq.errors import JobFailed, JobNotFound, Timeout
from raftq.jobs import Job, Task
from raftq.jobs.calls.finding import JobDetails, JobFinder
from raftq.jobs.calls.job_actions import RetryOrCancel
from raftq.jobs.calls.job_messages import JobId
from raftq.sim.tasks.model.task_history import (
    DELAY,
    FIRST_VERSION,
    FLOW,
    MAIL,
    PRIVATE_ARGUMENT,
    SHOP,
    TASKS,
    Call,
    Command,
    CommandKind,
    Fate,
    Look,
    Outcome,
    Report,
    is_retried,
)
from raftq.sim.tasks.task_services import ACTIONS, Recorder, Service, build_service

_FATES: Final[dict[tuple[Fate, ...], int]] = {
    (): 10,
    ("failed",): 2,
    ("snoozed", "failed", "snoozed", "failed"): 1,
    ("failed for long",): 1,
    ("rejected",): 2,
    ("failed", "failed", "failed", "failed"): 1,
}
"""Each script and its weight. The last has more failures than a job has attempts."""
_ROWS: Final = 12
_GROUPS: Final = ("a", "b")
_TOOL_TIMEOUT_SECONDS: Final = 60
_SHOWN: Final[dict[str, Outcome]] = {
    **dict.fromkeys(("ready", "scheduled", "running", "retrying"), "unfinished"),
    "succeeded": "succeeded",
    "dead": "failed",
    "cancelled": "cancelled",
    "discarded": "cancelled",
    "unknown": "forgotten",
}
"""What the tools' states mean."""
_STATUSES: Final[dict[str, Outcome]] = {
    **dict.fromkeys(("ready", "delayed", "in_flight"), "unfinished"),
    "acked": "succeeded",
    "dead": "failed",
    "discarded": "cancelled",
    "unknown": "forgotten",
}
"""What the states of `Job.status` mean."""


class _Said(NamedTuple):
    """What `Job.result` has returned or raised."""

    outcome: Outcome
    result: object = None
    reason: str = ""
    error: str = ""


class Users:
    """One process with every version of both services, and the tools. Create and call it in that process."""

    def __init__(self, recorder: Recorder, url: str, tokens: Iterator[int]) -> None:
        self._recorder = recorder
        self._choose = recorder.choose
        self._url = url
        self._tokens = tokens
        self._services: dict[tuple[str, int], Service] = {}
        self._tools = AsyncClient(url, timeout=_TOOL_TIMEOUT_SECONDS, encryption_keys=recorder.keys)
        self._handles: dict[int, Job[Any]] = {}
        """By token, what `enqueue` has returned."""

    def _service(self, service: str, version: int) -> Service:
        if (service, version) not in self._services:
            self._services[service, version] = build_service(
                self._recorder, self._url, process="users", service=service, version=version
            )
        return self._services[service, version]

    # --- Sending -------------------------------------------------------------------------------

    def draw_call(self, task: str, version: int, service: str = SHOP) -> Call:
        values = self._draw_values(task, version)
        [fates] = self._choose.choices(list(_FATES), list(_FATES.values()))
        if task == "export":  # Progress matters only to a later run.
            fates = self._choose.choice(list(_FATES))
        return Call(
            token=next(self._tokens),
            task=task,
            service=service,
            version=version,
            values=values,
            delay=self._choose.choice((0, 0, 0, DELAY)),
            fates=fates,
            rows=_ROWS if task == "export" else 0,
            began=self._recorder.now(),
        )

    def _draw_values(self, task: str, version: int) -> dict[str, object]:
        if task == "refund":
            return {"cents": 1999}
        if task == "clean":
            return {"notify": True} if version == FIRST_VERSION else {"hard_delete": True}
        return {"action": self._choose.choice(ACTIONS), "group": self._choose.choice(_GROUPS), "note": PRIVATE_ARGUMENT}

    def draw_task(self, version: int, *, for_flow: bool = False) -> str:
        return self._choose.choice(
            [
                name
                for name, declared in TASKS.items()
                if version in declared.versions
                and not (
                    for_flow
                    and (
                        declared.has_dedup_id or declared.is_unique or declared.acks_early or not declared.keeps_result
                    )
                )
            ]
        )

    def _prepared(self, call: Call) -> tuple[Task[..., Any], list[object], dict[str, object]]:
        """Record the call, and return its task and arguments. The first version passes them by position."""
        self._recorder.history.calls[call.token] = call
        service = self._service(call.service, call.version)
        task = service.alarm if call.is_flow else service.tasks[call.task].using(delay=call.delay or None)
        values = dict(call.values)
        if "action" in values:
            values["action"] = service.action[str(values["action"])]
        if call.declared.service != call.service and not call.is_flow:  # A remote task takes only keywords.
            return task, [], {"token": call.token, **values}
        if call.version == FIRST_VERSION:
            return task, [call.token, *values.values()], {}
        return task, [call.token], values

    def _note_stored(self, call: Call, job: Job[Any]) -> None:
        call.ended, call.job_id = self._recorder.now(), job.id
        self._handles[call.token] = job

    async def enqueue(self, call: Call) -> None:
        call.began = self._recorder.now()
        task, args, kwargs = self._prepared(call)
        self._note_stored(call, await task.aenqueue(*args, **kwargs))

    async def start_flow(self, version: int, service: str = SHOP) -> Call:
        call = self.draw_call(FLOW, version, service)
        steps = []
        async with self._service(service, version).jobs.flow() as flow:
            for _ in range(self._choose.randint(1, 3)):
                step = [self._draw_member(call) for _ in range(self._choose.randint(1, 3))]
                for member in step:
                    task, args, kwargs = self._prepared(member)
                    (flow.then if member is step[0] else flow.add)(task, *args, **kwargs)
                steps.append(tuple(member.token for member in step))
            call.steps = tuple(steps)
            task, args, kwargs = self._prepared(call)
            flow.on_failure(task, *args, **kwargs)
        self._note_stored(call, flow.job)
        return call

    def _draw_member(self, flow: Call) -> Call:
        task = "letter" if flow.service == MAIL else self.draw_task(flow.version, for_flow=True)
        member = self.draw_call(task, flow.version, flow.service)
        member.flow = flow.token
        if self._choose.randrange(2):  # Otherwise few flows would reach their last step.
            member.fates = ()
        return member

    # --- Commands ------------------------------------------------------------------------------

    def job_id(self, call: Call) -> str | None:
        """Return the id that `enqueue` has returned, or one that a run has logged, such as a member's or a copy's."""
        runs = self._recorder.history.runs_of(call.token)
        return runs[-1].job_id if runs else call.job_id

    async def _job(self, call: Call, job_id: str) -> Job[Any]:
        """Return the sender's own `Job`, or one that is found by its id. Raises: JobNotFound."""
        handle = self._handles.get(call.token)
        if handle is not None and handle.id == job_id and self._choose.randrange(2):
            return handle
        return await self._service(call.service, call.version).jobs.aget(job_id)

    async def command(self, kind: CommandKind, call: Call) -> None:
        job_id = self.job_id(call)
        if job_id is None:
            return
        command = Command(kind=kind, token=call.token, job_id=job_id, began=self._recorder.now())
        self._recorder.history.commands.append(command)
        with suppress(JobNotFound):
            command.is_confirmed = await self._carry_out(command, call)
        command.ended = self._recorder.now()

    async def _carry_out(self, command: Command, call: Call) -> bool:
        if command.kind == "retry":
            details = await self._show(command.job_id)
            retry = RetryOrCancel(self._tools, "retry")
            await retry.change([details.seen] if details.seen else [])
            return retry.changed > 0
        job = await self._job(call, command.job_id)
        if command.kind == "abort":
            return await job.aabort(timeout=self._choose.choice((0, 3)))
        return await (job.acancel() if command.kind == "cancel" else job.arun_now())

    # --- Looking -------------------------------------------------------------------------------

    async def _show(self, job_id: str) -> JobDetails:
        return await JobFinder(self._tools).by_id(JobId.parse(job_id))

    async def _shown(self, job_id: str) -> Outcome:
        try:
            return _SHOWN[(await self._show(job_id)).state]
        except JobNotFound:
            return "forgotten"

    async def _status(self, call: Call, job_id: str) -> Outcome:
        try:
            job = await self._job(call, job_id)
        except JobNotFound:
            return "forgotten"
        return _STATUSES[(await job.astatus()).state]

    async def _said(self, call: Call, job_id: str, seconds: float) -> _Said:
        try:
            job = await self._job(call, job_id)
            return _Said("succeeded", await job.aresult(seconds))
        except JobFailed as error:
            outcome: Outcome = "cancelled" if error.reason == "cancelled" else "failed"
            return _Said(outcome, None, error.reason, error.error)
        except JobNotFound as error:
            return _Said("forgotten", error=str(error))
        except Timeout as error:
            return _Said("unfinished", error=str(error))

    async def look(self, call: Call, *, is_last: bool = False) -> Look | None:
        """Record what the application and the tools say of the call's job, if it has a known one."""
        job_id = self.job_id(call)
        if job_id is None:
            return None
        if call.job_id is not None and not is_last and self._choose.randrange(2):
            job_id = call.job_id  # An application keeps that id, whatever copies a retry has made.
        began = self._recorder.now()
        said = await self._said(call, job_id, 0)
        before = after = await self._shown(job_id)
        status = await self._status(call, job_id) if is_last else None
        if said.outcome != after or status not in {None, after}:  # The job may have moved on.
            said = await self._said(call, job_id, 0)
            status = await self._status(call, job_id) if is_last else None
            after = await self._shown(job_id)
        progress = None
        with suppress(JobNotFound):
            progress = await (await self._job(call, job_id)).aprogress() if call.rows else None
        look = Look(
            token=call.token,
            job_id=job_id,
            began=began,
            ended=self._recorder.now(),
            progress=None if progress is None else Report(progress.done, progress.cursor),
            shown=(before, after),
            status=status,
            is_last=is_last,
            **said._asdict(),
        )
        self._recorder.history.looks.append(look)
        return look

    async def wait_for(self, call: Call, seconds: float) -> None:
        """Wait until the call's job has ended, or the copy that a retry has made of it."""
        job_id = self.job_id(call)
        if job_id is None:
            return
        history = self._recorder.history
        if history.configuration.has_dead_letter_queue and is_retried(history, call, 0, math.inf):
            with suppress(JobNotFound):
                details = await self._show(job_id)
                job_id = str(details.seen.id) if details.seen else job_id
        await self._said(call, job_id, seconds)

    async def look_for_lost(self, call: Call) -> None:
        """Look for a job that a restore has lost, after other jobs have taken its position."""
        assert call.job_id is not None
        said = await self._said(call, call.job_id, 0)
        if said.outcome != "forgotten" or await self._shown(call.job_id) != "forgotten":
            self._recorder.history.found_lost_jobs.append(call.job_id)
