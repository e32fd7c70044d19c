"""Aborts and progress in the simulator, with the real dispatcher, while workers and aborters crash."""

import asyncio
import random
from collections import defaultdict
from contextlib import contextmanager, suppress
from functools import partial

import pytest
from jobs_simulated_worker import dispatcher_of
from support.server_world import CLIENT_PORT, ServerCluster
from support.waiting import until_async

from raftq.client.blocking import BlockingMessage
from raftq.client.client import BaseClient
from raftq.client.consuming.consumer import Consumer
from raftq.errors import NoQuorum, QueueInStandby
from raftq.jobs import Jobs, Superseded, current
from raftq.jobs.cluster_backend import ClusterJobs
from raftq.sim.environment.hardware import Hardware

pytestmark = pytest.mark.simulation

ENDLESS = 10**6


class Scenario:
    def __init__(self, world, seed):
        self.world = world
        self.choose = random.Random(seed)
        self.url = f"raftq://{','.join(f'{name}:{CLIENT_PORT}' for name in world.names)}"
        self.workers = {name: Hardware(world.loop, world.fabric, name, seed=seed) for name in ("w1", "w2")}
        self.starts = defaultdict(list)
        """By job, the time of each attempt's start."""
        self.resumed = 0
        self.has_seen_progress = False
        self.attempts = []
        self.jobs = Jobs(queue_options={"backoff": "100ms", "visibility_timeout": 3})
        self.task = self.jobs.task(name="count")(self.count)
        self.client = world.client_process.call(
            lambda: BaseClient(self.url, BlockingMessage, outside=world.client_environment, timeout=120)
        )
        self.cluster = ClusterJobs(self.client, self.jobs.settings, self.jobs._tasks)

    async def count(self, steps):
        """Its cursor is the number of its attempt."""
        job = current()
        self.attempts.append(asyncio.current_task())
        self.starts[job.id].append(self.world.loop.time())
        attempt = len(self.starts[job.id])
        progress = await job.aprogress()
        self.resumed += progress is not None
        for done in range(progress.done if progress else 0, steps):
            await asyncio.sleep(0.25)
            with suppress(Superseded):  # Even an attempt that goes on must overwrite nothing.
                job.report(done + 1, cursor=attempt)

    async def enqueue(self, steps):
        return await self.cluster.send(self.task._outgoing((steps,), {}))

    def run(self, work):
        task = self.world.client_process.spawn(work)
        self.world.until(task.done, 600)
        return task.result()

    def start_worker(self, name):
        process, outside = self.workers[name].start()
        process.spawn(self.work(outside))

    async def work(self, outside):
        await dispatcher_of(self.jobs, self.url, outside, self.choose).run()

    async def finish(self, steps):
        job = await self.enqueue(steps)
        cursors = []
        while (await job.status()).state != "acked":
            if progress := await job.progress():
                cursors.append(progress.cursor)
                self.has_seen_progress = True
            await asyncio.sleep(0.3)
        assert cursors == sorted(cursors)
        assert (await job.progress()).done == steps

    async def abort(self):
        job = await self.enqueue(ENDLESS)
        await until_async(lambda: self.starts[job.id], seconds=500)
        await asyncio.sleep(self.choose.uniform(0, 6))
        with suppress(TimeoutError):  # The first aborter dies at some step.
            await asyncio.wait_for(job.abort(0), self.choose.uniform(0, 0.03))
        await job.abort(0)
        aborted_at = self.world.loop.time()
        assert (await job.wait(None)).status.reason == "cancelled"
        # A worker may have been about to start it.
        assert max(self.starts[job.id]) < aborted_at + 0.1


@contextmanager
def simulated(seed, monkeypatch):
    choose = random.Random(seed)
    monkeypatch.setattr("secrets.token_hex", lambda size: choose.randbytes(size).hex())
    with ServerCluster(seed=seed, groups=2) as world:
        yield world, Scenario(world, seed)


def crash_after(monkeypatch, kind, name, chance, scenario, crashes):
    """Stop a worker after some calls of this method, and ask for its restart."""
    method = getattr(kind, name)

    async def crashing(self, *args, **kwargs):
        result = await method(self, *args, **kwargs)
        if self is not scenario.client and scenario.choose.random() < chance:
            crashes.append(name)
            await asyncio.Event().wait()
        return result

    monkeypatch.setattr(kind, name, crashing)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 30))])
