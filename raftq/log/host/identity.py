"""Loads and saves a node's identity, the small file `node` of its data directory.

It says which cluster the node belongs to and who its peers are, and is read before any log is opened:

    {version, incarnation, name, cluster, state, members: [[name, host, port, incarnation], ...],
     founders: [[name, incarnation], ...], replicas: [[replica, name], ...], replica,
     former: [cluster, ...], level, roster_version, removed: [incarnation, ...],
     relocation: [origin, source, cluster], floor}

`state` goes from "empty" to "prepared" to "active" and never back. The incarnation is a random id that is
generated with the file, so a wiped directory is a different node and owns none of the old replicas. Group 0 is
the metadata group.

`members` is the current list. Once it has changed, three more keys appear: the initial members
(`founders`), the nodes of group 0's replicas, and this node's replica. They come from group 0, and
are stored here because the node must reach its peers before it can read group 0.

After recovery from quorum loss (`raftq cluster recover`) the cluster has a new id, so that old and
new nodes refuse each other. `former` lists the earlier ids.

A relocated cluster (`raftq cluster relocate`) also has a new id, but its source is not among the
`former` ones: the source may still run, and its data is not obsolete.

`floor` is set by `raftq cluster restored`: every group must jump to it (`raftq.base.jumps`).

`level` is the feature level that the directory requires, if above 1. `version` is then a sentence:
versions without feature levels refuse any `version` but 1, and quote it in their error.

The *roster* has the members, their peer addresses and the replicas of group 0, at one metadata version. It is encoded
for nodes that join, or whose list is outdated.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

import cbor2

from raftq.base import last_release, levels
from raftq.base.env import Disk, Environment
from raftq.base.ids import NOBODY, ClusterId, GroupId, NodeIncarnation, ReplicaId
from raftq.base.limits import FEATURE_LEVEL, FORMAT_VERSION, LOWEST_LIVE_LEVEL
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.errors import ClusterMismatch, Corrupted, UnsupportedVersion
from raftq.log.storage import small_file

State = Literal["empty", "prepared", "active"]
PATH = "node"
UNKNOWN = NodeIncarnation(0)


@dataclass(frozen=True, slots=True)
class Member:
    """A node of the cluster. `incarnation` is 0 while it is not known."""

    name: str
    host: str
    port: int
    incarnation: NodeIncarnation = UNKNOWN


class Relocation(NamedTuple):
    """The cluster ids of the last `raftq cluster relocate`."""

    origin: ClusterId
    """The id that the cluster was founded with."""
    source: ClusterId
    """The id that the new one was derived from."""
    cluster: ClusterId

    def encode(self) -> list[bytes]:
        return [each.to_bytes(16, "little") for each in self]


def decode_relocation(ids: list[bytes] | None) -> Relocation | None:
    return Relocation(*(ClusterId(int.from_bytes(each, "little")) for each in ids)) if ids else None


@dataclass(frozen=True, slots=True)
class Identity:
    """A node's name, cluster and member list. `boot` identifies the current boot of its machine.

    `members` is sorted by name. As long as they are the initial members, replica i + 1 of group 0 is
    on members[i], and `founders`, `replicas` and `replica` are empty.
    """

    name: str
    incarnation: NodeIncarnation
    boot: int
    cluster: ClusterId
    state: State
    members: tuple[Member, ...]
    founders: tuple[tuple[str, NodeIncarnation], ...] = ()
    replicas: tuple[tuple[ReplicaId, str], ...] = ()
    replica: ReplicaId = NOBODY
    former: tuple[ClusterId, ...] = ()
    """The cluster's ids before each recovery from quorum loss, oldest first."""
    level: int = 1
    """The feature level that this node and its peers must support."""
    roster_version: int = 0
    """The metadata version that `members` is from; 0 before any change at feature level 2."""
    removed: tuple[NodeIncarnation, ...] = ()
    """The data directories that were removed from the cluster."""
    relocation: Relocation | None = None
    floor: int = 0
    """The floor of the last restore of this directory that an operator has declared; 0 for none."""

    @property
    def first_cluster(self) -> ClusterId:
        """The cluster's original id, which group 0's state machine uses permanently."""
        if self.relocation is not None:
            return self.relocation.origin
        return self.former[0] if self.former else self.cluster

    @property
    def earlier_clusters(self) -> tuple[ClusterId, ...]:
        """The ids that this data had before recoveries and relocations."""
        return (*self.former, *(self.relocation[:2] if self.relocation else ()))

    def member(self, name: str) -> Member | None:
        return next((member for member in self.members if member.name == name), None)

    def first_members(self) -> tuple[tuple[str, NodeIncarnation], ...]:
        """The initial members, from which group 0's state machine starts on every node."""
        return self.founders or tuple((member.name, member.incarnation) for member in self.members)

    def metadata_replicas(self) -> dict[ReplicaId, str]:
        """The node of each possible member of group 0."""
        if self.replicas:
            return dict(self.replicas)
        return {ReplicaId(i + 1): member.name for i, member in enumerate(self.members)}

    def metadata_replica(self) -> ReplicaId:
        """This node's replica of group 0."""
        if self.replica:
            return self.replica
        return next(r for r, name in self.metadata_replicas().items() if name == self.name)

    def with_members(self, members: tuple[Member, ...], replicas: tuple[tuple[ReplicaId, str], ...]) -> "Identity":
        """This identity with a new member list."""
        return replace(
            self, members=members, founders=self.first_members(), replicas=replicas, replica=self.metadata_replica()
        )

    def recovered(self, *, cluster: ClusterId, replica: ReplicaId) -> "Identity":
        """This identity after recovery from quorum loss, as the only replica of group 0."""
        return replace(
            self,
            cluster=cluster,
            roster_version=0,
            former=(*self.former, self.cluster),
            founders=self.first_members(),
            replicas=((replica, self.name),),
            replica=replica,
        )


