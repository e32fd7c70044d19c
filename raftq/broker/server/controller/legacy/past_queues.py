"""Finds the queues from before feature level 3, which the metadata does not record, by replaying its log in steps."""

import asyncio
from contextlib import suppress
from typing import Final

from raftq.base import levels
from raftq.base.ids import Index
from raftq.base.limits import KIB
from raftq.broker.metadata import MetadataMachine, history
from raftq.errors import Busy, Corrupted
from raftq.log.host import Group, Identity
from raftq.log.machine import Meta
from raftq.log.raft.entry import COMMANDS, commands

_STEP_BYTES: Final = 16 * KIB
"""The log bytes replayed without yielding to the event loop."""
_STEP_PAUSE_SECONDS: Final = 0.002


async def replay(leader: Group, identity: Identity) -> history.Rows:
    """The history of the queues up to the activation of that level. Raises: Busy, Corrupted."""
    log = leader.log
    machine = MetadataMachine(identity.first_cluster, identity.first_members())
    index = Index(log.first_index - 1)
    if index:
        index = _restore_oldest(leader, machine)
    rows = machine.collect_history()
    while not levels.QUEUE_HISTORY.at(machine.level):
        if not leader.leading or leader.stopped:
            raise Busy("this node no longer leads the metadata group")
        for entry in log.held(Index(index + 1), Index(leader.applied_index + 1), _STEP_BYTES):
            index = entry.index
            if entry.kind == COMMANDS:
                machine.apply_all(Meta(index, entry.term, entry.log_time, 0), commands(entry))
        await asyncio.sleep(_STEP_PAUSE_SECONDS)
    return rows


def _restore_oldest(leader: Group, machine: MetadataMachine) -> Index:
    """Restore the oldest snapshot from which the log is complete, and return its index.

    Raises: Corrupted.
    """
    log = leader.log
    for meta in log.snapshots.good:
        if meta.index >= log.first_index - 1:
            with suppress(Corrupted):
                machine.restore(log.snapshots.slices(meta.index))
                return meta.index
    raise Corrupted("no snapshot of the metadata group can be read")