def test_crashes_between_any_two_writes(seed, monkeypatch):
    with simulated(seed, monkeypatch) as (world, scenario):
        crashes = []
        crash_after(monkeypatch, BaseClient, "create_queue", 0.3, scenario, crashes)
        crash_after(monkeypatch, BaseClient, "append", 0.05, scenario, crashes)
        crash_after(monkeypatch, BaseClient, "cancel", 0.3, scenario, crashes)
        crash_after(monkeypatch, Consumer, "settle_nack", 0.5, scenario, crashes)
        crash_after(monkeypatch, Consumer, "confirm_held", 0.1, scenario, crashes)
        for name in scenario.workers:
            scenario.start_worker(name)
        works = [scenario.finish(20), scenario.finish(40), *(scenario.abort() for _ in range(4))]
        tasks = [world.client_process.spawn(work) for work in works]

        async def crash_once_there_is_progress():
            await until_async(lambda: scenario.has_seen_progress, seconds=500)
            crashes.append("so that an attempt resumes")

        tasks.append(world.client_process.spawn(crash_once_there_is_progress()))
        world.until(lambda: crashes, 60)
        world.run(2)
        while crashes:
            crashes.clear()
            for name, worker in scenario.workers.items():
                worker.kill()
                scenario.start_worker(name)
            if scenario.choose.random() < 0.3:
                node = scenario.choose.choice(world.names)
                world.kill(node)
                world.start(node)
            world.until(lambda: crashes or all(task.done() for task in tasks), 600)
        for task in tasks:
            task.result()
        assert scenario.resumed


def test_a_stale_attempt_overwrites_nothing_and_is_aborted_too(monkeypatch):
    """A redrive gives both attempts the same delivery count."""
    with simulated(1, monkeypatch) as (world, scenario):
        client = scenario.client
        scenario.run(client.create_queue("default", visibility_timeout=3))
        job = scenario.run(scenario.enqueue(ENDLESS))
        scenario.start_worker("w1")
        scenario.run(until_async(job.progress))
        world.fabric.partition(["w1"], world.names)

        async def redrive():
            messages = await until_async(lambda: client.receive("default", wait=5))
            await client.nack(messages, reject=True)
            assert (await client.redrive("default")).count == 1

        scenario.run(redrive())
        scenario.start_worker("w2")
        scenario.run(until_async(job.progress, holds=lambda progress: progress.cursor == 2))
        world.fabric.heal()
        for _ in range(50):
            world.run(0.2)
            assert scenario.run(job.progress()).cursor == 2
        assert scenario.run(job.abort(None))
        world.until(lambda: all(each.done() for each in scenario.attempts), 30)


def test_records_last_as_long_as_their_jobs(monkeypatch):
    with simulated(2, monkeypatch) as (world, scenario):
        client = scenario.client
        logs = "raftq-aborts", "raftq-progress"
        for name in logs:
            options = {"index_keys": True, "keep_last": 1, "forget_keys": True}
            scenario.run(client.create_queue(name, retain_seconds=16, **options))
        job = scenario.run(scenario.enqueue(ENDLESS))
        scenario.start_worker("w1")
        scenario.run(until_async(job.progress))
        scenario.workers["w1"].kill()
        # This holder ignores aborts.
        receive = partial(client.receive, "default", wait=5, visibility_timeout=600)
        messages = scenario.run(until_async(receive))
        assert not scenario.run(job.abort(0))
        scenario.start_worker("w2")

        async def count_records():
            histories = [await client.read_key(name, b"default:0:0", limit=1) for name in logs]
            return sum(len(history.messages) for history in histories)

        world.run(50)
        assert scenario.run(count_records()) == 2
        scenario.run(client.nack(messages))
        assert scenario.run(job.wait(None)).status.reason == "cancelled"
        scenario.run(until_async(count_records, seconds=40, every=2, holds=lambda count: not count))
        assert len(scenario.starts[job.id]) == 1


@pytest.mark.parametrize(("is_received", "reason"), [(False, "cancelled"), (True, "rejected")])
def test_an_aborted_job_ends_beside_another_subscription(is_received, reason, monkeypatch):
    with simulated(3, monkeypatch) as (_, scenario):
        client = scenario.client
        scenario.run(client.create_queue("default"))
        scenario.run(client.subscribe("default", "audit"))
        job = scenario.run(scenario.enqueue(ENDLESS))
        if is_received:
            messages = scenario.run(client.receive("default", subscription="audit", wait=5))
            scenario.run(client.ack(messages))
        scenario.start_worker("w1")
        scenario.run(until_async(job.progress))
        scenario.run(job.abort(40))
        assert scenario.run(job.status()).reason == reason
        assert len(scenario.starts[job.id]) == 1


def refuse_log(monkeypatch, world, method_name, log, *, error, seconds):
    """Let one method of every client fail on this log for a while."""
    method = getattr(BaseClient, method_name)
    ends_at = world.loop.time() + seconds

    def refusing(self, name, *args, **kwargs):
        if name == log and world.loop.time() < ends_at:
            raise error(name)
        return method(self, name, *args, **kwargs)

    monkeypatch.setattr(BaseClient, method_name, refusing)


