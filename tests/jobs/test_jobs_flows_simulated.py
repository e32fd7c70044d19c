"""Seeded flows in the simulator, while workers crash, pause and are redeployed between any two writes."""

import asyncio
import random
from collections import Counter, defaultdict
from contextlib import contextmanager, suppress
from typing import NamedTuple

import pytest
from jobs_simulated_worker import dispatcher_of
from support.server_world import CLIENT_PORT, ServerCluster
from support.waiting import until_async

from raftq.client.client import AsyncClient, BaseClient
from raftq.jobs import Jobs, current
from raftq.jobs.calls.finding import JobFinder
from raftq.jobs.calls.flows.flow_journal import Aborted, FlowJournal, Intent, Sent
from raftq.jobs.calls.format import decode
from raftq.jobs.calls.job_actions import RetryOrCancel
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.cluster_backend import ClusterJobs
from raftq.jobs.flows.flow import Flow
from raftq.jobs.outcomes import UNFINISHED
from raftq.jobs.testing import RecordingBackend
from raftq.sim.environment.hardware import Hardware

pytestmark = pytest.mark.simulation

WINDOW = 40


class Member(NamedTuple):
    flow: int
    step: int
    index: int


class Scenario:
    def __init__(self, world, seed, **queue_options):
        self.world = world
        self.choose = random.Random(seed)
        self.url = f"raftq://{','.join(f'{name}:{CLIENT_PORT}' for name in world.names)}"
        self.workers = {name: Hardware(world.loop, world.fabric, name, seed=seed) for name in ("w1", "w2")}
        self.dispatchers = {}
        self.shapes = {}
        self.started = Counter()
        self.succeeded = set()
        self.broken = set()
        self.reported = defaultdict(set)
        """By flow, the ids of its calls of on_failure."""
        self.violations = []
        options = {"backoff": "100ms", "visibility_timeout": 3, **queue_options}
        self.jobs = Jobs(queue_options=options)
        self.task = self.jobs.task(name="member", reject_on=KeyError)(self.member)
        self.report = self.jobs.task(name="report")(self.on_failure)
        self.client = world.client_process.call(
            lambda: AsyncClient(self.url, outside=world.client_environment, timeout=120)
        )
        self.cluster = ClusterJobs(self.client, self.jobs.settings, self.jobs._tasks)
        self.run(self.client.create_queue("raftq-flows", delivery_limit=None, visibility_timeout=3))

    async def member(self, flow, step, index):
        own = Member(flow, step, index)
        self.started[own] += 1
        size = self.shapes[flow][step - 1] if step else 0
        before = [Member(flow, step - 1, each) for each in range(size)]
        results = [(await job._tracker.wait(0)).outcome.value for job in await current().aprevious()]
        if not self.succeeded.issuperset(before) or results != list(map(list, before)):
            self.violations.append((own, results))
        await asyncio.sleep(self.choose.uniform(0, 0.5))
        if own in self.broken:
            raise KeyError(own)
        self.succeeded.add(own)
        return list(own)

    async def on_failure(self, flow):
        self.reported[flow].add(current().id)

    async def start_flow(self, number, shape, **using):
        self.shapes[number] = shape
        local = RecordingBackend(self.jobs.settings, self.jobs._tasks, self.jobs._hooks)
        flow = Flow(self.jobs._tasks, self.jobs.settings, lambda: local).__enter__()
        for step, size in enumerate(shape):
            for index in range(size):
                (flow.add if index else flow.then)(self.task.using(**using), number, step, index)
        flow.on_failure(self.report, number)
        return await self.cluster.send_flow(flow._close())

    def run(self, work):
        task = self.world.client_process.spawn(work)
        self.world.until(task.done, 900)
        return task.result()

    def start_worker(self, name):
        process, outside = self.workers[name].start()

        async def work():
            dispatcher = dispatcher_of(self.jobs, self.url, outside, self.choose)
            self.dispatchers[name] = process, dispatcher, asyncio.current_task()
            await dispatcher.run()

        process.spawn(work())

    def restart(self, name):
        self.workers[name].kill()
        self.start_worker(name)

    def stop_gracefully(self, name):
        process, dispatcher, task = self.dispatchers[name]

        async def stop():
            dispatcher.stop()

        process.spawn(stop())
        self.world.until(task.done, 60)
        self.workers[name].kill()

    async def retry(self, job):
        story = await JobFinder(self.client).by_id(JobId.parse(job.id))
        await RetryOrCancel(self.client, "retry").change([story.seen])

    async def stored(self):
        """The positions of each member's messages, without dropped duplicates."""
        positions = defaultdict(list)
        reader = self.client.reader("default", start="earliest", follow=False, skip_duplicates=True)
        async for message in reader:
            if (call := decode(message.body)).task == "member":
                positions[Member(*call.args)].append((message.partition, message.offset))
        await reader.close()
        return positions

    async def state_of(self, job):
        return (await FlowJournal.open(self.client, JobId.parse(job.id))).state

    def random_shape(self):
        return [self.choose.randint(1, 4) for _ in range(self.choose.randint(1, 4))]

    def members(self, number):
        shape = self.shapes[number]
        return [Member(number, step, at) for step, size in enumerate(shape) for at in range(size)]

    async def expect_success(self, number, job, *, deaths=0, resent=()):
        ending = await job.wait(None)
        assert ending.status.state == "acked", ending
        assert ending.outcome.value == list(self.members(number)[-1])
        stored = await self.stored()
        for member in self.members(number):
            assert len(stored[member]) == 1 + (member in resent), member
        await until_async(lambda: len(self.reported[number]) >= deaths, seconds=500)
        assert len(self.reported[number]) == deaths

    # --- What happens to a flow ---------------------------------------------------------------

    async def succeed(self, number):
        await self.expect_success(number, await self.start_flow(number, self.random_shape()))

    async def fail_and_retry(self, number):
        shape = self.shapes[number] = self.random_shape()
        culprit = self.choose.choice(self.members(number))
        self.broken.add(culprit)
        job = await self.start_flow(number, shape)
        status = (await job.wait(None)).status
        assert status.error.startswith(f"step {culprit.step + 1} has failed: member"), status
        assert not any(self.started[each] for each in self.members(number) if each.step > culprit.step)
        self.broken.remove(culprit)
        await self.retry(job)
        await self.expect_success(number, job, deaths=1)

    async def cancel_and_retry(self, number):
        job = await self.start_flow(number, self.random_shape(), delay=5)
        culprit = Member(number, 0, 0)

        async def positions():
            return (await self.stored())[culprit]

        if not await self.client.cancel("default", await until_async(positions, seconds=500, every=1)):
            return await self.expect_success(number, job)
        assert "): cancelled" in (await job.wait(None)).status.error
        await self.retry(job)
        return await self.expect_success(number, job, deaths=1, resent=[culprit])

    async def abort(self, number):
        job = await self.start_flow(number, [*self.random_shape(), 2, 2])
        await asyncio.sleep(self.choose.uniform(0, 4))
        with suppress(TimeoutError):  # The first aborter dies at some step.
            await asyncio.wait_for(job.abort(0), self.choose.uniform(0, 0.05))
        await job.abort(0)
        last_step = max((each.step for each in await self.stored() if each.flow == number), default=-1)
        status = (await job.wait(None)).status
        assert status.reason == "cancelled" or self.succeeded.issuperset(self.members(number))
        stored = {each: at for each, at in (await self.stored()).items() if each.flow == number}
        assert all(each.step <= last_step + 1 and len(at) == 1 for each, at in stored.items())

        async def have_ended():
            statuses = await self.client.message_status("default", [at for [at] in stored.values()])
            return not any(each.state in UNFINISHED for each in statuses)

        await until_async(have_ended, seconds=500, every=1)
        assert not self.reported[number]


