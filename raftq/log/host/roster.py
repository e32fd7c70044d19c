"""Encodes the cluster's member list, for nodes that join or whose list is outdated.

The *roster* has the members, their peer addresses and the replicas of group 0 (the metadata group), at one
metadata version. A node stores it in its identity file, because it must reach its peers before it can read
group 0.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from raftq.base.wire import operations as ops
from raftq.errors import ClusterMismatch
from raftq.log.host.identity import Identity, Member


def removal(name: str) -> ClusterMismatch:
    """Return the refusal for a node that was removed from its cluster."""
    return ClusterMismatch(
        f"node {name!r} was removed from the cluster; its data directory is no longer used. To add "
        "the machine again, start it with an empty --data, and --join or --seeds",
        reason="node_removed",
    )


def encode_roster(identity: Identity) -> ops.Roster:
    return {
        "roster_version": identity.roster_version,
        "members": [(m.name, m.host, m.port, m.incarnation) for m in identity.members],
        "replicas": list(identity.metadata_replicas().items()),
        "removed": list(identity.removed),
    }


def with_roster(identity: Identity, roster: Mapping[str, Any]) -> Identity:
    """This identity with another roster."""
    return replace(
        identity.with_members(
            tuple(Member(*row) for row in roster["members"]),
            tuple((replica, name) for replica, name in roster["replicas"]),
        ),
        roster_version=roster["roster_version"],
        removed=tuple(roster["removed"]),
    )


def adoption(identity: Identity, member: Member) -> ops.Joined | None:
    """Return the message that lets a member's empty data directory become active.

    None for an initial member: it had data before, so an empty directory cannot be it.
    """
    replicas = identity.metadata_replicas()
    own = max((replica for replica, name in replicas.items() if name == member.name), default=0)
    if own <= len(identity.first_members()):
        return None
    adopted: ops.Joined = {
        "do": "adopt",
        "cluster": identity.cluster.to_bytes(16, "little"),
        "incarnation": member.incarnation,
        "replica": own,
        "founders": list(identity.first_members()),
        "former": [each.to_bytes(16, "little") for each in identity.former],
        "level": identity.level,
    }
    if identity.relocation:
        adopted["relocation"] = identity.relocation.encode()
    return {**adopted, **encode_roster(identity)}
