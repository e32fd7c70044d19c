"""Keeps this node's member list current at feature level 1, where the list has no version.

It is then only a list of the metadata group's replicas. Replica ids only rise, so a list whose highest id is
below the stored one is stale, and ignored.
"""

from collections.abc import Mapping
from dataclasses import replace

from raftq.base.ids import METADATA_GROUP, NodeIncarnation, ReplicaId
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.log.host import Host
from raftq.log.host.changes import route

_log = logger("raftq.server")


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
        route(host.groups[METADATA_GROUP], replicas, host.links.up())
