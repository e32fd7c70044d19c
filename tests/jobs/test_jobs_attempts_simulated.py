"""Attempts in the simulator: those that are superseded or were interrupted, their slots, and their progress."""

import asyncio
import json
from collections import defaultdict
from contextlib import suppress

import pytest
from support.server_world import CLIENT_PORT, ServerCluster

from raftq.base.reserved_names import FIRST_JOB_HEADER
from raftq.client.client import AsyncClient
from raftq.jobs import JobFailed, Jobs, Superseded, current
from raftq.jobs.calls.finding import JobFinder
from raftq.jobs.calls.job_actions import RetryOrCancel
from raftq.jobs.calls.job_diagnosis import read_activity
from raftq.jobs.calls.job_logs import JobLog
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.core.log_tail import ForwardedJobs
from raftq.sim.environment.hardware import Hardware
from raftq.worker.dispatch import ISOLATION_SECONDS

pytestmark = pytest.mark.simulation


class Service:
    """Runs `body(name)` as the task of a sender and of workers, and notes when each job starts."""

    def __init__(self, world):
        self.world = world
        self.url = f"raftq://{','.join(f'{name}:{CLIENT_PORT}' for name in world.names)}"
        self.client = world.client_process.call(AsyncClient, self.url)
        self.machines = {each: Hardware(world.loop, world.fabric, each, seed=1) for each in "ab"}
        self.workers = {}
        self.starts = defaultdict(list)

    def declare(self, body, queue_options=None, **options):
        async def work(name):
            self.starts[name].append(self.world.loop.time())
            return await body(name)

        async def mourn(name):
            self.starts["on_failure"].append(name)

        def build():
            queues = {"default": {"backoff": "100ms", "visibility_timeout": 3}}
            queues["default"] |= queue_options or {}
            jobs = Jobs(self.url, queues=queues)
            on_failure = jobs.task(name="mourn", queue="mourning")(mourn)
            declare = jobs.task(name="work", keep_result=True, on_failure=on_failure, **options)
            return jobs, declare(work)

        self._build = build
        self.jobs, self.task = build()

    def run(self, work):
        task = self.world.client_process.spawn(work)
        self.world.until(task.done, 600)
        return task.result()

    def enqueue(self, name):
        return self.run(self.task.aenqueue(name))

    def start(self, machine="a", **options):
        self.workers[machine] = self._build()[0].worker(**options)
        self.machines[machine].start()[0].spawn(self.workers[machine].serve())

    def restart(self, **options):
        self.machines["a"].kill()
        self.start(**options)

    def wait_for_starts(self, name, count, seconds=120):
        self.world.until(lambda: len(self.starts[name]) >= count, seconds)

    def seen(self, job_id):
        return self.run(JobFinder(self.client).by_id(JobId.parse(job_id))).seen

    def retry(self, job):
        """Send a dead job back from the dead-letter queue, and return its copy."""
        with pytest.raises(JobFailed):
            self.run(job.aresult(60))
        self.world.run(5)
        [copy] = self.run(RetryOrCancel(self.client, "retry").change([self.seen(job.id)])).values()
        return self.run(self.jobs.aget(str(copy)))


@pytest.fixture
def service():
    with ServerCluster(seed=1, groups=2) as world:
        yield Service(world)


async def copy_rows(rows, pause=0.1):
    job = current()
    progress = await job.aprogress()
    for row in range(progress.done if progress else 0, rows):
        await asyncio.sleep(pause)
        job.report(row + 1)
        yield row


@pytest.mark.parametrize("reaction", ["none", "returns", "fails"])
def test_a_superseded_attempt_stops_at_its_report_and_decides_nothing(service, reaction):
    rows, stopped = [], []

    async def body(_):
        try:
            async for row in copy_rows(150):
                rows.append(row)
        except Superseded:
            stopped.append(service.world.loop.time())
            if reaction == "returns":
                return "partial"
            if reaction == "fails":
                raise KeyError from None
            raise
        return "whole"

    service.declare(body, key="{name}", reject_on=KeyError)
    job = service.enqueue("export")
    service.start("a")
    service.world.until(lambda: len(rows) > 20, 60)
    service.machines["a"].pause()
    service.start("b")
    service.wait_for_starts("export", 2)
    service.machines["a"].resume()
    resumed_at = service.world.loop.time()
    assert service.run(job.aresult(60)) == "whole"
    assert stopped == [pytest.approx(resumed_at, abs=0.5)]
    stats = service.workers["a"].stats
    assert (stats.succeeded, stats.failed) == (0, 0)
    assert not service.starts["on_failure"]


