"""Runs one seed of the simulator's fleet mode, which checks how real workers schedule jobs (`rules.py`).

The seed draws the queues, workers and jobs, or a test gives an exact plan:

plan = FleetPlan({"q": {}}, [WorkerPlan(("q",))] * 2, [PlannedJob(2, "q", 30), PlannedJob(2, "q", 0.01)])
assert run_fleet(1, plan).violations == ()
"""

import asyncio
import contextvars
import itertools
from dataclasses import replace
from functools import partial
from typing import Final

from raftq.base.ids import QueueId
from raftq.client.client import AsyncClient
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import has_small_buffers, small_buffer_bytes
from raftq.sim.deployment.setup import draw_setup
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.loop import SimLoop
from raftq.sim.fleet.members import SPAWN_SECONDS, SimulatedHandlers, work
from raftq.sim.fleet.plan import Change, FleetPlan, Restart, draw_fleet
from raftq.sim.fleet.rules import SCAN_SECONDS, ObservedWorker, SchedulingRules
from raftq.sim.progress.conditions import Cost
from raftq.sim.progress.phases import MAIN
from raftq.sim.progress.testbed import SimTestbed, set_client_link
from raftq.sim.run import SimResult, simulation, violations_of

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
