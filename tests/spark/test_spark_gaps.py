"""Spark reads and exports of a queue whose settled messages were compacted behind dead letters."""

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from support.archive_world import finish, work
from support.server_world import CLIENT_PORT, ServerCluster
from support.small_segments import SMALL

from raftq.errors import OffsetOutOfRange
from raftq.spark.client import PipelineClient
from raftq.spark.connection import Connection
from raftq.spark.pipeline import blocks, live
from raftq.spark.pipeline.recordings.recording import RecordingCursor
from raftq.spark.pipeline.recordings.sources import _open_cluster

URL = f"raftq://n1:{CLIENT_PORT}"


async def reject(client):
    await client.send("jobs", b"old")
    await client.nack(await client.receive("jobs", wait=5), reject=True)


async def read(client, **options):
    reader = live.LiveReader({"servers": URL, "queue": "jobs", **options}, live.SCHEMA)
    [task] = await reader._plan(client)
    return [n async for b in reader._read_range(client, task) for n in b["offset"].to_pylist()]


async def export(client, resume, interrupted=None):
    recording = await _open_cluster(client, Connection(URL), ["jobs"], None)
    cursor = RecordingCursor(recording, client, resume, skips_old_gaps=True, interrupted=interrupted)
    found = [b async for window in cursor.read(*recording.splits) for b in window["jobs", 0]]
    return [n for block in found for n in blocks.offsets_of(block)], cursor.skipped


def test_a_gap_behind_a_dead_letter_is_a_loss_only_if_it_was_asked_for():
    async def check():
        async with PipelineClient(URL, outside=world.client_environment) as client:
            found = await read(client)
            assert found[:2] == [0, 41]
            assert await export(client, {}) == (found, 82 - len(found))
            with pytest.raises(OffsetOutOfRange, match="1 to 40"):
                await read(client, startingOffsets='{"jobs": {"0": 0}}')
            with pytest.raises(OffsetOutOfRange, match="1 to 40"):
                await export(client, {("jobs", 0): 1})
            retried = await export(client, {("jobs", 0): 1}, {("jobs", 0): range(1)})
            assert retried == (found[1:], 82 - len(found))
            overtaken = blocks.OldGaps(client, await client.queue_info("jobs"), 0, 82)
            await overtaken.precedes(range(5))
            assert not await overtaken.precedes(range(41, 42))

    with ServerCluster("n1", groups=1, tuning=SMALL) as world:
        work(world, 0, partitions=1, audit_retention=0)
        for _ in range(2):
            world.carry_out(reject)
            work(world, 40, size=4_000)
        world.run(60)
        finish(world, check())
