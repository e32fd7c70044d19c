"""Interrupts a move of queue q at a chosen step, and restores a node's disk."""

import asyncio

import msgspec
import pytest

from raftq.base.placement.federation_layout import Move
from raftq.base.wire import operations as ops

REPUBLISHING_STEPS = ["preparing", "copying", "switching", "closed", "unsubscribed", "deleted"]


class InterruptedMoveError(Exception):
    pass


async def interrupt_move(client, phase, to="b", **options):
    def progress(text, _copied, _total):
        if text.endswith(phase):
            raise InterruptedMoveError

    with pytest.raises(InterruptedMoveError):
        await client.move_queue("q", to, progress=progress, **options)


async def store_republishing_move(client, step, copies=()):
    """Leave what a move of 0.9.0 that publishes again has made from a to b by this step.

    `copies` are the bodies that it has copied. `tests/compat/test_compat_moves.py` runs the real one.
    """
    registry, done = client._registry, REPUBLISHING_STEPS[: REPUBLISHING_STEPS.index(step) + 1]
    queue, a, b = await registry.fetch("q"), registry.member("a"), registry.member("b")
    await registry.update(queue, move=Move("a", "b", done[:3][-1]))
    source = await a.describe_queue("q")
    is_merge = "b" in queue.layout.parts
    if not is_merge:
        await b.create_queue("q")
        await b.subscribe("q", "raftq-move")
        await b.unsubscribe("q", "default", force=True)
    if "switching" in done:
        for name in () if is_merge else source.subscriptions:
            await b.subscribe("q", name)
        await b.send_many("q", copies)
    if "closed" in done:
        await a.call(ops.CLOSE_QUEUE(name="q", id=source.id, destination=msgspec.to_builtins(b.destination())))
        await a.subscribe("q", "raftq-move-1", start="latest")
    if "unsubscribed" in done:
        for name in source.subscriptions:
            await a.unsubscribe("q", name, force=True)
    if "deleted" in done:
        await a.delete_queue("q")


def copy_of_disk(world, host):
    disk = world.machines[host].disk
    copy = disk.copy(is_wanted=lambda _path: True, keeps_unsynced=lambda _path: True)
    copy.call_later = disk.call_later
    return copy


async def restart(world, host, disk=None):
    world.power_loss(host)
    await asyncio.sleep(1)
    if disk is not None:
        world.machines[host].disk = disk
    world.start(host)
