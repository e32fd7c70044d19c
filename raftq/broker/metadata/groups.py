"""Applies the metadata commands that create Raft groups, replace their lost replicas and move their replicas.

A group is created in three steps, so that an empty directory never votes: replica ids are allocated,
each node reports its synced directory, and the last report activates the group. A report counts only
if it comes from the data directory (incarnation) that the replica was allocated to.

A node that finds its own report but no directory sends `ReplicaLost`, and must not run the replica.
A lost replica and its id never return. In an active group it gets a successor on the same node, with
a new id and an empty directory, which inherits none of its acknowledgements or votes. The successor
joins as a learner and may be lost too. The lost replica is listed as leaving until the group's leader
has swapped the two. A group that loses replicas before it is active starts without them if a majority
was created: its member list cannot change earlier, because the directories were created with it.

The metadata group, group 0, tells nodes which replicas to create, so it cannot instruct a node that has lost its
replica of group 0. New replicas of group 0 therefore count as created from the start: the node creates the
directory when it joins, or reports its replica and passes the directory on to the successor.

Dedicated groups are created with their queue, one per partition, and are never removed. After the
queue is deleted, the next dedicated queue reuses them.

A move to other nodes adds replicas first, and removes others afterwards:

    MoveGroup          the group gets a `target`; new nodes get a replica and are `joining`
    ReplicasPromoted   every replica of the target votes, so the others are `leaving`
    ReplicasLeft       they are out of the Raft configuration, and their nodes delete them

A replica only ever goes forward through these states, so a leader with stale metadata can repeat a
step but never undo one. Until the promotion, another `MoveGroup` redirects or cancels the move.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from raftq.base.ids import METADATA_GROUP, GroupId, NodeIncarnation, ReplicaId
from raftq.base.placement import Candidate, choose_nodes
from raftq.broker.metadata.commands import (
    MAX_GROUPS,
    AvoidList,
    CreateGroup,
    EnsureGroups,
    MoveGroup,
    ReplicaCreated,
    ReplicaLost,
    ReplicasLeft,
    ReplicasPromoted,
)
from raftq.broker.metadata.replies import GroupReply, GroupsReply
from raftq.broker.metadata.table_rows import Group, Replica
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy, ClusterMismatch, InvalidArgument


def create(tables: Tables, command: CreateGroup) -> GroupReply:
    """Create a group on the given nodes. Raises: InvalidArgument, Busy."""
    known = tables.groups.get(command.group) if command.group is not None else None
    if known is not None:
        if tuple(replica.node for replica in known.replicas) != command.nodes:
            raise InvalidArgument(f"group {known.group} exists, on other nodes")
        return reply(tables, known)
    if command.group is not None and command.group != tables.next_group:
        raise InvalidArgument(f"the next group is {tables.next_group}, not {command.group}")
    if len(dict.fromkeys(command.nodes)) != len(command.nodes):
        raise InvalidArgument("a group has at most one replica on a node")
    for name in command.nodes:
        if name not in tables.nodes:
            raise InvalidArgument(f"no node {name!r} is known")
        if tables.nodes[name].departure:
            raise InvalidArgument(f"node {name!r} is being drained")
    _check_group_limit(tables, 1)
    return reply(tables, _allocate(tables, command.nodes))


def ensure(tables: Tables, command: EnsureGroups) -> GroupsReply:
    """Create groups until the hash ring has `command.count` of them. Raises: Busy."""
    present = [group for group in tables.groups.values() if not group.is_dedicated]
    missing = command.count - (len(present) - 1)
    _check_group_limit(tables, missing)
    _spread(tables, missing, command.replicas)
    groups = tuple(sorted(group for group in tables.groups if group != METADATA_GROUP))
    return GroupsReply(groups, tables.version)


def dedicated(tables: Tables, count: int, avoid: AvoidList) -> tuple[GroupId, ...]:
    """Return `count` empty groups outside the hash ring, reusing free ones before creating any.

    Raises: Busy, before any change.
    """
    free = [
        number
        for number in sorted(tables.groups)
        if tables.groups[number].is_dedicated and not tables.load.get(number)
        if number not in avoid.groups
    ][:count]
    _check_group_limit(tables, count - len(free))
    factor = tables.settings.replication_factor
    return (*free, *_spread(tables, count - len(free), factor, is_dedicated=True, down=avoid.nodes))


def _spread(
    tables: Tables, count: int, replicas: int, *, is_dedicated: bool = False, down: Sequence[str] = ()
) -> list[GroupId]:
    """Create groups on the members that host the fewest replicas."""
    members = [node for node in tables.nodes.values() if node.is_staying]
    if len(up := [node for node in members if node.name not in down]) >= replicas:
        members = up
    hosted = dict.fromkeys(tables.nodes, 0)
    for group in tables.groups.values():
        for replica in group.replicas:
            hosted[replica.node] += 1
    numbers = []
    for _ in range(count):
        candidates = [Candidate(node.name, node.labels.get("rack", ""), hosted[node.name]) for node in members]
        chosen = choose_nodes(tables.next_group, candidates, min(replicas, len(candidates)))
        numbers.append(_allocate(tables, chosen, is_dedicated=is_dedicated).group)
        for name in chosen:
            hosted[name] += 1
    return numbers


def created(tables: Tables, command: ReplicaCreated) -> GroupReply:
    """Record that a node has created a replica's directory. Raises: InvalidArgument, ClusterMismatch."""
    group, replica = _reported(tables, command)
    if replica.state == "lost":
        raise InvalidArgument(f"replica {replica.replica} of group {group.group} was lost and cannot come back")
    if replica.state == "pending":
        group = put(tables, _with(group, replace(replica, state="created")))
    return reply(tables, group)


