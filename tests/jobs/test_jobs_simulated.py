"""Jobs in the simulator: the real dispatcher, handler and log of results, while workers and nodes crash.

A job that was acknowledged must have the result of its last attempt, and a cancelled one must not run.
A dead one must be followed by its `on_failure`.
"""

import asyncio
import random
from collections import defaultdict
from contextlib import suppress
from functools import partial

import pytest
from msgspec.structs import replace
from support.server_world import CLIENT_PORT, ServerCluster

from raftq.client.blocking import BlockingMessage
from raftq.client.client import BaseClient
from raftq.errors import JobFailed, RaftqError
from raftq.jobs import Jobs, Retry, current
from raftq.jobs.calls.format import encode
from raftq.jobs.cluster_backend import ClusterJobs
from raftq.jobs.handler import JobHandler, WorkerPlan
from raftq.jobs.outcomes import result_of
from raftq.sim.environment.hardware import Hardware
from raftq.worker.dispatch import NOT_STARTED, DispatchOptions, JobDispatcher, WorkerStats
from raftq.worker.jobs import Postponed, WorkerFacts
from raftq.worker.shutdown import ShutdownDeadline
from raftq.worker.worker_log import describe

pytestmark = pytest.mark.simulation

JOBS = 60
SLOTS = 3


class Runner:
    """Calls the handler on the simulated loop, after some time."""

    is_isolated = False
    free = SLOTS

    def __init__(self, handler, choose):
        self._handler = handler
        self._choose = choose

    async def open(self, wake, fail):
        pass

    def start(self, job):
        return asyncio.ensure_future(self._call(job))

    async def _call(self, job):
        await asyncio.sleep(self._choose.uniform(0, 0.2))
        try:
            with self._handler.around_job(job.message, job.report):
                self._handler(job.message)
        except Postponed:
            return NOT_STARTED
        except Exception as error:
            return describe(error)
        return None

    def stop(self):
        pass

    async def close(self, seconds):
        pass