def stored(disk: Disk, *, boot: int) -> Identity | None:
    """The stored identity, or None. Does not check the name. Raises: Corrupted, OSError."""
    payload = small_file.load(disk, PATH, corrects=True)
    return None if payload is None else decode(payload, boot=boot)


def load(environment: Environment, *, name: str, members: tuple[Member, ...]) -> Identity:
    """The directory's identity; a new one is created for an empty directory.

    Raises: ClusterMismatch when the directory belongs to a node of another name, or when it lost
    its identity while groups are still there; Corrupted.
    """
    disk, boot = environment.disk, environment.boot
    payload = small_file.load(disk, PATH)
    if payload is not None:
        known = decode(payload, name=name, boot=boot)
        # Until the node is prepared, the configured list replaces the stored one.
        return known if known.state != "empty" else replace(known, members=_sorted(members))
    if any(entry.startswith("group-") for entry in disk.names("")):
        raise ClusterMismatch(
            "the data directory holds groups but no identity (file 'node'); "
            "restore that file, or keep this directory and start a new node with an empty one"
        )
    fresh = Identity(
        name=name,
        incarnation=NodeIncarnation(environment.entropy.bits(64)),
        boot=boot,
        cluster=ClusterId(0),
        state="empty",
        members=_sorted(members),
    )
    save(disk, fresh)
    return fresh


def _sorted(members: tuple[Member, ...]) -> tuple[Member, ...]:
    return tuple(sorted(members, key=lambda member: member.name))


def save(disk: Disk, identity: Identity) -> None:
    """Make the identity durable; returns after the sync."""
    members = [[m.name, m.host, m.port, m.incarnation] for m in identity.members]
    payload: dict[str, Any] = {
        "version": _version(identity.level),
        "name": identity.name,
        "incarnation": identity.incarnation,
        "cluster": identity.cluster.to_bytes(16, "little"),
        "state": identity.state,
        "members": members,
    }
    if identity.replica:
        payload["founders"] = [list(row) for row in identity.founders]
        payload["replicas"] = [list(row) for row in identity.replicas]
        payload["replica"] = identity.replica
    if levels.NAMED_LEVELS.at(identity.level):
        payload["level"] = identity.level
    if identity.roster_version or identity.removed:
        payload["roster_version"] = identity.roster_version
        payload["removed"] = list(identity.removed)
    if identity.former:
        payload["former"] = [cluster.to_bytes(16, "little") for cluster in identity.former]
    if identity.relocation:
        payload["relocation"] = identity.relocation.encode()
    if identity.floor:
        payload["floor"] = identity.floor
    small_file.save(disk, PATH, cbor2.dumps(payload))


