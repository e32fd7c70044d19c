"""Applies the metadata commands for history that goes back: a group's forced recovery or abandonment, and a restore.

An operator recovers one replica offline, and its log then has it as the only voter, under a new id.
`GroupRecovered` updates the tables to match. All other replicas are marked lost and their data is
disregarded. Their successors join as usual, once their nodes are running or have been replaced.

A recovery never overrides a group that has continued without it. The evidence is a created replica
that the recovered log does not know as a member. Group 0 needs no such check, because this command
is in its own log.

A group without any survivor is abandoned: it keeps its number and partitions, and starts its next
generation (a new, empty log with higher terms and offsets) with new replicas. One of them writes the
first entries, and the others join as a moved replica does.

The partition moves and standby queues of such a group are resolved too.
An abandoned group restarts empty, so its moves can be decided here. The log of a group that was recovered by
force may end at any step of a move. Its moves are closed as they stand, and the metadata leader then compares
every group's partitions with the table (`broker/server/controller/placement_repair.py`).

After `RaiseFloor`, new partitions begin with a jump (`raftq.base.jumps`). By the marks that `mark_history` sets, a copy
learns whether the cluster has since gone back in time.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from raftq.base import levels
from raftq.base.ids import KEPT_RUN, METADATA_GROUP, GroupId, QueueId, ReplicaId
from raftq.base.jumps import FIRST_FLOOR, OFFSETS_PER_MICROSECOND
from raftq.base.limits import SECOND
from raftq.broker.metadata import commands, groups, partition_moves
from raftq.broker.metadata.commands import (
    MAX_ID,
    AbandonGroup,
    EndMove,
    EndRepair,
    GroupRecovered,
    RaiseFloor,
    RepairPartition,
)
from raftq.broker.metadata.replies import GroupReply
from raftq.broker.metadata.table_rows import (
    OUTSIDE,
    WHOLE_CLUSTER,
    Epoch,
    Floor,
    Group,
    PartitionMove,
    RepairMarker,
    Replica,
)
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy, ClusterMismatch, InvalidArgument

EPOCHS_MAX: Final = 128
"""A dropped epoch proves nothing any more. Only marks begin epochs, so a stopped mirror does not outlive its own."""

SKIPPED_QUEUE_IDS: Final = 10_000
"""After a recovery of group 0, other groups may still hold queues that its lost entries created."""
SKIPPED_USER_IDS: Final = 10_000
"""They may also hold the producers and sessions of lost users. A new user with such an id would own them."""

_OFFSETS_PER_QUEUE_ID: Final = OFFSETS_PER_MICROSECOND * SECOND
"""Queue ids rise by one a second, so that the highest floor leaves over half of them."""


def _unfinished(tables: Tables, group: GroupId) -> list[PartitionMove]:
    """Return the unfinished moves in which the group takes part; for group 0, all of them."""
    rows = (row for _, row in sorted(tables.partition_moves.items()) if not row.is_finished)
    return [r for r in rows if not group or any(group in part[2:] for part in r.parts)]


def returns_to_source(row: PartitionMove, group: GroupId) -> bool:
    """Whether abandoning the group undoes a move to it. The source keeps its copy until the target serves."""
    _, _, source, target = row.parts[0]
    is_waiting = source in row.pending and target in row.pending
    return row.phase == "switched" and target == group and is_waiting


def _end_runs(tables: Tables, group: GroupId, *, is_lost: bool) -> None:
    """Fence the mirrors that write to the group's standby queues, so that they start again.

    The group may have lost state that they sent.
    """
    for queue, row in sorted(tables.standbys.items()):
        if not row.move and (group == METADATA_GROUP or group in tables.queues[queue].groups):
            run = KEPT_RUN if row.run == KEPT_RUN else 0
            tables.put_standby(replace(row, run=run, generation=0 if is_lost else row.generation))


def resolve_abandoned_moves(tables: Tables, group: GroupId) -> None:
    """Cancel the moves of an abandoned group, and return partitions to their source where that is possible."""
    _end_runs(tables, group, is_lost=True)
    reason = f"group {group} was abandoned"
    for found in _unfinished(tables, group):
        partition_moves.end(tables, EndMove(found.move, switch=False, reason=reason))
        row = tables.partition_moves[found.move]
        if returns_to_source(row, group):
            # The target may have served before it could report that, and its offsets must not be used again.
            row = replace(row, phase="cancelled", note=reason, floor=tables.groups[group].floor)
            for queue, number, source, _ in row.parts:
                if queue in tables.queues:
                    partition_moves.place(tables, queue, number, source)
                    _record_as_cancelled(tables, queue, row.move)
        pending = tuple(each for each in row.pending if each != group)
        tables.put_partition_move(replace(row, pending=pending))


def _record_as_cancelled(tables: Tables, queue: QueueId, move: int) -> None:
    past = tables.queue_history[queue]
    moves = (each._replace(is_switched=False) if each.move == move else each for each in past.moves)
    tables.queue_history[queue] = replace(past, moves=tuple(moves))


def close_recovered_moves(tables: Tables, group: GroupId) -> None:
    """Close the moves of a group that was recovered by force, and start a repair of the placement."""
    _end_runs(tables, group, is_lost=False)
    if group != METADATA_GROUP and not tables.partition_moves:
        return
    for row in _unfinished(tables, group):
        if not row.is_external:
            note = f"group {group} was recovered by force" if row.phase == "copying" else row.note
            phase = "cancelled" if row.phase == "copying" else row.phase
            tables.put_partition_move(replace(row, phase=phase, pending=(), note=note))
        elif row.phase == "switched" and row.parts[0].source == OUTSIDE:
            pending = tuple(each for each in row.pending if each != group)
            tables.put_partition_move(replace(row, pending=pending))
    is_stale = group == METADATA_GROUP or any(each.is_stale for each in tables.repairs.values())
    tables.version += 1
    tables.repairs[0] = RepairMarker(0, tables.version, is_stale)


def repair_placement(tables: Tables, command: RepairPartition) -> None:
    """Assign a partition to the group in which its data was found. Raises: InvalidArgument, Busy."""
    queue, number = tables.queues.get(command.queue), command.partition
    if queue is None or number >= len(queue.groups) or command.group not in tables.groups:
        raise InvalidArgument(f"partition {number} of queue {command.queue} cannot be placed")
    if 0 not in tables.repairs or tables.repairs[0].number != command.repair:
        raise Busy("that repair has ended")
    if queue.groups[number] != command.group:
        partition_moves.check_idle(tables, queue, number)
        partition_moves.keep_name(tables, queue.queue, (queue.groups[number], command.group))
        partition_moves.place(tables, queue.queue, number, command.group)
    partition_moves.inherit(tables, command.group, command.generation)


def end_placement_repair(tables: Tables, command: EndRepair) -> None:
    if 0 in tables.repairs and tables.repairs[0].number == command.repair:
        del tables.repairs[0]
        tables.version += 1


def mark_history(tables: Tables, command: commands.MarkHistory) -> Epoch:
    """Set a mark, whose number is the tables' version. Returns the epoch that ends with it.

    A mirror has the metadata leader set a *mark* after each cut, and stores it with the copy. An *epoch* is a series of
    marks by one process, under that process's random id. See docs/decisions/0060-copies-prove-their-source.md.

    Rules:

    1. Each mark is an entry in the log. Otherwise a disk snapshot from before the cut would have it too.
    2. A mark belongs to the process that has set it. A restored cluster reaches the same versions again, but every
       process is new, so it never extends the epoch of a lost mark.
    3. A recovery or an abandonment ends all epochs, because a group has then gone back while the metadata has not.
    """
    newest = tables.epochs[max(tables.epochs)] if tables.epochs else None
    first = newest.first if newest and newest.id == command.epoch else tables.version
    epoch = Epoch(first=first, last=tables.version, id=command.epoch)
    tables.put_epoch(epoch)
    if len(tables.epochs) > EPOCHS_MAX:
        del tables.epochs[min(tables.epochs)]
    return epoch


def forget_epochs(tables: Tables) -> None:
    """Make every earlier mark prove nothing (rule 3)."""
    for first in list(tables.epochs):
        del tables.epochs[first]
        tables.version += 1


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
    forget_epochs(tables)
    close_recovered_moves(tables, group.group)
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
    forget_epochs(tables)
    resolve_abandoned_moves(tables, group.group)
    _configure_again(tables, group.group)
    return groups.reply(tables, group)


def raise_floor(tables: Tables, command: RaiseFloor) -> None:
    """Raise the floor of a queue, unless it is gone, or of the cluster. The latter also skips queue ids.

    The lost time may have created queues and partitions of which no state is left to jump. A program that creates one
    again still holds its positions.
    """
    key = command.queue
    if command.floor <= tables.floor_of(key) or (key != WHOLE_CLUSTER and key not in tables.queues):
        return
    tables.put_floor(Floor(key, command.floor))
    if key == WHOLE_CLUSTER:
        by_clock = (command.floor - FIRST_FLOOR) // _OFFSETS_PER_QUEUE_ID
        tables.next_queue = QueueId(min(max(tables.next_queue + SKIPPED_QUEUE_IDS, by_clock), MAX_ID + 1))
