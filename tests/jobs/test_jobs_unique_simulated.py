"""Unique jobs in the simulator, while senders and leaders crash, and tokens and dedup ids are forgotten.

The job that a call returns must start after that call has begun, unless it is cancelled.
"""

import asyncio
import itertools
import random
from contextlib import suppress

import pytest
from msgspec.structs import replace
from support.server_world import CLIENT_PORT, ServerCluster

from raftq import AsyncClient
from raftq.errors import RaftqError
from raftq.jobs import Jobs
from raftq.jobs.calls.format import decode
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.cluster_backend import ClusterJobs
from raftq.jobs.unique import UniqueSender
from raftq.sim.environment.hardware import Hardware

pytestmark = pytest.mark.simulation

MEMORIES = [("1d", "1d"), (2, 2), (2, "1d"), ("1d", 2)]
"""The `dedup_window` and the `results_ttl`."""


class Scenario:
    def __init__(self, world, seed):
        self.world = world
        self.choose = random.Random(seed)
        self.url = f"raftq://{','.join(f'{name}:{CLIENT_PORT}' for name in world.names)}"
        self.machines = {name: Hardware(world.loop, world.fabric, name, seed=seed) for name in ("s1", "s2", "s3", "w")}
        window, ttl = MEMORIES[seed % len(MEMORIES)]
        options = {"partitions": 2, "dedup_window": window, "visibility_timeout": 2}
        self.jobs = Jobs(queue_options=options, results_ttl=ttl)
        self.task = self.jobs.task(name="sync", unique="{customer}")(lambda customer: None)
        self.steps = itertools.count()
        self.calls = []
        """The step at which each confirmed call began, and its job's id."""
        self.last_starts = {}
        self.cancelled = set()

    def start(self, name, work):
        process, outside = self.machines[name].start()
        client = process.call(lambda: AsyncClient(self.url, outside=outside, timeout=3))
        return process.spawn(work(client))

    def new_call(self):
        outgoing = self.task._outgoing((self.choose.randrange(3),), {})
        return outgoing._replace(call=replace(outgoing.call, id=f"{next(self.steps):032x}"))

    async def send(self, client):
        cluster = ClusterJobs(client, self.jobs.settings, self.jobs._tasks)
        while True:
            began = next(self.steps)
            sent = await cluster.send_many([self.new_call() for _ in range(self.choose.randint(1, 3))])
            confirmed = [job for job in sent if not isinstance(job, RaftqError)]
            self.calls += [(began, job.id) for job in confirmed]
            if confirmed and self.choose.random() < 0.05:
                self.cancelled.add(confirmed[0].id)
                with suppress(RaftqError):
                    await confirmed[0].cancel()
            await asyncio.sleep(self.choose.choice([0, 0.1, 1]))

    async def work(self, client):
        while True:
            await asyncio.sleep(self.choose.uniform(0, 0.4))
            with suppress(RaftqError):
                messages = await client.receive("default", max_messages=3, wait=1)
                for message in messages:
                    self.last_starts[str(JobId.of(decode(message.body), message))] = next(self.steps)
                await asyncio.sleep(self.choose.uniform(0, 0.4))
                if self.choose.random() < 0.3:
                    await client.nack(messages, delay=self.choose.choice([0.5, 3, 13]))
                else:
                    await client.ack(messages)

    async def leaders_groups(self, client):
        while True:
            with suppress(RaftqError):
                queues = [await client.describe_queue(name) for name in ("default", "raftq-results")]
                return [each.group for queue in queues for each in queue.partitions]
            await asyncio.sleep(0.1)

    def restart(self, name, work):
        self.machines[name].kill()
        self.start(name, work)

    def unserved(self):
        return [job for began, job in self.calls if self.last_starts.get(job, -1) < began and job not in self.cancelled]


def simulate(seed):
    with ServerCluster(seed=seed, groups=2) as world:
        scenario = Scenario(world, seed)
        choose, senders = scenario.choose, ["s1", "s2", "s3"]
        for name in senders:
            scenario.start(name, scenario.send)
        finding = scenario.start("w", scenario.leaders_groups)
        world.until(finding.done, 60)
        scenario.restart("w", scenario.work)
        for number in range(12):
            world.run(choose.uniform(0.3, 1.5))
            sender = choose.choice(senders)
            scenario.restart(sender, scenario.send)
            world.run(choose.uniform(0, 0.04))  # So it crashes within its first call.
            scenario.restart(sender, scenario.send)
            if number % 4 == 1 and (leader := world.leader(choose.choice(finding.result()))):
                world.kill(leader)
                world.run(choose.uniform(0.1, 1.5))
                world.start(leader)
        confirmed = len(scenario.calls)
        world.until(lambda: len(scenario.calls) > confirmed + 10, 60)
        for name in senders:
            scenario.machines[name].kill()
        for _ in range(40):
            if scenario.unserved():
                world.run(1)
        assert world.failures == []
        return scenario


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 21))
def test_every_call_is_followed_by_a_run(seed):
    scenario = simulate(seed)
    assert scenario.unserved() == []
    assert 0 < len(scenario.last_starts) < len(set(scenario.calls))


def test_a_running_job_that_absorbs_a_call_is_found(monkeypatch):
    async def is_unfinished(self, request, token, sent, status):
        return status.state in {"ready", "delayed", "in_flight"}

    monkeypatch.setattr(UniqueSender, "_serves", is_unfinished)
    assert any(simulate(seed).unserved() for seed in range(1, 6))