def _version(level: int) -> int | str:
    if not levels.NAMED_LEVELS.at(level):
        return FORMAT_VERSION
    return f"{level}: the data is intact but needs feature level {level}; upgrade raftq"


def check_supported(level: int, supported: int) -> None:
    """Raise UnsupportedVersion if a data directory at feature `level` is too new for this node."""
    if level > supported:
        remedy = "upgrade raftq" if level > FEATURE_LEVEL else "raise or remove --max-feature-level"
        raise UnsupportedVersion(
            f"the data directory needs feature level {level} and this node supports up to level {supported}; {remedy}"
        )


def too_old_for_rolling(finding: str) -> UnsupportedVersion:
    """Return the error for a node that would have to run below the lowest live level."""
    return UnsupportedVersion(
        f"a rolling upgrade starts at feature level {LOWEST_LIVE_LEVEL}, but {finding}; first run raftq "
        f"{last_release.VERSION} on every node, without --max-feature-level, and raise the level with "
        f"`{raftq_command('cluster raise-level', str(LOWEST_LIVE_LEVEL))}`, or stop all nodes and then upgrade them"
    )


def check_pin(max_feature_level: int) -> None:
    """Raise UnsupportedVersion if a node cannot be held at this level."""
    if max_feature_level < LOWEST_LIVE_LEVEL:
        raise UnsupportedVersion(
            f"this release cannot run at feature level {max_feature_level}; remove --max-feature-level, or set it to "
            f"{LOWEST_LIVE_LEVEL} to keep the way back to raftq {last_release.VERSION}"
        )


def decode(payload: bytes, *, name: str | None = None, boot: int = 0) -> Identity:
    """Decode the identity file, which must belong to the node `name` if that is given.

    Raises: Corrupted, ClusterMismatch, UnsupportedVersion.
    """
    fields: dict[str, Any] = cbor2.loads(payload)
    level = fields.get("level", 1)
    check_supported(level, FEATURE_LEVEL)
    if fields.get("version") != _version(level):
        raise Corrupted(f"the identity file has version {fields.get('version')}")
    if name is not None and fields["name"] != name:
        raise ClusterMismatch(
            f"the data directory belongs to node {fields['name']!r}, not {name!r}; "
            "give each node its own --data. A directory keeps its name: to use this one, set "
            f"--name to {fields['name']!r}, and write {fields['name'] + '=HOST'!r} in --seeds"
        )
    return Identity(
        name=fields["name"],
        incarnation=NodeIncarnation(fields["incarnation"]),
        boot=boot,
        cluster=ClusterId(int.from_bytes(fields["cluster"], "little")),
        state=fields["state"],
        level=level,
        roster_version=fields.get("roster_version", 0),
        removed=tuple(fields.get("removed", ())),
        relocation=decode_relocation(fields.get("relocation")),
        floor=fields.get("floor", 0),
        members=tuple(Member(*row) for row in fields["members"]),
        founders=tuple((name, incarnation) for name, incarnation in fields.get("founders", ())),
        replicas=tuple((replica, node) for replica, node in fields.get("replicas", ())),
        replica=ReplicaId(fields.get("replica", NOBODY)),
        former=tuple(ClusterId(int.from_bytes(each, "little")) for each in fields.get("former", ())),
    )


def advanced(
    identity: Identity, *, state: State, cluster: ClusterId | None = None, members: tuple[Member, ...] | None = None
) -> Identity:
    """This identity in a later bootstrap state."""
    return replace(
        identity,
        state=state,
        cluster=identity.cluster if cluster is None else cluster,
        members=identity.members if members is None else members,
    )


def group_directory(group: GroupId) -> str:
    return f"group-{group}"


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
