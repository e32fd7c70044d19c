"""A partition that has moved with messages in every state, and faults to plant in that move."""

import asyncio
from contextlib import contextmanager
from unittest.mock import patch

from raftq.base import batch
from raftq.broker.queue.moving import loading, pieces, state_stream
from raftq.broker.queue.state.dead_letters import DeadLetters
from raftq.log.machine import finish
from support.server_moves import move


def body(offset):
    return b"%04d" % offset * 250


async def fill(client, offsets, name="q"):
    for offset in offsets:
        assert (await client.send(name, body(offset))).offset == offset
        await asyncio.sleep(0.01)


async def troubled(client, **options):
    """Offset 0 is acknowledged, 1 is dead, 2 waits for a retry, 3 is returned, and 4 and 5 are ready."""
    await client.create_queue("q", **options)
    await client.subscribe("q", "idle")
    await fill(client, range(6))
    acked, dead, retried, held = await client.receive("q", max_messages=4, visibility_timeout=600)
    await acked.ack()
    await dead.nack(reject=True, reason="poison")
    await retried.nack(delay=500)
    return held


async def moved_once(client, world):
    await troubled(client)
    await move(client, "q")


@contextmanager
def sending_state(change):
    encode = state_stream.encode

    def changed(export, **options):
        copy = finish(state_stream.decode(encode(export)))
        change(copy.partition)
        return encode(copy, **options)

    with patch.object(state_stream, "encode", changed):
        yield


@contextmanager
def importing(change):
    """The target stores `change(copied)` for the batch at offset 4, and checks nothing."""
    as_commands = pieces.as_commands

    def changed(found, *rest):
        found = [(change(each) if each.base_offset == 4 else each, head) for each, head in found]
        return as_commands([each for each in found if each[0]], *rest)

    with patch.object(pieces, "as_commands", changed), patch.object(loading, "_check", lambda *_: ()):
        yield


def with_other_body(copied):
    header = batch.read_header(copied.data)
    return copied._replace(data=batch.encode([body(9)], queue=header.queue, partition=0))


def settle_one(partition):
    partition.subscriptions["default"].finished.add(5, 6)


def lose_dead_letters(partition):
    partition.subscriptions["default"].dead = DeadLetters()
