"""Builds each version of the two simulated services. Their tasks do what the call's script says, and record it.

The shop's scheduled tasks only record their ticks.
"""

import asyncio
import inspect
import random
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Final, NamedTuple

from raftq.base.limits import SECOND
from raftq.client.blocking import BlockingMessage, note_acked
from raftq.client.encryption import Keys
from raftq.client.thread_bridge import BridgedSettler
from raftq.jobs import Context, Jobs, Progress, Retry, Task, current
from raftq.sim.deployment.cluster_setup import KEYS
from raftq.sim.environment import sim_threads
from raftq.sim.environment.hardware import EPOCH
from raftq.sim.tasks.model import task_history
from raftq.sim.tasks.model.schedule_rules import SCHEDULES, TICK_QUEUES, tick_queue
from raftq.sim.tasks.model.task_history import (
    CHANGED_VERSION,
    FIRST_VERSION,
    PRIVATE_ERROR,
    SHOP,
    TASKS,
    Alarm,
    Call,
    Fate,
    History,
    RecordedRun,
    RecordedTick,
    Report,
)

DEAD_LETTER_QUEUE: Final = "dead"
ROW_SECONDS: Final = 0.25
ACTIONS: Final = ("REMIND", "DELETE")

_WORK_SECONDS_MAX: Final = 0.8
_CLIENT_TIMEOUT_SECONDS: Final = 60
_ERRORS: Final[dict[Fate, Callable[[], Exception]]] = {
    "failed": lambda: ConnectionError(PRIVATE_ERROR),
    "failed for long": lambda: Retry(6),
    "rejected": lambda: PermissionError(PRIVATE_ERROR),
    "snoozed": lambda: Retry(0.3, count=False),
}

Body = Callable[..., Coroutine[Any, Any, Any]]


def declare_schedules(jobs: Jobs, history: Callable[[], History], version: int) -> None:
    """Every version can run every tick, from both queues. It sends only those of its own schedules."""

    def declare(name: str, queue: str, period: int | None) -> None:
        async def record() -> None:
            job = current()
            assert job.message is not None
            due = round(job.message.timestamp - EPOCH / SECOND)
            history().ticks.append(RecordedTick(name, due, job.id))

        jobs.task(name=name, queue=queue, every=period)(record)

    for name, declared in SCHEDULES.items():
        declare(name, tick_queue(version), declared.period if version in declared.versions else None)
    for queue in TICK_QUEUES:
        declare(f"consumer-of-{queue}", queue, None)


@dataclass(slots=True)
class Recorder:
    """Has the history, which a restore replaces with an earlier one."""

    history: History
    now: Callable[[], float]
    choose: random.Random
    has_run_ended: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def keys(self) -> Keys:
        return KEYS if self.history.configuration.is_encrypted else {}


class Service(NamedTuple):
    """One version of one service, in one process."""

    jobs: Jobs
    tasks: dict[str, Task[..., Any]]
    alarm: Task[..., Any]
    action: type[IntEnum]


class _AsyncWaits:
    """All that a task waits for, as an async one does it."""

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def ack(self, message: BlockingMessage) -> None:
        """Acknowledge as `message.ack` does, which would block the simulator's loop."""
        settler = message.source.settler
        assert isinstance(settler, BridgedSettler)
        await settler.bridge.run_async(settler.settle_ack([message]))
        note_acked(message)

    async def previous(self, job: Context) -> list[object]:
        return [await each.aresult(0) for each in await job.aprevious()]

    async def progress(self, job: Context) -> Progress | None:
        return await job.aprogress()


class _BlockingWaits(_AsyncWaits):
    """The same by the blocking API. These coroutines never suspend, so both kinds of tasks can share a body."""

    async def sleep(self, seconds: float) -> None:
        sim_threads.sleep(seconds)

    async def ack(self, message: BlockingMessage) -> None:
        message.ack()

    async def previous(self, job: Context) -> list[object]:
        return [each.result(0) for each in job.previous]

    async def progress(self, job: Context) -> Progress | None:
        return job.progress


def _as_plain(body: Body) -> Callable[..., Any]:
    """Return a `def` function with the parameters of `body`, which must not suspend."""

    def plain(*args: object, **kwargs: object) -> object:
        try:
            body(*args, **kwargs).send(None)
        except StopIteration as end:
            return end.value
        raise AssertionError("a plain task has suspended")

    plain.__signature__ = inspect.signature(body)  # type: ignore[attr-defined]
    plain.__annotations__ = body.__annotations__
    return plain


