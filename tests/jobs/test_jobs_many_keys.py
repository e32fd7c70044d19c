"""Batches of unique jobs, and many results, take few requests."""

import asyncio
from collections import Counter

import pytest
from support.server_world import ServerCluster

from raftq.broker.server.routing.router import Router
from raftq.errors import Timeout
from raftq.jobs import Jobs
from raftq.jobs.cluster_backend import ClusterJobs
from raftq.jobs.unique import TokenLog

COUNT = 600
RESULTS = "raftq-results"


@pytest.fixture
def world():
    with ServerCluster("n1") as world:
        yield world
        assert world.failures == []


@pytest.fixture
def requests(monkeypatch):
    """Counts the requests that nodes get, by their kind of frame."""
    counts, handle = Counter(), Router.handle

    def counted(router, request):
        counts[request.kind] += 1
        handle(router, request)

    monkeypatch.setattr(Router, "handle", counted)
    return counts


def sender(client, **options):
    jobs = Jobs()
    task = jobs.task(name="sync", **options)(lambda number: None)
    cluster = ClusterJobs(client, jobs.settings, jobs._tasks)
    return lambda numbers: cluster.send_many([task._outgoing((each,), {}) for each in numbers])


def ids(jobs):
    return [job.id for job in jobs]


@pytest.mark.parametrize("key", [None, "{number}"])
def test_unique_calls_take_each_step_together(world, requests, key):
    async def scenario(client):
        send = sender(client, unique="{number}", key=key)
        await send([-1])
        requests.clear()
        first = ids(await send(range(COUNT)))
        assert len(set(first)) == COUNT
        assert requests.total() < 30
        if key is not None:
            return  # An absorbed call with a key also looks at the jobs that follow its own.
        requests.clear()
        assert ids(await send(range(COUNT))) == first
        assert requests.total() < 30
        await client.ack(await client.receive("default", max_messages=1 + 100))
        await client.receive("default", max_messages=100)
        requests.clear()
        again = ids(await send(range(COUNT)))
        assert requests.total() < 30
        assert not set(again[:200]) & set(first), "finished and running jobs absorb nothing"
        assert again[200:] == first[200:]

    world.carry_out(scenario)


def test_racing_batches_make_one_job_for_each_value(world):
    async def scenario(client):
        senders = [sender(client, unique="{number}") for _ in range(2)]
        for send in senders:
            await send([-1])
        low, high = await asyncio.gather(senders[0](range(60)), senders[1](range(30, 90)))
        assert ids(low[30:]) == ids(high[:30])
        assert (await client.describe_queue("default")).depth == 1 + 90

    world.carry_out(scenario)


@pytest.mark.parametrize("partitions", [None, 4])
def test_a_batch_follows_a_log_that_is_deleted_or_replaced(world, partitions):
    async def scenario(client):
        send = sender(client, unique="{number}")
        await send([-1])
        await client.delete_queue(RESULTS, force=True)
        if partitions:
            await client.create_queue(RESULTS, retain="log", index_keys=True, partitions=partitions)
        first = ids(await send(range(40)))
        assert ids(await send(range(80)))[:40] == first
        assert (await client.describe_queue("default")).depth == 1 + 80

    world.carry_out(scenario)


def test_an_error_spares_the_calls_that_are_confirmed(world, monkeypatch):
    async def time_out(*_arguments, **_options):
        raise Timeout("no response")

    async def scenario(client):
        send = sender(client, unique="{number}")
        first = ids(await send(range(5)))
        monkeypatch.setattr(TokenLog, "append_many", time_out)
        results = await send(range(10))
        assert ids(results[:5]) == first
        assert [type(each) for each in results[5:]] == [Timeout] * 5

    world.carry_out(scenario)


def test_finished_jobs_share_the_reads_of_their_results(world, requests):
    async def scenario(client):
        jobs = await sender(client, keep_result=True)(range(COUNT))
        await client.ack(await client.receive("default", max_messages=COUNT))
        await jobs[0].wait(30)  # The client looks up the log of results.
        requests.clear()
        endings = await asyncio.gather(*(job.wait(30) for job in jobs))
        assert {ending.status.state for ending in endings} == {"acked"}
        assert requests.total() < 40

    world.carry_out(scenario)