def lost(tables: Tables, command: ReplicaLost) -> GroupReply:
    """Record that a node has lost a replica's directory. Raises: InvalidArgument, ClusterMismatch."""
    group, replica = _reported(tables, command)
    if replica.state == "pending":
        raise InvalidArgument(f"replica {replica.replica} of group {group.group} has not been created yet; create it")
    if replica.state == "created":
        group = put(tables, _with(group, replace(replica, state="lost")))
    return reply(tables, group)


def left(tables: Tables, command: ReplicasLeft) -> GroupReply:
    """Forget `leaving` replicas that are now out of the Raft configuration. Raises: InvalidArgument."""
    group = existing(tables, command.group)
    if present := [r.replica for r in group.replicas if r.replica in command.replicas]:
        raise InvalidArgument(f"replicas {present} of group {group.group} are not leaving")
    leaving = tuple(r for r in group.leaving if r.replica not in command.replicas)
    if leaving != group.leaving:
        group = replace(group, leaving=leaving)
        tables.put_group(group)
    return reply(tables, group)


def lose_replicas_of(tables: Tables, name: str, incarnation: NodeIncarnation) -> None:
    """Mark all replicas of a node's lost data directory as lost."""
    for number in sorted(tables.groups):
        group = tables.groups[number]
        replica = group.replica_on(name)
        if replica is not None and replica.incarnation == incarnation and replica.state != "lost":
            put(tables, _with(group, replace(replica, state="lost")))


def _check_group_limit(tables: Tables, more: int) -> None:
    if len(tables.groups) - 1 + more > MAX_GROUPS:
        raise Busy(f"a cluster has at most {MAX_GROUPS} groups", reason="cluster_limit")


def new_replicas(tables: Tables, nodes: Sequence[str]) -> tuple[Replica, ...]:
    """Allocate a pending replica on each node."""
    replicas = tuple(
        Replica(ReplicaId(tables.next_replica + position), name, tables.nodes[name].incarnation, "pending")
        for position, name in enumerate(nodes)
    )
    tables.next_replica = ReplicaId(tables.next_replica + len(replicas))
    return replicas


def _allocate(tables: Tables, nodes: Sequence[str], *, is_dedicated: bool = False) -> Group:
    replicas = new_replicas(tables, nodes)
    group = Group(tables.next_group, "creating", replicas, is_dedicated=is_dedicated)
    tables.next_group = GroupId(tables.next_group + 1)
    tables.put_group(group)
    return group


