"""What the controllers do for metadata that was stored below feature level 3.

The member lists of feature level 1 have no version.

A node meets one while it replays that level, or from a peer whose members have not changed since. A node that
was down during a replacement at that level could not otherwise link to the new member.

Such a list names only the metadata group's replicas. Replica ids only rise, so a list whose highest id is
below the stored one is stale, and ignored.

The metadata does not record the queues from before feature level 3. They are found by replaying its log in steps.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

from raftq.base import levels
from raftq.base.ids import METADATA_GROUP, Index, NodeIncarnation, ReplicaId
from raftq.base.limits import KIB
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine, queue_history
from raftq.errors import Busy, Corrupted
from raftq.log.host import Group, Host, Identity
from raftq.log.host.membership_changes import route
from raftq.log.machine import Meta
from raftq.log.raft.entry import COMMANDS, commands

_log = logger("raftq.server")

_STEP_BYTES: Final = 16 * KIB
"""The log bytes replayed without yielding to the event loop."""
_STEP_PAUSE_SECONDS: Final = 0.002


def is_unversioned(machine: MetadataMachine) -> bool:
    """Whether the replica is still replaying the entries of that level."""
    return not levels.SCALING.at(machine.level)


def adopt_members(host: Host, replicas: Mapping[ReplicaId, str], incarnations: Mapping[str, NodeIncarnation]) -> bool:
    """Adopt a member list if it is newer than the stored one; returns whether it was."""
    identity = host.identity
    kept = identity.metadata_replicas()
    if identity.roster_version or max(replicas) < max(kept) or replicas == kept:
        return False
    members = tuple(replace(member, incarnation=incarnations[member.name]) for member in identity.members)
    host.change_members(identity.with_members(members, tuple(replicas.items())))
    return True


def learn_members(host: Host, reply: ops.Members) -> None:
    """Follow the list of a peer. Raises: OSError."""
    replicas = {ReplicaId(replica): str(node) for replica, node in reply["replicas"]}
    incarnations = {str(node): NodeIncarnation(each) for node, each in reply["incarnations"]}
    if replicas and adopt_members(host, replicas, incarnations):
        _log.info("members learned from a peer", replicas=replicas)
        if group := host.groups.get(METADATA_GROUP):
            route(group, replicas, host.links.up())


async def replay_past_queues(leader: Group, identity: Identity) -> queue_history.Rows:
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
