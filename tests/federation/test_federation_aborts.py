"""A federation's worker obeys the aborts that a tool writes to any of its clusters, in the simulator."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from federation_world import simulate, until

from raftq.federation.internal.worker_client import WorkerClient
from raftq.federation.message import FederatedMessage
from raftq.jobs.calls.aborting import abort_job
from raftq.jobs.calls.format import Call, encode
from raftq.jobs.calls.message_names import find_job
from raftq.jobs.core.app_settings import Settings
from raftq.jobs.core.job_monitor import FederatedMonitor
from raftq.worker.dispatch import DispatchOptions, JobDispatcher, WorkerStats
from raftq.worker.handlers import HandlerRunner
from raftq.worker.jobs import JobOptions, SupervisedHandler
from raftq.worker.monitoring import ABORTED
from raftq.worker.shutdown import ShutdownDeadline

QUEUE = "shop.q"


class Handler(SupervisedHandler):
    def __call__(self, message):
        raise AssertionError(message)

    def job_options(self, _message):
        return JobOptions("crawl")

    def job_ended(self, _message, _ending):
        return None


class EndlessJobs(HandlerRunner):
    """Runs each job until it is aborted, without a thread."""

    def __init__(self):
        super().__init__(asyncio.sleep, 2)
        self.jobs = []

    def start(self, job):
        async def run():
            await until(lambda: job.control.is_aborted)
            return ABORTED

        self.jobs.append(job)
        return asyncio.ensure_future(run())


@asynccontextmanager
async def working(world):
    outside = world._environment("app")[1]
    async with WorkerClient(world.url("home"), FederatedMessage, outside=outside) as client:
        handler = Handler()
        handler.monitor = FederatedMonitor(client, Settings(queue_prefix="shop."), ["q"])
        options = DispatchOptions(2, 0.0, 1.0, None, supervised=handler)
        runner = EndlessJobs()
        consumers = [client.polled_consumer(QUEUE)]
        dispatcher = JobDispatcher(consumers, runner, options, WorkerStats(), ShutdownDeadline(5))
        running = asyncio.create_task(dispatcher.run())
        yield runner.jobs
        dispatcher.stop()
        await running


async def enqueue(world, cluster, call_id):
    async with world.direct(cluster) as direct:
        await direct.send(QUEUE, encode(Call(task="crawl", id=call_id)))


async def abort(world, cluster, call_id):
    """Only request the abort, so that the worker has to cancel the job. Return its later state."""
    job_id = f"{QUEUE}:0:0:{call_id}"
    async with world.direct(cluster) as direct:
        found = await find_job(direct, job_id, None)
        assert await abort_job(direct, found.seen, seconds=0) == "requested"
        await asyncio.sleep(2)
        return (await find_job(direct, job_id, None)).state


def test_an_abort_spares_the_job_at_the_same_position_in_another_cluster():
    async def scenario(world, client):
        await client.create_queue(QUEUE, clusters=["a", "b"])
        await enqueue(world, "a", "one")
        await enqueue(world, "b", "two")
        async with working(world) as jobs:
            await until(lambda: len(jobs) == 2)
            await asyncio.sleep(1)
            assert await abort(world, "b", "two") == "cancelled"
            assert [job.message.cluster for job in jobs if job.control.is_aborted] == ["b"]
            assert await abort(world, "a", "one") == "cancelled"

    simulate(scenario, members="ab")


@pytest.mark.parametrize("event", ["outage", "move"])
def test_an_abort_works_after(event):
    async def scenario(world, client):
        await client.create_queue(QUEUE, clusters=["a"] if event == "move" else ["a", "b"])
        await enqueue(world, "a", "one")
        if event == "outage":
            world.power_loss("b")
        async with working(world) as jobs:
            await until(lambda: jobs, seconds=8)
            if event == "move":
                await client.move_queue(QUEUE, "b")
            await asyncio.sleep(1)
            assert await abort(world, "b" if event == "move" else "a", "one") == "cancelled"
        assert len(jobs) == 1

    simulate(scenario, members="ab")


def test_an_abort_works_in_a_cluster_that_was_down_when_the_worker_started():
    async def scenario(world, client):
        await client.create_queue(QUEUE, clusters=["a", "b"])
        await enqueue(world, "b", "one")
        world.power_loss("b")
        async with working(world) as jobs:
            await asyncio.sleep(20)
            world.start("b")
            await until(lambda: jobs)
            await asyncio.sleep(2)
            assert await abort(world, "b", "one") == "cancelled"

    simulate(scenario, members="ab")


@pytest.mark.parametrize("is_worker_new", [False, True])
def test_an_abort_stays_in_effect_after_its_queue_has_moved(is_worker_new):
    async def scenario(world, client):
        await client.create_queue(QUEUE, clusters=["a"])
        async with working(world):
            await asyncio.sleep(2)  # It lets tools find the application's prefix.
        await enqueue(world, "a", "one")
        job_id = f"{QUEUE}:0:0:one"
        async with AsyncExitStack() as stack:
            held = await client.receive(QUEUE, visibility_timeout=30)  # As by a worker that has crashed.
            jobs = None if is_worker_new else await stack.enter_async_context(working(world))
            async with world.direct("a") as direct:
                found = await find_job(direct, job_id, None)
                assert await abort_job(direct, found.seen, seconds=0) == "requested"
            await client.move_queue(QUEUE, "b")
            await asyncio.sleep(20)
            await client.nack(held)
            if jobs is None:
                jobs = await stack.enter_async_context(working(world))
            await asyncio.sleep(10)
            assert jobs == []
        async with world.direct("b") as direct:
            assert (await find_job(direct, job_id, None)).state == "cancelled"

    simulate(scenario, members="ab")
