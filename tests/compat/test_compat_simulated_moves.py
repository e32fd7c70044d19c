"""The released clients in a simulated cluster, through slow moves and leadership transfers."""

import asyncio
import random
from contextlib import suppress
from itertools import count
from unittest.mock import patch

import compat_running as pipeline
import pytest
from compat_processes import FIRST, SECOND, THIRD, load_client
from support.server_moves import groups_of
from support.server_world import CLIENT_PORT, ServerCluster

from raftq.base.wire import operations as ops
from raftq.broker.partition_copy import PartitionCopy
from raftq.errors import RaftqError

pytestmark = pytest.mark.simulation


async def move_all(admin, draw):
    async def move(name, partition):
        await asyncio.sleep(draw.uniform(0, 0.05))
        group = (await groups_of(admin, name))[partition]
        await admin.cluster.move_partition(name, partition, 3 - group, force=True)

    for partition in 0, 1, 0, 1:
        await asyncio.gather(move("a", partition), move("d", partition))
        await asyncio.sleep(0.2)


async def transfer_leaders(admin, names, draw):
    while True:
        await asyncio.sleep(draw.uniform(0, 0.6))
        transfer = ops.TRANSFER_LEADER(group=draw.choice([1, 2]), name=draw.choice(names))
        with suppress(RaftqError):
            await admin._router.call(transfer, 2)


@pytest.mark.parametrize(
    ("commit", "seed"),
    [
        (FIRST, 1),
        (SECOND, 4),
        pytest.param(SECOND, 11, marks=pytest.mark.soak),
        pytest.param(THIRD, 2, marks=pytest.mark.soak),
    ],
)
def test_every_message_arrives_once_and_no_receipt_is_stale(tree_of, commit, seed, tmp_path, monkeypatch):
    released = load_client(tree_of(commit), f"raftq_{commit}", tmp_path, monkeypatch)
    draw, finish = random.Random(seed), PartitionCopy.finish

    async def finish_slowly(self):
        await asyncio.sleep(draw.uniform(0, 0.7))
        await finish(self)

    async def scenario(admin):
        options = {"partitions": 2, "ordering": "key", "visibility_timeout": "1d"}
        await asyncio.sleep(3)
        for name, extra in zip("adbc", 2 * [{}] + 2 * [{"colocate_with": "a"}], strict=True):
            await admin.create_queue(name, **options, **extra)
        url = "raftq://" + ",".join(f"{name}:{CLIENT_PORT}" for name in world.names)
        arrivals = asyncio.Queue(), asyncio.Queue()
        async with (
            released(url, outside=world.client_environment, timeout=90) as client,
            client.producer("a") as unnamed,
            client.producer("d", name="named") as named,
            asyncio.TaskGroup() as tasks,
        ):
            works = (
                pipeline.transform_consumed(client, "a", "b"),
                pipeline.transform_received(client, "b", "c"),
                pipeline.receive(client, "c", arrivals[0]),
                pipeline.consume(client, "d", arrivals[1]),
                transfer_leaders(admin, world.names, draw),
            )
            workers = list(map(tasks.create_task, works))
            moves = tasks.create_task(move_all(admin, draw))
            for first in count(0, pipeline.ROUND_MESSAGES):
                await pipeline.send_round((unnamed, named), arrivals, first)
                await asyncio.sleep(0.1)
                if moves.done():
                    break
            for worker in workers:
                worker.cancel()
        assert first > 0

    with ServerCluster(seed=seed, groups=2) as world, patch.object(PartitionCopy, "finish", finish_slowly):
        world.carry_out(scenario)
