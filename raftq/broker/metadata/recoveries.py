"""Applies the metadata commands for a group that lost its quorum: forced recovery, and abandonment.

An operator recovers one replica offline, and its log then has it as the only voter, under a new id.
`GroupRecovered` updates the tables to match. All other replicas are marked lost and their data is
disregarded. Their successors join as usual, once their nodes are running or have been replaced.

A recovery never overrides a group that has continued without it. The evidence is a created replica
that the recovered log does not know as a member. Group 0 needs no such check, because this command
is in its own log.

A group without any survivor is abandoned: it keeps its number and partitions, and starts its next
generation (a new, empty log with higher terms and offsets) with new replicas. One of them writes the
first entries, and the others join as a moved replica does.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from raftq.base import levels
from raftq.base.ids import METADATA_GROUP, GroupId, QueueId, ReplicaId
from raftq.broker.metadata import epochs, groups, lost_moves
from raftq.broker.metadata.commands import MAX_ID, AbandonGroup, GroupRecovered
from raftq.broker.metadata.records import Group, Replica
from raftq.broker.metadata.replies import GroupReply
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy, ClusterMismatch, InvalidArgument

SKIPPED_QUEUE_IDS: Final = 10_000
"""After a recovery of group 0, other groups may still hold queues that its lost entries created."""
SKIPPED_USER_IDS: Final = 10_000
"""They may also hold the producers and sessions of lost users. A new user with such an id would own them."""


def unpromoted(group: Group) -> tuple[ReplicaId, ...]:
    """Return the replacement replicas that are not yet reported as voters.

    They do not prove that the group continued without the recovery.
    """
    replacing = {replica.node for replica in group.leaving}
    return tuple(r for r in group.created if group.nodes[r] in replacing and r != group.since)


def newer_replicas(group: Group, former: Sequence[ReplicaId]) -> tuple[ReplicaId, ...]:
    """Replicas that prove that the group did not need the recovery."""
    if group.group == METADATA_GROUP:
        return ()
    established = (each for each in group.created if group.nodes[each] not in group.joining)
    return tuple(replica for replica in established if replica not in former)


def recovered(tables: Tables, command: GroupRecovered) -> GroupReply:
    """Make the recovered replica the group's only one. Raises: InvalidArgument, ClusterMismatch."""
    group = groups.existing(tables, command.group)
    node = tables.nodes.get(command.node)
    if node is None or node.incarnation != command.incarnation:
        raise ClusterMismatch(
            f"group {group.group} was recovered in another data directory than that of node {command.node!r}"
        )
    own = group.replica_on(command.node) or group.departing_from(command.node)
    if own is None and (not levels.WIDE_RECOVERIES.at(tables.level) or group.group == METADATA_GROUP):
        raise InvalidArgument(f"group {group.group} has no replica on node {command.node!r}")
    if own is not None and own.replica == command.replica:
        return groups.reply(tables, group)
    if others := newer_replicas(group, command.former):
        raise InvalidArgument(
            f"group {group.group} has continued with replicas {list(others)}: it was not lost, or "
            "another replica of it was recovered; this recovery is void"
        )
    if command.replica <= max(group.nodes):
        raise InvalidArgument(f"replica {max(group.nodes)} of group {group.group} is newer")
    if any(command.replica in other.nodes for other in tables.groups.values()):
        raise InvalidArgument(f"replica {command.replica} belongs to another group")
    if own is None and command.replica < tables.next_replica:
        # Replaying the metadata, the node would take the replica for one that has moved away.
        raise InvalidArgument(f"replica {command.replica} is not a new id")
    if levels.WIDE_RECOVERIES.at(tables.level) and group.group == METADATA_GROUP:
        # First, so that the successors' ids stay below those of the other recovered replicas.
        _lose_other_nodes(tables, command.node)
        tables.next_queue = QueueId(min(tables.next_queue + SKIPPED_QUEUE_IDS, MAX_ID + 1))
    if levels.LOST_USER_IDS.at(tables.level) and group.group == METADATA_GROUP:
        tables.security_changed(replace(tables.security, next_user=tables.security.next_user + SKIPPED_USER_IDS))
    highest = max(command.replica, command.highest)
    tables.next_replica = max(tables.next_replica, ReplicaId(highest + 1))
    group = _alone(group, own, command)
    if not levels.WIDE_RECOVERIES.at(tables.level):
        return groups.reply(tables, groups.put(tables, group))
    group = groups.put(tables, replace(group, since=command.replica))
    epochs.forget(tables)
    lost_moves.recovered(tables, group.group)
    _configure_again(tables, group.group)
    return groups.reply(tables, group)


def _alone(group: Group, own: Replica | None, command: GroupRecovered) -> Group:
    """The group with the recovered replica, and with all others lost."""
    chosen = Replica(command.replica, command.node, command.incarnation, "created")
    replicas = tuple(chosen if replica is own else replace(replica, state="lost") for replica in group.replicas)
    if own not in group.replicas:
        replicas += (chosen,)
    gone = [each for each in group.leaving if each is not own] + ([own] if own else [])
    leaving = tuple(replace(each, state="lost") for each in gone)
    return replace(group, state="active", replicas=replicas, leaving=leaving, target=(), joining=())


def _lose_other_nodes(tables: Tables, name: str) -> None:
    """Mark the replicas on all other nodes as lost. The cluster has a new id, so they cannot take part."""
    for number in sorted(tables.groups):
        group = tables.groups[number]
        if number != METADATA_GROUP:
            replicas = (r if r.node == name else replace(r, state="lost") for r in group.replicas)
            groups.put(tables, replace(group, replicas=tuple(replicas)))


def _configure_again(tables: Tables, group: GroupId) -> None:
    """Have the group configure its partitions again, because its log may lack what it had reported."""
    for number in sorted(tables.queues):
        queue = tables.queues[number]
        if group in queue.groups:
            rows = zip(queue.groups, queue.reported, strict=True)
            reported = tuple(0 if host == group else version for host, version in rows)
            state = "updating" if queue.state == "active" else queue.state
            tables.put_queue(replace(queue, reported=reported, state=state))


def abandon(tables: Tables, command: AbandonGroup) -> GroupReply:
    """Restart a group empty, with new replicas, in its next generation. Raises: InvalidArgument, Busy."""
    group = groups.queue_group(tables, command.group)
    if group.generation >= command.generation:
        return groups.reply(tables, group)
    if group.inherited >= command.generation:
        raise Busy(f"a partition has just moved to group {group.group}")
    if max(group.nodes) != command.highest:
        raise Busy(f"the replicas of group {group.group} have just changed")
    nodes = tuple(dict.fromkeys(command.nodes))
    for name in nodes:
        if name not in tables.nodes or not tables.nodes[name].is_staying:
            raise InvalidArgument(f"node {name!r} is not a member, or is being drained")
    replicas = groups.new_replicas(tables, nodes)
    group = replace(
        group,
        state="active",
        replicas=replicas,
        leaving=(),
        target=tuple(sorted(nodes)) if nodes[1:] else (),
        joining=nodes[1:],
        since=replicas[0].replica,
        generation=command.generation,
        floor=command.floor,
    )
    tables.put_group(group)
    epochs.forget(tables)
    lost_moves.abandoned(tables, group.group)
    _configure_again(tables, group.group)
    return groups.reply(tables, group)