class _Bodies:
    """The code of all tasks in one process."""

    def __init__(self, recorder: Recorder, process: str, waits: _AsyncWaits) -> None:
        self._recorder = recorder
        self._waits = waits
        self._process = process

    def raise_alarm(self, token: int, **values: object) -> None:
        failure = current().failure
        job_id = None if failure is None else failure.job_id
        alarm = Alarm(token=token, job_id=job_id, own_job_id=current().id, values=values, at=self._recorder.now())
        self._recorder.history.alarms.append(alarm)

    async def run(self, token: int, **values: object) -> str:
        recorder, job = self._recorder, current()
        history = recorder.history
        run = RecordedRun(
            number=len(history.runs),
            token=token,
            job_id=job.id,
            worker=self._process,
            values=values,
            began=recorder.now(),
        )
        history.runs.append(run)
        try:
            await self._work(history.calls[token], run, job)
        except Exception as error:
            run.error = repr(error)
            raise
        finally:
            run.ended = recorder.now()
        run.ending = fate = self._next_fate(history.calls[token])
        recorder.has_run_ended.set()
        if fate != "succeeded":
            failure = _ERRORS[fate]()
            raise failure
        return run.result

    async def _work(self, call: Call, run: RecordedRun, job: Context) -> None:
        if call.declared.acks_early:
            assert job.message is not None
            run.may_have_acked = True
            await self._waits.ack(job.message)
        if call.flow is not None:
            run.previous = await self._waits.previous(job)
        if call.rows:
            await self._report_rows(call, run, job)
        overrun = call.overrun if run is self._recorder.history.runs_of(call.token)[0] else 0
        await self._waits.sleep(overrun + self._recorder.choose.uniform(0, _WORK_SECONDS_MAX))

    async def _report_rows(self, call: Call, run: RecordedRun, job: Context) -> None:
        """Go on from the stored progress. A run that is to fail does only half of the rows that are left."""
        if (progress := await self._waits.progress(job)) is not None:
            run.resumed = Report(progress.done, progress.cursor)
        first = int(run.resumed.done) if run.resumed else 0
        last = call.rows if self._next_fate(call) == "succeeded" else (first + call.rows) // 2
        for done in range(first + 1, last + 1):
            await self._waits.sleep(ROW_SECONDS)
            # A report that raises may be stored all the same.
            run.reports.append((self._recorder.now(), Report(done, run.number)))
            job.report(done, of=call.rows, cursor=run.number)

    def _next_fate(self, call: Call) -> Fate:
        history = self._recorder.history
        ended = sum(run.ending != "interrupted" for run in history.runs_of(call.token))
        is_repaired = self._recorder.now() >= history.repaired_at
        return "succeeded" if is_repaired or ended >= len(call.fates) else call.fates[ended]


def build_service(recorder: Recorder, url: str, *, process: str, service: str, version: int) -> Service:
    configuration = recorder.history.configuration
    options: dict[str, object] = {
        "backoff": "200ms",
        "visibility_timeout": task_history.VISIBILITY_TIMEOUT,
        "delivery_limit": task_history.QUEUE_DELIVERY_LIMIT,
    }
    if configuration.has_dead_letter_queue:
        options["dead_letter_queue"] = DEAD_LETTER_QUEUE
    jobs = Jobs(
        url,
        queue_options=options,
        unknown_task_timeout=configuration.unknown_task_timeout,
        timeout=_CLIENT_TIMEOUT_SECONDS,
        encryption_keys=recorder.keys,
    )
    bodies = _Bodies(recorder, process, _BlockingWaits() if configuration.has_plain_tasks else _AsyncWaits())
    is_renumbered = service == SHOP and version != FIRST_VERSION
    action_class: Any = IntEnum("Action", ("ARCHIVE",) * is_renumbered + ACTIONS)  # type: ignore[misc]

    async def alarm(token: int, action: action_class, group: str, note: str) -> None:
        bodies.raise_alarm(token, action=action.name, group=group, note=note)

    async def work(token: int, action: action_class, group: str, note: str) -> str:
        return await bodies.run(token, action=action.name, group=group, note=note)

    async def bare(token: int, action: action_class, group: str, note: str) -> None:
        await work(token, action, group, note)

    alarm_task = jobs.task(name=f"{service}.alarm", queue=f"{service}-alarms")(alarm)
    functions = {"bare": bare, **_changing_functions(bodies, version)}
    tasks: dict[str, Task[..., Any]] = {}
    for name, declared in TASKS.items():
        if declared.service == service and version in declared.versions:
            body = functions.get(name, work)
            tasks[name] = jobs.task(
                name=name,
                queue=declared.queue,
                key="{group}" if declared.has_key else None,
                dedup_id="{group}" if declared.has_dedup_id else None,
                unique="{group}" if declared.is_unique else None,
                expires=declared.expires,
                delivery_limit=task_history.DELIVERY_LIMIT,
                reject_on=PermissionError,
                on_failure=alarm_task if declared.has_on_failure else None,
                keep_result=declared.keeps_result,
            )(_as_plain(body) if configuration.has_plain_tasks else body)
        elif service == SHOP and declared.service != SHOP:
            tasks[name] = jobs.remote(name, queue=declared.queue, keep_result=True)
    if service == SHOP:
        declare_schedules(jobs, lambda: recorder.history, version)
    return Service(jobs, tasks, alarm_task, action_class)


def _changing_functions(bodies: _Bodies, version: int) -> dict[str, Body]:
    """Return the tasks to which the changed version does what once moved an argument to another parameter."""

    async def refund(token: int, cents: int = 0, fee: int = 0) -> str:
        return await bodies.run(token, cents=cents, fee=fee)

    async def first_refund(token: int, cents: int = 0) -> str:
        return await bodies.run(token, cents=cents)

    async def changed_refund(token: int, fee: int = 0, cents: int = 0) -> str:
        return await bodies.run(token, fee=fee, cents=cents)

    async def clean(token: int, notify: bool = False, hard_delete: bool = False) -> str:
        return await bodies.run(token, notify=notify, hard_delete=hard_delete)

    async def changed_clean(token: int, hard_delete: bool = False) -> str:
        return await bodies.run(token, hard_delete=hard_delete)

    if version == CHANGED_VERSION:
        return {"refund": changed_refund, "clean": changed_clean}
    return {"refund": first_refund if version == FIRST_VERSION else refund, "clean": clean}