class Scenario:
    def __init__(self, world, seed):
        self.world = world
        self.choose = random.Random(seed)
        self.url = f"raftq://{','.join(f'{name}:{CLIENT_PORT}' for name in world.names)}"
        self.workers = {name: Hardware(world.loop, world.fabric, name, seed=seed) for name in ("w1", "w2")}
        self.runs = defaultdict(list)
        self.jobs = Jobs(queue_options={"backoff": "100ms", "visibility_timeout": 3, "partitions": 2})
        self.noted = set()
        self.dead = set()
        note = self.jobs.task(name="note")(self.note)
        declare = self.jobs.task(name="run", keep_result=True, reject_on=ValueError, on_failure=note)
        self.task = declare(self.run)

    def note(self, number):
        self.noted.add(number)

    def run(self, number):
        delivery = current().message.delivery_count
        self.runs[number].append(delivery)
        if number % 7 == 0 and len(self.runs[number]) == 1:
            raise Retry(0.3, count=bool(number % 2))
        if number % 11 == 0:
            raise ValueError(number)
        return [number, delivery]

    def start_worker(self, name):
        process, outside = self.workers[name].start()
        process.spawn(self.work(outside))

    async def work(self, outside):
        client = BaseClient(self.url, BlockingMessage, outside=outside, timeout=2)
        handler = JobHandler(self.jobs.settings, self.jobs._tasks, WorkerPlan(["default"]))
        await JobDispatcher(
            [client.consumer("default", reconnect=True)],
            Runner(handler, self.choose),
            DispatchOptions(SLOTS, None, 1, None, uniform=self.choose.uniform, supervised=handler),
            WorkerStats(),
            ShutdownDeadline(1, asyncio.get_running_loop().time),
            prepare=partial(handler.open, client, WorkerFacts(False, False, None)),
        ).run()

    def restart_worker(self, name):
        self.workers[name].kill()
        self.start_worker(name)

    def disturb(self, fault):
        world, choose = self.world, self.choose
        world.run(choose.uniform(0.3, 0.8))
        worker = choose.choice(list(self.workers))
        match fault:
            case "results" | "results and power":
                # While only the log of results is out of reach, an ack could overtake its result.
                world.fabric.partition(self.workers, [world.leader(self.results_group)])
                world.run(0.35)
                for name, machine in self.workers.items():
                    if fault == "results":
                        machine.kill()  # The kernel still delivers what the worker has written.
                    else:
                        machine.power_loss()
                    self.start_worker(name)
                world.fabric.heal()
            case "worker":
                self.restart_worker(worker)
            case "node":
                node = choose.choice(world.names)
                world.kill(node)
                world.run(choose.uniform(0.05, 0.5))
                world.start(node)
            case "cut":
                world.fabric.partition([worker], world.names)
                world.run(choose.uniform(0.5, 4))
                world.fabric.heal()

    async def use(self, client):
        cluster = ClusterJobs(client, self.jobs.settings, self.jobs._tasks)
        sent, cancelled = [], set()
        for number in range(JOBS):
            variant = self.task.using(delay=self.choose.choice([0, 0, 0.5]))
            outgoing = variant._outgoing((number,), {})
            call = replace(outgoing.call, id=f"{number:032x}", run_after=None)  # The same in each run.
            sent.append(await cluster.send(outgoing._replace(call=call, body=encode(call))))
            if number % 5 == 1 and await sent[-1].cancel():
                cancelled.add(number)
            await asyncio.sleep(self.choose.uniform(0, 0.2))
        for number, job in enumerate(sent):
            found = await cluster.find(job.id)
            ending = await found.wait(None)
            result = partial(result_of, job.id, ending, keeps_result=True, declares_value=True)
            if number in cancelled or number % 11 == 0:
                error = "cancelled" if number in cancelled else f"ValueError: {number}"
                with pytest.raises(JobFailed, match=error) as failed:
                    result()
                assert number in cancelled or "in run" in failed.value.traceback
                self.dead |= {number} - cancelled
            else:
                assert result() == [number, max(self.runs[number])]


@pytest.fixture(autouse=True)
def seeded_call_ids(monkeypatch):
    """The id of a call of `on_failure` is its dedup id, and so chooses its partition."""
    choose = random.Random(0)
    monkeypatch.setattr("secrets.token_hex", lambda size: choose.randbytes(size).hex())


def simulate(seed):
    with ServerCluster(seed=seed, groups=3) as world:
        scenario = Scenario(world, seed)
        client = world.client_process.call(
            lambda: BaseClient(scenario.url, BlockingMessage, outside=world.client_environment, timeout=120)
        )

        async def find_results_group():
            while True:
                with suppress(RaftqError):
                    return (await client.describe_queue("raftq-results")).partitions[0].group
                await asyncio.sleep(0.05)

        using = world.client_process.spawn(scenario.use(client))
        finding = world.client_process.spawn(find_results_group())
        world.until(finding.done, 60)
        scenario.results_group = finding.result()
        for name in scenario.workers:
            scenario.start_worker(name)
        for fault in ("results and power", "results", "results", *scenario.choose.sample(["worker", "node", "cut"], 3)):
            scenario.disturb(fault)
        world.until(using.done, 300)
        using.result()
        world.until(lambda: scenario.noted == scenario.dead, 60)
        assert world.failures == []


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 21))
@pytest.mark.end_to_end
def test_an_acknowledged_job_has_its_result(seed):
    simulate(seed)


def test_an_ack_before_the_result_is_found(monkeypatch):
    job_ended = JobHandler.job_ended
    writes = []

    def without_waiting(self, message, ending):
        if (work := job_ended(self, message, ending)) is not None:
            writes.append(asyncio.ensure_future(work))

    def is_found(seed):
        try:
            simulate(seed)
        except RaftqError, AssertionError:
            return True
        return False

    monkeypatch.setattr(JobHandler, "job_ended", without_waiting)
    assert any(map(is_found, range(12, 42)))
