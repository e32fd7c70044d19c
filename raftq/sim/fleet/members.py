"""Runs the workers and consumers of the simulator's fleet mode, which checks how they schedule jobs.

Their dispatchers, process pools and consumers are the real ones. The handlers only let virtual time pass.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq.client.client import AsyncClient
from raftq.errors import StaleReceipt
from raftq.sim.fleet.plan import FleetPlan
from raftq.sim.fleet.rules import ObservedWorker, SchedulingRules
from raftq.worker import channel
from raftq.worker.dispatch import DispatchedJob, DispatchOptions, JobDispatcher, JobRunner, Outcome, WorkerStats
from raftq.worker.pool import ProcessPool
from raftq.worker.shutdown import ShutdownDeadline

GRACE_SECONDS: Final = 6.0
BACKOFF_SECONDS: Final = 0.2
SPAWN_SECONDS: Final = 0.2
PIPE_SECONDS: Final = 0.0002
RETRY_SECONDS: Final = 0.01
"""How long the retry of a job takes whose first run exceeded `max_handling_time`."""


class SimulatedHandlers:
    """Runs a plan's jobs, whose bodies are their numbers, and reports them to the rules."""

    def __init__(self, plan: FleetPlan, rules: SchedulingRules) -> None:
        self.rules = rules
        self.runs = Counter[int]()
        self._plan = plan

    async def handle(self, worker: ObservedWorker, copy: channel.MessageCopy, process: int = 0) -> Outcome:
        number = int(copy.body)
        job, before = self._plan.jobs[number], self.runs[number]
        self.runs[number] += 1
        limit = self._plan.queues[job.queue].get("max_handling_time")
        seconds = RETRY_SECONDS if before and limit and job.seconds > limit else job.seconds
        message = self.rules.message((copy.target.queue_id, copy.partition, copy.offset))
        run = self.rules.started(worker, message, copy.delivery_count, process)
        try:
            await asyncio.sleep(seconds)
        finally:
            self.rules.finished(worker, run)
        message.has_succeeded |= before >= job.failures
        return None if before >= job.failures else "it failed as planned"


class _InProcessRunner:
    """The `JobRunner` of a worker without processes."""

    is_isolated = False

    def __init__(self, handlers: SimulatedHandlers, worker: ObservedWorker) -> None:
        self.free = worker.plan.concurrency
        self._handle = partial(handlers.handle, worker)
        self._is_async = worker.plan.kind == "async"

    async def open(self, wake: Callable[[], None], fail: Callable[[Exception], None]) -> None:
        """Do nothing: the runner is always ready."""

    def start(self, job: DispatchedJob) -> asyncio.Future[Outcome]:
        return asyncio.ensure_future(self._call(job))

    async def _call(self, job: DispatchedJob) -> Outcome:
        try:
            async with asyncio.timeout(job.time_limit if self._is_async else None):
                return await self._handle(channel.MessageCopy.of(job.message))
        except TimeoutError:
            return job.overdue_reason

    async def is_stuck(self, job: DispatchedJob, outcome: asyncio.Future[Outcome]) -> bool:
        await asyncio.wait([outcome], timeout=None if self._is_async else job.time_limit)
        return not outcome.done() and job.is_unsettled(job.message)

    def stop(self) -> None:
        """Nothing is restarted."""

    async def close(self, seconds: float) -> None:
        """Its handlers end with the simulated process."""


class _HandlerProcess:
    """A `ChildProcess` that responds as `raftq.worker.child` does."""

    def __init__(self, handlers: SimulatedHandlers, worker: ObservedWorker, pid: int) -> None:
        self.pid = pid
        self._handlers = handlers
        self._worker = worker
        self._inbox = asyncio.Queue[object]()
        self._calls: dict[int, asyncio.Task[None]] = {}

    async def run(self, setup: channel.Setup, receive: Callable[[Any], None]) -> int:
        del setup
        await asyncio.sleep(SPAWN_SECONDS)
        self._worker.processes.append(self.pid)
        receive(channel.HandlerLoaded())
        while not isinstance(item := await self._inbox.get(), channel.Exit):
            match item:
                case channel.RunHandler(number, copy):
                    receive(channel.Started(number))
                    self._calls[number] = asyncio.create_task(self._call(number, copy, receive))
                case channel.Overdue(number) if number in self._calls:
                    is_async = self._worker.plan.kind == "async"
                    receive(channel.Alive(number, is_async))
                    if is_async:
                        self._calls.pop(number).cancel()
                        await asyncio.sleep(0)
                        receive(channel.Done(number, "TimeoutError"))
        self._handlers.rules.process_died(self._worker, self.pid)
        for task in self._calls.values():
            task.cancel()
        await asyncio.sleep(PIPE_SECONDS)
        return -9

    async def _call(self, number: int, copy: channel.MessageCopy, receive: Callable[[Any], None]) -> None:
        reason = await self._handlers.handle(self._worker, copy, self.pid)
        del self._calls[number]
        receive(channel.Done(number, reason))

    def send(self, item: object) -> None:
        self._inbox.put_nowait(item)

    def note_subprocesses(self, known: Iterable[int] = ()) -> bool:
        return bool(known)

    def kill(self) -> None:
        self.send(channel.Exit())


async def work(
    client: AsyncClient, worker: ObservedWorker, handlers: SimulatedHandlers, stop: asyncio.Event, choose: random.Random
) -> None:
    """Run this worker or consumer until `stop` is set, and then shut down gracefully."""
    plan, loop = worker.plan, asyncio.get_running_loop()
    if not plan.processes:
        worker.processes.append(0)
    if plan.kind == "consumer":
        await _iterate(client, worker, handlers, stop)
        return
    runner: JobRunner = _InProcessRunner(handlers, worker)
    if plan.processes:
        pids = itertools.count(1)
        setup = channel.Setup(b"", plan.concurrency, {}, is_tracing=False, has_create_spans=False)
        runner = ProcessPool(
            setup, plan.processes, GRACE_SECONDS, lambda: _HandlerProcess(handlers, worker, next(pids))
        )
    prefetch = plan.prefetch or None
    dispatcher = JobDispatcher(
        [client.consumer(queue, reconnect=True, prefetch=prefetch) for queue in plan.queues],
        runner,
        DispatchOptions(
            plan.slots,
            BACKOFF_SECONDS,
            2 * BACKOFF_SECONDS,
            None,
            uniform=choose.uniform,
            fetches_ahead=plan.prefetch != 0,
        ),
        WorkerStats(),
        ShutdownDeadline(GRACE_SECONDS, loop.time),
    )
    stopping = asyncio.ensure_future(stop.wait())
    stopping.add_done_callback(lambda _: dispatcher.stop())
    await dispatcher.run()


async def _iterate(
    client: AsyncClient, worker: ObservedWorker, handlers: SimulatedHandlers, stop: asyncio.Event
) -> None:
    """Run a plain consumer, which is stopped by cancelling its task."""

    async def consume() -> None:
        [queue], prefetch = worker.plan.queues, worker.plan.prefetch
        async with client.consumer(queue, reconnect=True, prefetch=prefetch) as consumer:
            async for message in consumer:
                reason = await handlers.handle(worker, channel.MessageCopy.of(message))
                with suppress(StaleReceipt):  # It was overdue.
                    await (message.nack(delay=BACKOFF_SECONDS) if reason else message.ack())

    consuming = asyncio.ensure_future(consume())
    stopping = asyncio.ensure_future(stop.wait())
    stopping.add_done_callback(lambda _: consuming.cancel())
    with suppress(asyncio.CancelledError):
        await consuming
