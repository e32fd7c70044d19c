"""The process pool, with processes that only record what they are sent."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from raftq.client.message import BatchSource
from raftq.sim.environment.virtual_loop import SimLoop
from raftq.worker import channel
from raftq.worker.channel import ProcessLimits
from raftq.worker.dispatch import ISOLATION_SECONDS, NOT_STARTED, DispatchedJob
from raftq.worker.jobs import JobOptions, runs_alone
from raftq.worker.pool import ProcessPool


class Process:
    pid = 1
    has_subprocesses = False

    def __init__(self):
        self.jobs, self.ended = [], asyncio.Event()

    async def run(self, _setup, receive):
        self.receive = receive
        receive(channel.HandlerLoaded())
        await self.ended.wait()
        return 0

    def send(self, item):
        if isinstance(item, channel.RunHandler):
            self.jobs.append(item.job)
        elif isinstance(item, channel.Exit):
            self.kill()

    def note_subprocesses(self, _known=()):
        return self.has_subprocesses

    def kill(self):
        self.ended.set()


class Source(SimpleNamespace):
    must_run_alone = BatchSource.must_run_alone


def job(confirm=None):
    source = Source(suspicion=2 * bool(confirm), state=None, target=SimpleNamespace(queue_id=1))
    return DispatchedJob(SimpleNamespace(source=source, partition=0, offset=0), None, bool, confirm)


@pytest.mark.parametrize("ending", ["runs", "refused", "stop"])
def test_a_suspects_start_is_committed_only_once_it_has_a_process(ending, monkeypatch):
    monkeypatch.setattr(channel.MessageCopy, "of", lambda message: message)
    confirmed = []

    async def confirm():
        confirmed.append(True)
        return ending == "runs"

    async def scenario():
        process = Process()
        pool = ProcessPool(channel.Setup(b"", 2, {}, False, False), 1, 0, lambda: process)
        await pool.open(lambda: None, pytest.fail)
        pool.start(job())
        outcome = pool.start(job(confirm))
        await asyncio.sleep(0.01)
        assert (confirmed, pool.free) == ([], 0)
        if ending == "stop":
            pool.stop()
        process.receive(channel.Done(process.jobs.pop(), None))
        await asyncio.sleep(0.01)
        assert (len(confirmed), len(process.jobs)) == (ending != "stop", ending == "runs")
        if process.jobs:
            process.receive(channel.Done(process.jobs.pop(), None))
        assert outcome.result() == (None if ending == "runs" else NOT_STARTED)
        await pool.close(0)

    asyncio.run(scenario())


def test_a_long_job_does_not_delay_the_replacement_at_max_tasks(monkeypatch):
    monkeypatch.setattr(channel.MessageCopy, "of", lambda message: message)

    async def scenario():
        old, new = Process(), Process()
        setup = channel.Setup(b"", 3, {}, False, False, limits=ProcessLimits(tasks=2))
        pool = ProcessPool(setup, 1, 0, iter([old, new]).__next__)
        await pool.open(lambda: None, pytest.fail)
        for _ in range(3):
            pool.start(job())
        for number in old.jobs:
            old.receive(channel.Started(number))
        for _ in range(10):
            await asyncio.sleep(0)
        assert (len(old.jobs), len(new.jobs)) == (2, 1)
        for number in old.jobs:
            assert not old.ended.is_set()
            old.receive(channel.Done(number, None))
        assert old.ended.is_set()
        await pool.close(0)

    asyncio.run(scenario())


async def settle():
    for _ in range(10):
        await asyncio.sleep(0)


@pytest.mark.parametrize("size", [1, 2])
def test_processes_over_max_memory_do_not_pile_up_behind_long_jobs(size, monkeypatch, caplog):
    monkeypatch.setattr(channel.MessageCopy, "of", lambda message: message)
    processes = []

    def new_process():
        processes.append(Process())
        return processes[-1]

    async def scenario():
        setup = channel.Setup(b"", 2, {}, False, False, limits=ProcessLimits(memory=100))
        pool = ProcessPool(setup, size, 0, new_process)
        await pool.open(lambda: None, pytest.fail)
        for _ in range(2):
            for _ in range(pool.free):
                pool.start(job())
            for process in processes[-size:]:
                process.receive(channel.Done(process.jobs.pop(), None, memory=101))
            await settle()
        assert (len(processes), pool.free) == (2 * size, 0)
        assert not any(process.ended.is_set() for process in processes)
        assert "over max_memory" in caplog.text
        last = processes[-1]
        last.receive(channel.Done(last.jobs.pop(), None, memory=101))
        await settle()
        assert (len(processes), pool.free) == (2 * size + 1, 2)
        await pool.close(0)

    asyncio.run(scenario())


def test_a_suspect_on_its_last_attempt_gets_a_process_to_itself(monkeypatch):
    monkeypatch.setattr(channel.MessageCopy, "of", lambda message: message)
    handler = SimpleNamespace(job_options=lambda _: JobOptions(is_last_attempt=True))

    async def scenario():
        process = Process()
        setup = channel.Setup(b"", 3, {}, False, False)
        pool = ProcessPool(setup, 1, 0, lambda: process, runs_alone=partial(runs_alone, handler))
        await pool.open(lambda: None, pytest.fail)
        suspect = job()
        suspect.message.source.suspicion = 1
        for each in (job(), job(), suspect, job()):
            pool.start(each)
        for running in (2, 1, 1):
            assert len(process.jobs) == running
            for _ in range(running):
                process.receive(channel.Done(process.jobs.pop(0), None))
        await pool.close(0)

    asyncio.run(scenario())


@pytest.mark.parametrize("is_left", [False, True])
def test_a_soft_limit_replaces_only_a_process_with_subprocesses(is_left, monkeypatch):
    monkeypatch.setattr(channel.MessageCopy, "of", lambda message: message)

    async def scenario():
        old, new = Process(), Process()
        pool = ProcessPool(channel.Setup(b"", 2, {}, False, False), 1, 0, iter([old, new]).__next__)
        await pool.open(lambda: None, pytest.fail)
        outcomes = [pool.start(job()), pool.start(job())]
        old.receive(channel.SoftLimitExpired({2}))
        old.has_subprocesses = is_left
        for number in old.jobs:
            assert not old.ended.is_set()
            old.receive(channel.Done(number, None))
        assert (old.ended.is_set(), await asyncio.gather(*outcomes)) == (is_left, [None, None])
        await pool.close(0)

    asyncio.run(scenario())


@pytest.mark.parametrize("is_behind_long_job", [False, True])
def test_a_long_suspect_keeps_its_process_but_not_the_other_slots(is_behind_long_job, monkeypatch):
    monkeypatch.setattr(channel.MessageCopy, "of", lambda message: message)
    processes = []

    def new_process():
        processes.append(Process())
        return processes[-1]

    async def scenario():
        pool = ProcessPool(channel.Setup(b"", 8, {}, False, False), 1, 0, new_process)
        await pool.open(lambda: None, pytest.fail)
        suspect = job()
        suspect.message.source.suspicion = 2
        for each in (job(), suspect) if is_behind_long_job else (suspect,):
            pool.start(each)
        await asyncio.sleep(ISOLATION_SECONDS - 1)
        assert pool.free == 0
        await asyncio.sleep(10 * ISOLATION_SECONDS)
        assert pool.free == 8
        assert [len(each.jobs) for each in processes] == [1] * (1 + is_behind_long_job) + [0]
        assert not any(each.ended.is_set() for each in processes)
        for each in processes[:-1]:
            each.receive(channel.Done(each.jobs.pop(), None))
            assert each.ended.is_set()
        await pool.close(0)

    with SimLoop() as loop:
        loop.run_until_complete(scenario())
