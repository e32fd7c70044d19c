"""A node reports how far its history reaches, and whether messages since a time are missing."""

import asyncio
from dataclasses import replace

import pytest
from support.leased_logs import TUNING, source_of
from support.server_moves import call
from support.server_world import ServerCluster

from raftq.base.wire import operations as ops
from raftq.errors import InvalidArgument, MomentOutOfRange
from raftq.log.host.tuning import read_tuning
from raftq.past.states import queue_at


@pytest.mark.parametrize(("cap", "is_whole"), [("20kB", False), ("1MB", True)])
def test_history_reaches_as_far_as_the_cap_allows(cap, is_whole):
    async def scenario(client):
        await client.create_queue("jobs")
        await client.send("jobs", b"reminder", delay=86_400)
        await asyncio.sleep(2)
        began = world.group("n1", 1).raft.log_time()
        for _ in range(30):
            await client.send("jobs", bytes(8_000))
            await client.ack(await client.receive("jobs", wait=5))
        await asyncio.sleep(5)
        since = (await client.describe_queue("jobs")).partitions[0].history_since
        assert (since * 1e6 < began) == is_whole
        async with source_of(client) as source:
            assert await queue_at(source, "jobs", time=since)
            with pytest.raises(MomentOutOfRange):
                await queue_at(source, "jobs", time=since - 0.001)
        [row] = (await call(client, ops.OFFSETS_AT(name="jobs", time=began)))["offsets"]
        assert row[2] == is_whole, "the older reminder must not hide the gap"

    sizes = replace(TUNING.sizes, audit_bytes=read_tuning(None, None, None, cap).sizes.audit_bytes)
    with ServerCluster("n1", groups=1, tuning=replace(TUNING, sizes=sizes)) as world:
        world.carry_out(scenario)


@pytest.mark.parametrize("cap", [0, -1, True, "much"])
def test_a_bad_cap_is_refused(cap):
    with pytest.raises(InvalidArgument, match="audit_retention_bytes"):
        read_tuning(None, None, None, cap)