@contextmanager
def simulated(seed, monkeypatch, **queue_options):
    choose = random.Random(seed)
    monkeypatch.setattr("secrets.token_hex", lambda size: choose.randbytes(size).hex())
    with ServerCluster(seed=seed, groups=2) as world:
        scenario = Scenario(world, seed, **queue_options)
        yield world, scenario
        assert not scenario.violations


def stop_around(monkeypatch, name, scenario, faults):
    """Hold up a worker before or after some calls of this method, and ask for a fault."""
    method = getattr(BaseClient, name)

    async def maybe_stop(client):
        if client is not scenario.client and scenario.choose.random() < 0.03:
            faults.append(name)
            await asyncio.sleep(0.01)

    async def stopping(self, *args, **kwargs):
        await maybe_stop(self)
        result = await method(self, *args, **kwargs)
        await maybe_stop(self)
        return result

    monkeypatch.setattr(BaseClient, name, stopping)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 60))])
def test_faults_between_any_two_writes(seed, monkeypatch):
    with simulated(seed, monkeypatch, max_messages=6 if seed % 3 == 2 else None) as (world, scenario):
        faults = []
        choose = scenario.choose
        for name in "append", "send", "send_many", "ack", "nack", "cancel":
            stop_around(monkeypatch, name, scenario, faults)
        for name in scenario.workers:
            scenario.start_worker(name)
        kinds = [scenario.succeed, scenario.fail_and_retry, scenario.cancel_and_retry, scenario.abort]
        tasks = [world.client_process.spawn(kind(number)) for number, kind in enumerate(kinds * 2)]
        count = 0
        while True:
            faults.clear()
            world.until(lambda: faults or all(task.done() for task in tasks), 600)
            if not faults:
                break
            count += 1
            name, fault = choose.choice(list(scenario.workers)), choose.random()
            if fault < 0.6:
                for each in scenario.workers:
                    scenario.restart(each)
            elif fault < 0.75:
                scenario.stop_gracefully(name)
                scenario.start_worker(name)
            elif fault < 0.9:
                scenario.workers[name].pause()
                world.run(5)
                scenario.workers[name].resume()
            else:
                node = choose.choice(world.names)
                world.kill(node)
                world.start(node)
        for task in tasks:
            task.result()
        assert count


