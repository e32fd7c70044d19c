"""Follows the member lists that were stored at feature level 1, which have no version.

A node meets one while it replays that level, or from a peer whose members have not changed since. A node that
was down during a replacement at that level could not otherwise link to the new member.

Such a list names only the metadata group's replicas. Replica ids only rise, so a list whose highest id is
below the stored one is stale, and ignored.
"""

from collections.abc import Mapping
from dataclasses import replace

from raftq.base import levels
from raftq.base.ids import METADATA_GROUP, NodeIncarnation, ReplicaId
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine
from raftq.log.host import Host
from raftq.log.host.changes import route

_log = logger("raftq.server")


def is_unversioned(machine: MetadataMachine) -> bool:
    """Whether the replica is still replaying the entries of that level."""
    return not levels.SCALING.at(machine.level)


def adopt(host: Host, replicas: Mapping[ReplicaId, str], incarnations: Mapping[str, NodeIncarnation]) -> bool:
    """Adopt a member list if it is newer than the stored one; returns whether it was."""
    identity = host.identity
    kept = identity.metadata_replicas()
    if identity.roster_version or max(replicas) < max(kept) or replicas == kept:
        return False
    members = tuple(replace(member, incarnation=incarnations[member.name]) for member in identity.members)
    host.change_members(identity.with_members(members, tuple(replicas.items())))
    return True


def learn(host: Host, reply: ops.Members) -> None:
    """Follow the list of a peer. Raises: OSError."""
    replicas = {ReplicaId(replica): str(node) for replica, node in reply["replicas"]}
    incarnations = {str(node): NodeIncarnation(each) for node, each in reply["incarnations"]}
    if replicas and adopt(host, replicas, incarnations):
        _log.info("members learned from a peer", replicas=replicas)
        if group := host.groups.get(METADATA_GROUP):
            route(group, replicas, host.links.up())
