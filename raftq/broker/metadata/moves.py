"""Applies the metadata commands that move a group's replicas to other nodes: add first, remove afterwards.

    MoveGroup          the group gets a `target`; new nodes get a replica and are `joining`
    ReplicasPromoted   every replica of the target votes, so the others are `leaving`
    ReplicasLeft       they are out of the Raft configuration, and their nodes delete them

A replica only ever goes forward through these states, so a leader with stale metadata can repeat a
step but never undo one. Until the promotion, another `MoveGroup` redirects or cancels the move.
"""

from msgspec.structs import replace

from raftq.broker.metadata import groups
from raftq.broker.metadata.commands import MoveGroup, ReplicasPromoted
from raftq.broker.metadata.replies import GroupReply
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy, InvalidArgument


def move(tables: Tables, command: MoveGroup) -> GroupReply:
    """Start, redirect or cancel the move of a group's replicas. Raises: InvalidArgument, Busy."""
    group = groups.queue_group(tables, command.group)
    target = tuple(sorted(set(command.nodes)))
    if target == group.planned_nodes:
        return groups.reply(tables, group)
    added = tuple(name for name in target if group.replica_on(name) is None)
    for name in added:
        if name not in tables.nodes or not tables.nodes[name].is_staying:
            raise InvalidArgument(f"node {name!r} is not a member, or is being drained")
        if name in group.nodes.values():
            raise Busy(f"an earlier replica of group {group.group} is still leaving node {name!r}")
    if group.state == "creating":
        # No replica has voted yet, so the group can start over with other members.
        group = replace(group, replicas=groups.new_replicas(tables, target))
    else:
        replicas = group.replicas + groups.new_replicas(tables, added)
        group = replace(group, replicas=replicas, target=target, joining=group.joining + added)
    tables.put_group(group)
    return groups.reply(tables, group)


def promoted(tables: Tables, command: ReplicasPromoted) -> GroupReply:
    """Mark the old replicas as `leaving`, once all of the target's are voters. Raises: InvalidArgument."""
    group = groups.queue_group(tables, command.group)
    staying = tuple(each for each in group.replicas if each.node in group.target)
    if staying and all(each.replica in command.voters for each in staying):
        leaving = group.leaving + tuple(each for each in group.replicas if each not in staying)
        group = replace(group, replicas=staying, leaving=leaving, target=(), joining=())
        tables.put_group(group)
    return groups.reply(tables, group)
