"""Moving partitions from a scenario, and pausing a move while its source is fenced."""

import asyncio
from contextlib import contextmanager
from unittest.mock import patch

from raftq.base.wire import operations as ops
from raftq.broker.partition_copy import PartitionCopy


async def call(client, request):
    return await client._router.call(request, 30)


async def groups_of(client, name):
    (queue,) = (await call(client, ops.METADATA(queue=name, fresh=True)))["queues"]
    return [each["group"] for each in queue["partitions"]]


async def start_move(client, name, partition=0, group=None):
    """Returns the move's id. By default the target is the next of three groups."""
    group = group or (await groups_of(client, name))[partition] % 3 + 1
    started = await call(client, ops.MOVE_PARTITION(name=name, partition=partition, group=group))
    return started["move"]["move"]


async def finished(client, move):
    while True:
        moves = (await call(client, ops.PARTITION_MOVES()))["moves"]
        (found,) = [each for each in moves if each["move"] == move]
        if found["finished"]:
            return found
        await asyncio.sleep(0.02)


async def move(client, name, partition=0, group=None):
    found = await finished(client, await start_move(client, name, partition, group))
    assert found["phase"] == "switched", found


async def cancel(client, move):
    await call(client, ops.END_MOVE(move=move, switch=False))
    return await finished(client, move)


class Hold:
    is_fenced = False

    async def fenced(self):
        while not self.is_fenced:  # noqa: ASYNC110 - an event would not cross simulated processes.
            await asyncio.sleep(0.01)


@contextmanager
def held_at_fence():
    """Moves stop after the fence until the block ends."""
    hold, finish, is_held = Hold(), PartitionCopy.finish, True

    async def waiting(self):
        hold.is_fenced = True
        while is_held:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await finish(self)

    with patch.object(PartitionCopy, "finish", waiting):
        try:
            yield hold
        finally:
            is_held = False
