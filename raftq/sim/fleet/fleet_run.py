"""Runs one seed of the simulator's fleet mode, which checks how real workers schedule jobs (`scheduling_rules.py`).

The seed draws the queues, workers and jobs, or a test gives an exact plan:

plan = FleetPlan({"q": {}}, [WorkerPlan(("q",))] * 2, [PlannedJob(2, "q", 30), PlannedJob(2, "q", 0.01)])
assert run_fleet(1, plan).violations == ()

The dispatchers, process pools and consumers are the real ones. The handlers only let virtual time pass.
"""

import asyncio
import contextvars
import itertools
import random
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from raftq.base.ids import QueueId
from raftq.client.client import AsyncClient
from raftq.errors import StaleReceipt
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.cluster_setup import draw_setup
from raftq.sim.deployment.sim_cluster import has_small_buffers, small_buffer_bytes
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.virtual_loop import SimLoop
from raftq.sim.fleet.fleet_plan import Change, FleetPlan, Restart, draw_fleet
from raftq.sim.fleet.scheduling_rules import SCAN_SECONDS, ObservedWorker, SchedulingRules
from raftq.sim.progress.conditions import Cost
from raftq.sim.progress.run_phases import MAIN, SimTestbed, set_client_link
from raftq.sim.simulation import SimResult, simulation, violations_of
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

WORKER: Final = "worker"
"""The user of all workers."""

FETCH: Final = Cost(trips=3, commits=3)
"""A receive that is under way, an ack, and the next receive."""

OPEN_FETCHES: Final = 3
"""How many fetches a new worker may need to open each of its queues."""

STALL_SECONDS: Final = 60
"""Once all is sent, a run fails if no handler runs for this long and messages are left."""

RUNS_MAX: Final = 20
"""A run also fails if a job runs this often."""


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


def run_fleet(seed: int, plan: FleetPlan | None = None, *, table: bool = False) -> SimResult:
    """Run one seed, which draws the plan unless it is given. Each kind of violation is listed once.

    A drawn plan may come with a small budget for buffers. No client hogs it, as workers would then wait.
    """
    buffer_bytes = small_buffer_bytes(seed) if plan is None and has_small_buffers(seed) else None
    plan = plan or draw_fleet(seed)
    with simulation(seed, table=table) as loop:
        fleet = _Fleet(loop, seed, plan, buffer_bytes)
        running = partial(loop.run_until_complete, fleet.run())
        fatal = violations_of(loop, running, fleet.cluster.monitor.violations)
        counters = {
            "operations": fleet.handlers.runs.total(),
            "acknowledged": len(plan.jobs),
            "delivered": fleet.rules.deliveries,
            "faults": len(plan.events),
            **fleet.cluster.setup.counters(),
            **(fleet.cluster.buffer_rules.counters() if fleet.cluster.buffer_rules else {}),
        }
        violations = [*fleet.rules.violations.values(), *fatal]
        return SimResult.of(loop, seed, plan.conditions.nodes, violations, counters)


def with_fleet(result: SimResult, *, table: bool) -> SimResult:
    """Add the violations and events of the same seed's fleet to another run's result."""
    fleet = run_fleet(result.seed, table=table)
    violations = result.violations + tuple(f"--fleet: {text}" for text in fleet.violations)
    return replace(result, violations=violations, events=result.events + fleet.events)