def stop_at(monkeypatch, kind, *, is_after):
    """Hold up the first addition of such a record, and return a list that then has an item."""
    name = "defer" if kind is Sent else "append"
    add = getattr(FlowJournal, name)
    stops = []

    async def stopping(self, record, **options):
        is_first = isinstance(record, kind) and not stops
        if is_first and not is_after:
            stops.append(record)
            await asyncio.sleep(0.1)
        await add(self, record, **options)
        if is_first and is_after:
            stops.append(record)
            await asyncio.sleep(0.1)

    monkeypatch.setattr(FlowJournal, name, stopping)
    return stops


@pytest.mark.parametrize("outage", [WINDOW / 4, 2 * WINDOW])
def test_an_outage_between_a_send_and_its_record_repeats_no_call(outage, monkeypatch):
    with simulated(3, monkeypatch, dedup_window=WINDOW) as (world, scenario):
        stops = stop_at(monkeypatch, Sent, is_after=False)
        job = scenario.run(scenario.start_flow(0, [3, 1]))
        scenario.start_worker("w1")
        world.until(lambda: stops, 60)
        scenario.workers["w1"].kill()
        world.run(outage)
        scenario.start_worker("w1")
        scenario.run(scenario.expect_success(0, job))


def test_calls_in_doubt_that_have_left_no_trace_are_not_guessed_at(monkeypatch):
    with simulated(3, monkeypatch, dedup_window=WINDOW) as (world, scenario):
        stops = stop_at(monkeypatch, Sent, is_after=False)
        job = scenario.run(scenario.start_flow(0, [3], delay=WINDOW + 10))
        scenario.start_worker("w1")
        world.until(lambda: stops, 60)
        scenario.workers["w1"].kill()
        lost = Member(0, 0, 1)
        assert scenario.run(scenario.client.cancel("default", scenario.run(scenario.stored())[lost]))
        world.run(WINDOW + 2)
        scenario.start_worker("w1")
        assert "may have been sent" in scenario.run(job.wait(None)).status.error
        scenario.run(scenario.retry(job))  # The other two still wait, and get no second job.
        scenario.run(scenario.expect_success(0, job, deaths=1, resent=[lost]))