def abort_and_requeue(scenario):
    """Return a job whose worker was stopped after its abort, so that nobody has cancelled it."""
    job = scenario.run(scenario.enqueue(ENDLESS))
    messages = scenario.run(scenario.client.receive("default", wait=5))
    assert not scenario.run(job.abort(0))
    scenario.run(scenario.client.nack(messages, count=False))
    return job


def test_a_worker_waits_for_the_promotion_of_the_aborts(monkeypatch):
    with simulated(4, monkeypatch) as (world, scenario):
        job = abort_and_requeue(scenario)
        refuse_log(monkeypatch, world, "reader", "raftq-aborts", error=QueueInStandby, seconds=3)
        scenario.start_worker("w1")
        assert scenario.run(job.wait(60)).status.reason == "cancelled"
        assert not scenario.starts


@pytest.mark.parametrize("error", [QueueInStandby, NoQuorum])
def test_a_job_does_not_start_over_while_its_progress_is_unavailable(error, monkeypatch):
    with simulated(5, monkeypatch) as (world, scenario):
        job = scenario.run(scenario.enqueue(20))
        scenario.start_worker("w1")
        scenario.run(until_async(job.progress))
        scenario.workers["w1"].kill()
        refuse_log(monkeypatch, world, "read_key", "raftq-progress", error=error, seconds=8)
        scenario.start_worker("w2")
        assert scenario.run(job.wait(60)).status.state == "acked"
        assert scenario.resumed == 1


def test_a_worker_that_is_behind_in_the_log_starts_no_aborted_job_after_a_crash(monkeypatch):
    with simulated(8, monkeypatch) as (world, scenario):
        refuse_log(monkeypatch, world, "reader", "raftq-aborts", error=NoQuorum, seconds=600)
        job = scenario.run(scenario.enqueue(ENDLESS))
        scenario.start_worker("w1")
        scenario.run(until_async(job.progress))
        assert not scenario.run(job.abort(0))
        scenario.workers["w1"].kill()
        scenario.start_worker("w2")
        assert scenario.run(job.wait(15)).status.reason == "cancelled"
        assert len(scenario.starts[job.id]) == 1


def test_aborting_a_waiting_job_stops_the_attempt_that_has_lost_it(monkeypatch):
    with simulated(9, monkeypatch) as (world, scenario):
        job = scenario.run(scenario.enqueue(ENDLESS))
        scenario.start_worker("w1")
        scenario.run(until_async(job.progress))
        world.fabric.partition(["w1"], world.names)
        scenario.run(until_async(job.status, holds=lambda status: status.state == "ready"))
        assert scenario.run(job.abort(0))
        [attempt] = scenario.attempts
        assert not attempt.done()
        world.fabric.heal()
        world.until(attempt.done, 30)


def test_an_abort_stays_until_a_worker_has_seen_its_job_end(monkeypatch):
    monkeypatch.setattr("raftq.jobs.core.log_tail._REVIEW_SECONDS", 2)
    monkeypatch.setattr("raftq.jobs.core.log_tail._RENEWAL_SECONDS_MAX", 1)
    with simulated(6, monkeypatch) as (world, scenario):
        client = scenario.client
        read_record = partial(client.read_key, "raftq-aborts", b"default:0:0")
        job = scenario.run(scenario.enqueue(ENDLESS))
        messages = scenario.run(client.receive("default", wait=5, visibility_timeout=600))
        assert not scenario.run(job.abort(0))
        log = scenario.run(client.get_queue("raftq-aborts"))
        assert log.options["retain_seconds"] == 365 * 86_400
        scenario.start_worker("w1")
        world.run(6)
        assert scenario.run(read_record()).messages
        scenario.run(client.nack(messages))
        assert scenario.run(job.wait(60)).status.reason == "cancelled"
        world.run(6)
        assert not scenario.run(read_record()).messages


def test_a_short_lived_worker_renews_records(monkeypatch):
    with simulated(7, monkeypatch) as (world, scenario):
        client = scenario.client
        options = {"index_keys": True, "keep_last": 1, "retain_seconds": 16}
        scenario.run(client.create_queue("raftq-progress", **options))
        job = scenario.run(scenario.enqueue(ENDLESS))
        scenario.start_worker("w1")
        scenario.run(until_async(job.progress))
        scenario.workers["w1"].kill()
        scenario.run(client.update_queue("default", paused=True))
        world.run(9)
        read_record = partial(client.read_key, "raftq-progress", b"default:0:0")
        version = scenario.run(read_record()).version
        scenario.start_worker("w1")
        world.run(1.5)
        assert scenario.run(read_record()).version > version