class _Fleet:
    """The cluster, the workers, and an application that sends the jobs and changes the queues."""

    def __init__(self, loop: SimLoop, seed: int, plan: FleetPlan, buffer_bytes: int | None) -> None:
        self._loop, self._seed, self._plan = loop, seed, plan
        self._testbed = SimTestbed(loop, seed, plan.conditions, draw_setup(seed), buffer_bytes=buffer_bytes)
        self.cluster = self._testbed.cluster
        self._fetch = plan.conditions.need(FETCH)  # In seconds, on this run's hardware.
        self.rules = SchedulingRules(self.cluster.monitor.locations, loop.time, loop.record, self._fetch)
        self.handlers = SimulatedHandlers(plan, self.rules)
        self.cluster.monitor.observers.append(self.rules.applied)
        self._current: dict[int, tuple[ObservedWorker, asyncio.Event]] = {}

    async def run(self) -> None:
        plan, testbed, clock = self._plan, self._testbed, self._loop.time
        testbed.slow_down()
        testbed.start()
        await self.cluster.create_users({MAIN: {"*": "send manage"}, WORKER: dict.fromkeys(plan.queues, "receive")})
        client = testbed.new_client(MAIN, STALL_SECONDS)
        await testbed.spawn(MAIN, self._create_queues(client))
        for index in range(len(plan.workers)):
            self._start_worker(index)
        last = max((job.at for job in plan.jobs), default=0)
        self._loop.call_later(generator(self._seed, "upgrade").uniform(0, last), self.cluster.upgrade)
        tasks: list[asyncio.Future[None]] = []
        tasks += [asyncio.ensure_future(self._perform(client, each)) for each in plan.events]
        numbers = sorted(range(len(plan.jobs)), key=lambda number: plan.jobs[number][:2])
        for _, batch in itertools.groupby(numbers, lambda number: plan.jobs[number][:2]):
            tasks.append(testbed.spawn(MAIN, self._send(client, list(batch))))
        planned, active_at = asyncio.gather(*tasks), clock()
        while not planned.done() or (planned.result() and any(self.rules.unsettled.values())):
            await asyncio.sleep(SCAN_SECONDS)
            self.rules.scan()
            if not planned.done() or any(each.running for each in self.rules.workers):
                active_at = clock()
            active_at = max([active_at, *(it.ends[-1] for it in self.rules.workers if it.ends)])
            runs = max(self.handlers.runs.values(), default=0)
            if clock() - active_at > STALL_SECONDS or runs >= RUNS_MAX:
                left = [each.label for queue in self.rules.unsettled.values() for each in queue]
                raise ViolationError(
                    f"never done: at {clock():.2f} s, {left[:5]} are left; the last handler ran at "
                    f"{active_at:.2f} s, and a job has run {runs} times"
                )
        if missing := [each for each in numbers if not self.handlers.runs[each]]:
            raise ViolationError(f"lost: the jobs {missing[:5]} were sent and never ran")

    async def _create_queues(self, client: AsyncClient) -> None:
        for name, options in self._plan.queues.items():
            created = await client.create_queue(name, delivery_limit=None, **options)
            self.rules.names[QueueId(created.id)] = name
            self._loop.record(f"{name} has {options}")

    async def _send(self, client: AsyncClient, numbers: list[int]) -> None:
        jobs = [self._plan.jobs[number] for number in numbers]
        at, name = jobs[0][:2]
        await asyncio.sleep(at)
        bodies, keys = [b"%d" % number for number in numbers], [job.key for job in jobs]
        receipts = await client.send_many(name, bodies, keys=keys)
        [queue] = (queue for queue, each in self.rules.names.items() if each == name)
        for job, receipt in zip(jobs, receipts, strict=True):
            message = self.rules.message((queue, receipt.partition, receipt.offset))
            message.label += f" [{job.seconds:g} s{f', {job.key.decode()}' if job.key else ''}]"

    async def _perform(self, client: AsyncClient, event: Change | Restart) -> None:
        await asyncio.sleep(event.at)
        self._loop.record(str(event))
        if isinstance(event, Change):
            await self._testbed.spawn(MAIN, client.update_queue(event.queue, **event.options))
            return
        worker, stop = self._current[event.worker]
        worker.is_stopping = True
        if event.is_kill:
            self._kill(worker)
        else:
            stop.set()
        self._start_worker(event.worker)

    def _kill(self, worker: ObservedWorker) -> None:
        worker.is_dead = True
        worker.running.clear()
        self.cluster.machine(worker.name).kill()

    def _start_worker(self, index: int) -> None:
        cluster, plan, loop = self.cluster, self._plan.workers[index], self._loop
        name = f"w{len(self.rules.workers) + 1}"
        process, environment = cluster.add_machine(name).start()
        set_client_link(cluster.fabric, self._plan.conditions, name, cluster.nodes)
        client = process.call(AsyncClient, cluster.url_for(WORKER), outside=environment)
        ready_at = loop.time() + SPAWN_SECONDS + OPEN_FETCHES * len(plan.queues) * self._fetch
        worker, stop = ObservedWorker(name, plan, client._sessions.owns, ready_at), asyncio.Event()  # noqa: SLF001
        self.rules.workers.append(worker)
        self._current[index] = worker, stop
        loop.record(f"{name} is {plan}")

        async def live() -> None:
            async with client:
                await work(client, worker, self.handlers, stop, generator(self._seed, name))
            loop.call_soon(self._kill, worker, context=contextvars.Context())

        process.spawn(live())
