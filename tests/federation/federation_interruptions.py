"""Interrupts a move of queue q at a chosen step, and restores a node's disk."""

import asyncio

import pytest

from raftq.federation.member import MemberClient
from raftq.federation.moves import republishing
from raftq.federation.moves.republishing import RepublishingMove


class InterruptedMoveError(Exception):
    pass


async def interrupt_move(client, phase, to="b", **options):
    def progress(text, _copied, _total):
        if text.endswith(phase):
            raise InterruptedMoveError

    with pytest.raises(InterruptedMoveError):
        await client.move_queue("q", to, progress=progress, **options)


async def interrupt_switch(client, monkeypatch, step, **options):
    """Interrupt a move to b before a `step` of its last phase."""
    owner, name = {
        "copy": (RepublishingMove, "_copy"),
        "unsubscribe": (MemberClient, "unsubscribe"),
        "delete": (MemberClient, "call"),
        "adopt": (republishing, "adopt_copy"),
    }[step]
    original = getattr(owner, name)
    phases = [""]

    async def fail_in_switch(*arguments, **keywords):
        is_step = step != "delete" or arguments[1]["do"] == "delete_queue"
        if is_step and phases[-1].endswith("switching"):
            raise InterruptedMoveError
        return await original(*arguments, **keywords)

    with monkeypatch.context() as patch:
        patch.setattr(owner, name, fail_in_switch)
        with pytest.raises(InterruptedMoveError):
            await client.move_queue("q", "b", progress=lambda text, *_: phases.append(text), **options)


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
