"""Resolves the partition moves and standby queues of a group that lost its quorum. `recoveries.py` calls it.

An abandoned group restarts empty, so its moves can be decided here. The log of a group that was recovered by
force may end at any step of a move. Its moves are closed as they stand, and the metadata leader then compares
every group's partitions with the table (`broker/server/controller/placement_repair.py`).
"""

from msgspec.structs import replace

from raftq.base.ids import KEPT_RUN, METADATA_GROUP, GroupId, QueueId
from raftq.broker.metadata import partition_moves
from raftq.broker.metadata.commands import EndMove, EndRepair, RepairPartition
from raftq.broker.metadata.records import OUTSIDE, PartitionMove, RepairMarker
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy, InvalidArgument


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


def abandoned(tables: Tables, group: GroupId) -> None:
    """Cancel the moves of an abandoned group, and return partitions to their source where that is possible."""
    _end_runs(tables, group, is_lost=True)
    reason = f"group {group} was abandoned"
    for found in _unfinished(tables, group):
        partition_moves.end(tables, EndMove(found.move, switch=False, reason=reason))
        row = tables.partition_moves[found.move]
        if returns_to_source(row, group):
            row = replace(row, phase="cancelled", note=reason)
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


def recovered(tables: Tables, group: GroupId) -> None:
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


def repair(tables: Tables, command: RepairPartition) -> None:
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


def end_repair(tables: Tables, command: EndRepair) -> None:
    if 0 in tables.repairs and tables.repairs[0].number == command.repair:
        del tables.repairs[0]
        tables.version += 1