def test_a_worker_that_wakes_after_the_window_sends_nothing(monkeypatch):
    with simulated(5, monkeypatch, dedup_window=WINDOW) as (world, scenario):
        stops = stop_at(monkeypatch, Intent, is_after=True)
        job = scenario.run(scenario.start_flow(0, [3, 1]))
        scenario.start_worker("w1")
        world.until(lambda: stops, 60)
        scenario.workers["w1"].pause()
        scenario.start_worker("w2")
        scenario.run(job.wait(None))
        world.run(2 * WINDOW)
        scenario.workers["w1"].resume()
        world.run(10)
        scenario.run(scenario.expect_success(0, job))


def test_a_stopping_worker_leaves_no_send_in_doubt(monkeypatch):
    with simulated(6, monkeypatch, dedup_window=WINDOW) as (world, scenario):
        stops = stop_at(monkeypatch, Intent, is_after=True)
        job = scenario.run(scenario.start_flow(0, [3, 1]))
        scenario.start_worker("w1")
        world.until(lambda: stops, 60)
        scenario.stop_gracefully("w1")
        world.run(2 * WINDOW)
        scenario.start_worker("w1")
        scenario.run(scenario.expect_success(0, job))


def test_a_full_queue_is_waited_for_beyond_the_window(monkeypatch):
    with simulated(7, monkeypatch, dedup_window=WINDOW, max_messages=2) as (world, scenario):
        job = scenario.run(scenario.start_flow(0, [7, 1]))
        scenario.run(scenario.client.pause_queue("default"))
        scenario.start_worker("w1")
        world.run(2 * WINDOW)
        scenario.run(scenario.client.resume_queue("default"))
        scenario.run(scenario.expect_success(0, job))


def test_an_abort_finds_the_calls_of_an_unrecorded_send(monkeypatch):
    with simulated(8, monkeypatch) as (world, scenario):
        stops = stop_at(monkeypatch, Sent, is_after=False)
        job = scenario.run(scenario.start_flow(0, [3, 1], delay=600))
        scenario.start_worker("w1")
        world.until(lambda: stops, 60)
        scenario.workers["w1"].kill()
        assert scenario.run(job.abort(10))
        assert scenario.run(scenario.client.describe_queue("default")).depth == 0
        assert not scenario.started


@pytest.mark.parametrize("limit", [{"max_messages": 4}, {"max_bytes": 2_000}], ids=str)
def test_successes_are_recorded_while_a_step_waits_for_space(limit, monkeypatch):
    with simulated(9, monkeypatch, **limit) as (world, scenario):
        job = scenario.run(scenario.start_flow(0, [30, 1], delay=1))
        scenario.start_worker("w1")
        world.until(lambda: len(scenario.succeeded) >= 15, 60)
        assert len(scenario.run(scenario.state_of(job)).succeeded) >= 8
        scenario.run(scenario.expect_success(0, job))


def test_an_abort_stops_a_step_that_waits_for_space(monkeypatch):
    with simulated(10, monkeypatch, max_messages=4) as (world, scenario):
        job = scenario.run(scenario.start_flow(0, [30, 1], delay=600))
        scenario.start_worker("w1")
        world.run(5)
        assert scenario.run(job.abort(5))
        assert len(scenario.run(scenario.stored())) == 4
        assert scenario.run(scenario.client.describe_queue("default")).depth == 0