def put(tables: Tables, group: Group) -> Group:
    """Store the group. Activate it if it is ready and, once active, replace its lost replicas."""
    states = [replica.state for replica in group.replicas]
    is_ready = "pending" not in states and 2 * states.count("created") > len(states)
    if is_ready and group.state == "creating":
        group = replace(group, state="active")
    if group.state == "active":
        group = _with_successors(tables, group)
    tables.put_group(group)
    return group


def _with_successors(tables: Tables, group: Group) -> Group:
    """Give each lost replica a successor, and move it to `leaving`."""
    replicas = []
    for replica in group.replicas:
        if replica.state == "lost":
            (successor,) = new_replicas(tables, [replica.node])
            is_created = group.group == METADATA_GROUP
            replicas.append(replace(successor, state="created") if is_created else successor)
        else:
            replicas.append(replica)
    gone = tuple(replica for replica in group.replicas if replica.state == "lost")
    return replace(group, replicas=tuple(replicas), leaving=group.leaving + gone)


def _reported(tables: Tables, command: ReplicaCreated | ReplicaLost) -> tuple[Group, Replica]:
    group = tables.groups.get(command.group)
    replica = None
    if group is not None:
        known = (*group.replicas, *group.leaving)
        replica = next((r for r in known if r.replica == command.replica), None)
    if group is None or replica is None:
        raise InvalidArgument(f"group {command.group} has no replica {command.replica}")
    if replica.incarnation != command.incarnation:
        raise ClusterMismatch(
            f"replica {replica.replica} of group {group.group} belongs to another data directory "
            f"of node {replica.node!r}"
        )
    return group, replica


def _with(group: Group, changed: Replica) -> Group:
    replicas = tuple(changed if r.replica == changed.replica else r for r in group.replicas)
    leaving = tuple(changed if r.replica == changed.replica else r for r in group.leaving)
    return replace(group, replicas=replicas, leaving=leaving)


def existing(tables: Tables, number: GroupId) -> Group:
    if number not in tables.groups:
        raise InvalidArgument(f"there is no group {number}")
    return tables.groups[number]


def queue_group(tables: Tables, number: GroupId) -> Group:
    if number == METADATA_GROUP or number not in tables.groups:
        raise InvalidArgument(f"there is no queue group {number}")
    return tables.groups[number]


def reply(tables: Tables, group: Group) -> GroupReply:
    return GroupReply(group.group, group.state, tables.version)


def move(tables: Tables, command: MoveGroup) -> GroupReply:
    """Start, redirect or cancel the move of a group's replicas. Raises: InvalidArgument, Busy."""
    group = queue_group(tables, command.group)
    target = tuple(sorted(set(command.nodes)))
    if target == group.planned_nodes:
        return reply(tables, group)
    added = tuple(name for name in target if group.replica_on(name) is None)
    for name in added:
        if name not in tables.nodes or not tables.nodes[name].is_staying:
            raise InvalidArgument(f"node {name!r} is not a member, or is being drained")
        if name in group.nodes.values():
            raise Busy(f"an earlier replica of group {group.group} is still leaving node {name!r}")
    if group.state == "creating":
        # No replica has voted yet, so the group can start over with other members.
        group = replace(group, replicas=new_replicas(tables, target))
    else:
        replicas = group.replicas + new_replicas(tables, added)
        group = replace(group, replicas=replicas, target=target, joining=group.joining + added)
    tables.put_group(group)
    return reply(tables, group)


def promoted(tables: Tables, command: ReplicasPromoted) -> GroupReply:
    """Mark the old replicas as `leaving`, once all of the target's are voters. Raises: InvalidArgument."""
    group = queue_group(tables, command.group)
    staying = tuple(each for each in group.replicas if each.node in group.target)
    if staying and all(each.replica in command.voters for each in staying):
        leaving = group.leaving + tuple(each for each in group.replicas if each not in staying)
        group = replace(group, replicas=staying, leaving=leaving, target=(), joining=())
        tables.put_group(group)
    return reply(tables, group)