def test_a_report_that_raises_superseded_is_not_stored(service):
    async def body(_):
        if current().message.delivery_count > 1:
            await asyncio.sleep(3)
            return
        try:
            async for _ in copy_rows(150):
                pass
        except Superseded:
            current().report(999)

    service.declare(body)
    job = service.enqueue("export")
    service.start()
    service.wait_for_starts("export", 1)
    service.world.run(1)
    service.machines["a"].pause()
    service.world.run(5)
    service.machines["a"].resume()
    service.run(job.aresult(60))
    assert service.run(job.aprogress()).done < 150


def test_an_outage_longer_than_the_visibility_timeout_stops_no_attempt_by_itself(service):
    stopped = []

    async def body(_):
        try:
            return [row async for row in copy_rows(200)][-1]
        except Superseded:
            stopped.append(service.world.loop.time())
            raise

    service.declare(body)
    job = service.enqueue("export")
    service.start()
    service.wait_for_starts("export", 1)
    service.world.run(2)
    for node in service.world.names:
        service.world.kill(node)
    service.world.run(8)
    assert not stopped
    for node in service.world.names:
        service.world.start(node)
    assert service.run(job.aresult(120)) == 199


@pytest.mark.parametrize("prefetch", [None, 0])
@pytest.mark.parametrize("ending", ["succeeds", "fails", "has_key"])
def test_a_finished_job_leaves_its_slot_but_not_its_key(service, monkeypatch, ending, prefetch):
    write = JobLog.write

    async def slow_write(*arguments, **options):
        await asyncio.sleep(3)
        return await write(*arguments, **options)

    async def body(_):
        current().report(1)
        if ending == "fails":
            raise KeyError

    monkeypatch.setattr(JobLog, "write", slow_write)
    service.declare(body, reject_on=KeyError, key="{name}" if ending == "has_key" else None)
    jobs = [service.enqueue(name) for name in "abcdea"]
    service.start(prefetch=prefetch)
    for job in jobs:
        with suppress(JobFailed):
            service.run(job.aresult(60))
        assert service.run(job.aprogress()).done == 1
    first, second = service.starts["a"]
    assert max(service.starts[name][0] for name in "bcde") - first < 1
    assert (second - first > 3) == (ending == "has_key")


@pytest.mark.parametrize("dedup_id", [None, "{name}"])
def test_progress_follows_a_job_through_a_dead_letter_queue_again_and_again(service, dedup_id):
    found, stops = [], [5, None, 8, 10]

    async def body(_):
        if (stop := stops.pop(0)) is None:  # It dies before it has read or reported anything.
            raise KeyError
        found.append([row async for row in copy_rows(stop)])
        if stops:
            raise KeyError

    service.declare(body, {"dead_letter_queue": "dead"}, reject_on=KeyError, dedup_id=dedup_id)
    service.run(service.client.create_queue("dead"))
    jobs = [service.enqueue("export")]
    service.start()
    for _ in range(3):
        jobs.append(service.retry(jobs[-1]))
        assert service.run(jobs[-1].aprogress()).done >= 5
    service.run(jobs[-1].aresult(60))
    assert found == [[0, 1, 2, 3, 4], [5, 6, 7], [8, 9]]
    assert [service.run(job.aprogress()).done for job in jobs] == [10] * 4
    [shown] = service.run(read_activity(service.client, "default", [service.seen(jobs[-1].id)]))
    assert shown.progress.done == 10