def test_a_crash_leaves_only_one_part_of_a_slow_step_in_doubt(monkeypatch):
    with simulated(11, monkeypatch, dedup_window=WINDOW, max_messages=4) as (world, scenario):
        stops = stop_at(monkeypatch, Sent, is_after=False)
        job = scenario.run(scenario.start_flow(0, [30, 1], delay=6))
        scenario.start_worker("w1")
        world.until(lambda: stops, 60)
        scenario.restart("w1")
        scenario.run(scenario.expect_success(0, job))


def test_a_flow_soon_passes_many_workers_that_lack_its_queue(monkeypatch):
    with simulated(12, monkeypatch) as (world, scenario):
        job = scenario.run(scenario.start_flow(0, [1]))
        declared = iter([set()] * 30)
        tasks = scenario.jobs._tasks
        monkeypatch.setattr(tasks, "declared_queues", lambda: next(declared, {"default"}))
        scenario.start_worker("w1")
        world.until(lambda: scenario.succeeded, 20)
        assert not list(declared)
        scenario.run(scenario.expect_success(0, job))


def test_the_resend_of_an_aborted_flow_starts_no_call(monkeypatch):
    with simulated(13, monkeypatch) as (world, scenario):
        stops = stop_at(monkeypatch, Intent, is_after=True)
        job = scenario.run(scenario.start_flow(0, [3, 1]))
        scenario.start_worker("w1")
        world.until(lambda: stops, 60)
        scenario.workers["w1"].kill()
        assert not scenario.run(job.abort(0))
        stop_at(monkeypatch, Sent, is_after=True)
        scenario.start_worker("w1")
        assert scenario.run(job.wait(None)).status.reason == "cancelled"
        assert not scenario.started


def test_an_abort_finds_an_unrecorded_send_that_nearly_fills_its_queue(monkeypatch):
    with simulated(14, monkeypatch, max_messages=4) as (world, scenario):
        stops = stop_at(monkeypatch, Sent, is_after=False)
        job = scenario.run(scenario.start_flow(0, [3, 1], delay=600))
        scenario.start_worker("w1")
        world.until(lambda: stops, 60)
        scenario.workers["w1"].kill()
        assert not scenario.run(job.abort(0))
        scenario.start_worker("w1")
        assert scenario.run(job.wait(20)).status.reason == "cancelled"
        assert scenario.run(scenario.client.describe_queue("default")).depth == 0


def test_a_burst_worker_stays_for_a_flow_whose_full_queue_has_drained(monkeypatch):
    with simulated(12, monkeypatch, max_messages=1) as (world, scenario):
        scenario.run(scenario.start_flow(0, [2], delay=22))
        scenario.start_worker("w1")
        world.run(20)
        process, dispatcher, _ = scenario.dispatchers["w1"]

        def has_work():
            task = process.spawn(dispatcher._policy.supervised.has_other_work())
            world.until(task.done, 60)
            return task.result()

        assert not has_work()
        world.until(lambda: scenario.succeeded, 60)
        world.run(1)
        assert len(scenario.run(scenario.stored())) == 1
        assert has_work()


@pytest.mark.parametrize("options", [{"max_messages": 3}, {"dedup_window": 2}], ids=str)
@pytest.mark.parametrize("caller_dies", [False, True])
def test_an_abort_stops_calls_that_cannot_be_resent(options, caller_dies, monkeypatch):
    with simulated(12, monkeypatch, **options) as (world, scenario):
        stops = stop_at(monkeypatch, Sent, is_after=False)
        job = scenario.run(scenario.start_flow(0, [3, 1], delay=600))
        scenario.start_worker("w1")
        world.until(lambda: stops, 60)
        scenario.workers["w1"].kill()
        world.run(2)
        if caller_dies:
            journal = scenario.run(FlowJournal.open(scenario.client, JobId.parse(job.id)))
            scenario.run(journal.append(Aborted()))
        else:
            scenario.run(job.abort(0))
            assert scenario.run(scenario.client.describe_queue("default")).depth == 0
        scenario.start_worker("w1")
        assert scenario.run(job.wait(20)).status.reason == "cancelled"
        assert scenario.run(scenario.client.describe_queue("default")).depth == 0
