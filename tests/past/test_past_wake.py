"""The history, audit and analysis of a message that was woken from its schedule, and then from a backoff."""

import asyncio

import pytest
from support.replication import replicated

from raftq import AsyncClient
from raftq.broker.queue.machine import QueueMachine
from raftq.client.internal.waking import MessageWaker
from raftq.embedded import Cluster
from raftq.past.files import Files
from raftq.past.lives import history
from raftq.past.recorded_log import begin, read_entries


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    async def use(url):
        async with AsyncClient(url) as client:
            await client.create_queue("jobs")
            receipt = await client.send("jobs", b"early", delay=3_600)
            await MessageWaker(client, "jobs").wake([receipt])
            await client.nack(await client.receive("jobs", wait=20), delay=3_600)
            await MessageWaker(client, "jobs").wake([receipt])
            await client.ack(await client.receive("jobs", wait=20))
        await replicated(data)

    data = tmp_path_factory.mktemp("data")
    with Cluster(1, data=data, groups=1) as cluster:
        asyncio.run(use(cluster.url))
    return data


def test_the_history_shows_when_it_became_ready(data):
    events = asyncio.run(history(Files(data), "jobs", 0))
    told = " ".join(each.what for each in events)
    assert told == "published delayed ready delivered nacked ready delivered acknowledged"


def test_the_audit_passes(data):
    pytest.importorskip("pyspark", reason="pyspark is not installed")
    from raftq.spark.run import audit_with

    audits = audit_with(None, data).audits
    assert any(each.checked for each in audits)
    assert not any(each.findings for each in audits)


def test_an_analysis_counts_each_wait_from_its_wake(data):
    pytest.importorskip("pyspark", reason="pyspark is not installed")
    from raftq.spark.analysis.event_tables import event_tables_of, joined
    from raftq.spark.analysis.pairing import periods_of
    from raftq.spark.logs.event_scan import steps_of

    async def read():
        log = Files(data).record(1)
        extent = await log.extent()
        replay = await begin(log, QueueMachine(), extent.starts[0])
        entries = [each async for each in read_entries(log, extent.starts[0], extent.last, None)]
        return joined(event_tables_of(1, replay, steps_of(replay, entries)))

    periods = periods_of(asyncio.run(read()), names={1: "jobs"}, restatements=(), since=0)
    events = asyncio.run(history(Files(data), "jobs", 0))
    wakes = [each.log_time for each in events if each.what == "ready"]
    assert periods["due_at"].cast("int64").to_pylist() == wakes
    assert periods["is_retry"].to_pylist() == [False, True]