def test_a_header_gives_no_access_to_the_progress_of_another_call(service):
    found = []

    async def body(name):
        found.append(await current().aprogress())
        current().report(1, cursor=name)

    service.declare(body)
    victim = service.enqueue("victim")
    service.start()
    service.run(victim.aresult(60))
    message = service.seen(victim.id).held.message
    other = message.body.replace(victim.id[-32:].encode(), b"0" * 32)
    claim = f'[["default", {message.partition}, {message.offset}], {message.timestamp}]'
    for header in claim, "[[", 7, '[["default", -1, 1e99], 0]':
        service.run(service.client.send("default", other, headers={FIRST_JOB_HEADER: header}))
    service.wait_for_starts("victim", 5)
    service.world.run(2)
    assert found == [None] * 5
    assert service.workers["a"].stats.succeeded == 5


def test_a_header_lets_no_copy_replace_the_progress_of_another_job(service):
    async def body(name):
        for done in range(1, 8) if name == "forger" else [100]:
            await asyncio.sleep(1 if name == "forger" else 4)
            current().report(done)

    service.declare(body)
    victim = service.enqueue("victim")
    message = service.seen(victim.id).held.message
    forged = message.body.replace(b"victim", b"forger").replace(victim.id[-32:].encode(), b"0" * 32)
    claim = f'[["default", {message.partition}, {message.offset}], {message.timestamp}]'
    service.run(service.client.send("default", forged, headers={FIRST_JOB_HEADER: claim}))
    service.start(concurrency=2)
    service.world.until(lambda: service.workers["a"].stats.succeeded == 2, 60)
    service.world.run(2)
    assert service.run(victim.aprogress()).done == 100


def test_a_header_gives_no_access_to_the_progress_of_a_schedule_in_another_queue(service):
    found = []

    async def body(name):
        found.append(await current().aprogress())
        current().report(1, cursor=name)

    service.declare(body)
    sent_at = service.seen(service.enqueue("tick").id).held.message.timestamp
    tick = b'{"task": "work", "args": ["tick"], "kwargs": {}}'
    receipt = service.run(service.client.send("default", tick, timestamp=sent_at))
    service.start()
    service.wait_for_starts("tick", 2)
    service.world.run(2)
    claim = json.dumps([["default", receipt.partition, receipt.offset], sent_at])
    for starts, queue in enumerate(["mourning", "default"], 3):
        service.run(service.client.send(queue, tick, headers={FIRST_JOB_HEADER: claim}))
        service.wait_for_starts("tick", starts)
        service.world.run(2)
    assert [each is not None for each in found] == [False, False, False, True]


def test_the_progress_of_a_returned_job_is_renewed_while_it_waits(service):
    async def body(name):
        current().report(1)
        raise KeyError(name)

    service.declare(body, {"dead_letter_queue": "dead"}, reject_on=KeyError)
    service.run(service.client.create_queue("dead"))
    options = {"index_keys": True, "keep_last": 1, "forget_keys": True, "retain_seconds": 8}
    service.run(service.client.create_queue("raftq-progress", **options))
    job = service.enqueue("export")
    service.start()
    service.wait_for_starts("export", 1)
    service.run(service.client.update_queue("default", paused=True))
    service.retry(job)
    [before] = service.run(service.client.queue_stats("raftq-progress"))
    service.world.run(16)
    [after] = service.run(service.client.queue_stats("raftq-progress"))
    assert after.published - before.published >= 3


def test_renewal_seldom_reads_a_dead_letter_queue(service, monkeypatch):
    scans = []
    scan = ForwardedJobs._scan

    async def counted(self, queue, *arguments):
        scans.append(queue)
        return await scan(self, queue, *arguments)

    async def body(name):
        current().report(1)
        raise KeyError(name)

    monkeypatch.setattr(ForwardedJobs, "_scan", counted)
    monkeypatch.setattr("raftq.jobs.core.log_tail._RENEWAL_SECONDS_MAX", 0.2)
    service.declare(body, {"dead_letter_queue": "dead"}, reject_on=KeyError)
    service.run(service.client.create_queue("dead"))
    options = {"index_keys": True, "keep_last": 1, "forget_keys": True, "retain_seconds": 16}
    service.run(service.client.create_queue("raftq-progress", **options))
    service.start()
    for _ in range(32):
        service.enqueue("export")
        service.world.run(0.5)
        service.run(service.client.purge_queue("dead"))
    assert 1 <= scans.count("dead") <= 6


def test_the_progress_of_a_job_in_a_dead_letter_queue_outlasts_the_retention(service):
    async def body(name):
        progress = await current().aprogress()
        current().report(1)
        if progress is None:
            raise KeyError(name)

    service.declare(body, {"dead_letter_queue": "dead"}, reject_on=KeyError)
    service.run(service.client.create_queue("dead"))
    options = {"index_keys": True, "keep_last": 1, "forget_keys": True, "retain_seconds": 8}
    service.run(service.client.create_queue("raftq-progress", **options))
    service.enqueue("export")
    service.start()

    def writes():
        return service.run(service.client.queue_stats("raftq-progress"))[0].published

    service.world.run(30)
    assert writes() >= 5
    service.run(service.client.purge_queue("dead"))
    service.world.run(10)
    before = writes()
    service.world.run(15)
    assert writes() == before


def interrupt_twice(service, names):
    async def body(name):
        await asyncio.sleep(0.1 if name == "quick" else 500)

    service.declare(body)
    for name in names:
        service.enqueue(name)
    service.start(concurrency=8)
    for count in 1, 2:
        for name in names:
            service.wait_for_starts(name, count)
        service.restart(concurrency=8)
    service.wait_for_starts(names[0], 3)


@pytest.mark.parametrize("names", ["x", "xyz"])
def test_twice_interrupted_jobs_hold_the_other_slots_only_for_a_time(service, names):
    interrupt_twice(service, names)
    began = service.starts["x"][-1]
    for _ in range(5):
        service.enqueue("quick")
    service.world.run(ISOLATION_SECONDS + 2)
    assert len(service.starts["quick"]) == 5
    assert min(service.starts["quick"]) >= began + ISOLATION_SECONDS - 0.1
    assert [len(service.starts[name]) for name in names] == [3] * len(names)


@pytest.mark.parametrize("prefetch", [0, 2])
def test_suspects_behind_a_long_last_attempt_leave_the_slots_to_new_jobs(service, prefetch):
    async def body(name):
        await asyncio.sleep(0.1 if name == "quick" else 500)

    names = "stuvwxyz"
    service.declare(body, delivery_limit=2)
    for name in names:
        service.enqueue(name)
    service.start(concurrency=8)
    for count, options in enumerate([{"concurrency": 8}, {"concurrency": 2, "prefetch": prefetch}], 1):
        for name in names:
            service.wait_for_starts(name, count)
        service.restart(**options)
    service.wait_for_starts(names[0], 3)
    service.enqueue("quick")
    service.wait_for_starts("quick", 1, ISOLATION_SECONDS + 5)
    assert sum(len(service.starts[name]) == 3 for name in names) == 1


def test_a_poison_job_does_not_take_a_long_one_with_it(service):
    async def body(name):
        await asyncio.sleep(40 if name == "long" else 1)
        if name == "poison":
            crashes.append(name)
            await asyncio.Event().wait()

    crashes = []
    service.declare(body, {"delivery_limit": 3})
    long, poison = service.enqueue("long"), service.enqueue("poison")
    service.start(concurrency=8)
    while service.run(poison.astatus()).state != "dead":
        assert service.world.loop.time() < 200
        service.world.run(1)
        if crashes:
            crashes.clear()
            service.restart(concurrency=8)
    assert [service.run(job.astatus()).state for job in (long, poison)] == ["acked", "dead"]


def test_a_long_last_attempt_lets_the_jobs_that_were_prefetched_with_it_run(service):
    async def body(name):
        await asyncio.sleep(0.1 if name == "quick" else 500)

    service.declare(body, delivery_limit=1)
    service.enqueue("long")
    for _ in range(40):
        service.enqueue("quick")
    service.start(prefetch=100)
    service.wait_for_starts("long", 1)
    service.world.run(1)
    service.restart(concurrency=8, prefetch=0)
    service.wait_for_starts("long", 2)
    service.wait_for_starts("quick", 40, ISOLATION_SECONDS + 10)
