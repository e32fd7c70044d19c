"""Applies the metadata commands that start and decide partition moves, between groups or to another cluster.

    copying --switch--> switched
    copying --cancel--> cancelled

After either decision, each group involved reports that it has applied it (`MoveFollowed`). The decision is
final, unless a group is lost (`lost_moves.py`). This module trusts the proposer of a switch to have checked
that the target has a complete copy.
"""

from typing import Final

from msgspec.structs import replace

from raftq.base.ids import GroupId, Index, PartitionNumber, QueueId
from raftq.broker.metadata import backups, departures
from raftq.broker.metadata.commands import DeleteQueue, EndMove, ExportQueue, ImportQueue, MoveFollowed, MovePartition
from raftq.broker.metadata.records import OUTSIDE, MovedPart, PartitionMove, Queue, QueueHistory
from raftq.broker.metadata.replies import MoveReply
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy, InvalidArgument, QueueNotFound

MAX_UNFINISHED: Final = 1_000
FINISHED_KEPT: Final = 100
"""Finished moves stay listed, so that whoever waits for one learns its outcome."""
_RETRY_SECONDS: Final = 1


def move(tables: Tables, command: MovePartition) -> MoveReply:
    """Start to move a partition and those colocated with it. Raises: QueueNotFound, InvalidArgument, Busy."""
    queue, number = _movable(tables, command.queue), command.partition
    if number >= len(queue.groups):
        raise InvalidArgument(f"queue {queue.name!r} has {len(queue.groups)} partitions")
    source, target = queue.groups[number], tables.groups.get(command.target)
    if target is not None and target.is_dedicated:
        raise InvalidArgument(f"group {command.target} belongs to a dedicated queue; choose another")
    if target is None or not target.is_on_ring:
        raise InvalidArgument(f"group {command.target} is not a queue group; `raftq cluster status` lists them")
    if tables.groups[source].is_dedicated:
        raise InvalidArgument(f"queue {queue.name!r} has dedicated groups, which it cannot leave")
    for row in unfinished(tables, queue.queue):
        part = next((each for each in row.parts if each[:2] == (queue.queue, number)), None)
        if part is not None and row.phase != "cancelled" and part.target == command.target:
            return MoveReply(row, tables.version)
    if source == command.target:
        check_idle(tables, queue, number)
        return MoveReply(None, tables.version)
    if target.state != "active":
        raise Busy(f"group {command.target} is being created; retry", retry_after=_RETRY_SECONDS)
    together: dict[tuple[QueueId, PartitionNumber], None] = {}
    for other, at in ((queue.queue, number), *command.others):
        found = _movable(tables, other)
        if found.groups[at : at + 1] != (source,):
            raise InvalidArgument(f"partition {at} of queue {other} is not in group {source}")
        if (other, at) not in together:
            together |= {(each.queue, at): None for each in colocated(tables, found, at)}
    for other, at in together:
        check_idle(tables, _movable(tables, other), at)
    parts = [MovedPart(*each, source, command.target) for each in together]
    return _start(tables, command.at_least, parts, "")


def colocated(tables: Tables, queue: Queue, number: PartitionNumber) -> list[Queue]:
    """The queue and those that `colocate_with` ties to it in this partition, by id."""
    neighbours = [
        each for each in tables.tied_by_name(queue) if each.groups[number : number + 1] == (queue.groups[number],)
    ]
    found: dict[QueueId, Queue] = {}
    names = {queue.name}
    while linked := [
        each for each in neighbours if each.queue not in found and (each.name in names or _base(each) in names)
    ]:
        for each in linked:
            found[each.queue] = each
            names |= {each.name, _base(each)}
    return [found[key] for key in sorted(found)]


def _base(queue: Queue) -> str:
    return str(queue.config.get("colocate_with") or queue.name)


def export(tables: Tables, command: ExportQueue | ImportQueue) -> MoveReply:
    """Start a whole queue's move to or from another cluster. Raises: QueueNotFound, Busy."""
    is_export = isinstance(command, ExportQueue)
    departures.check_not_exported(tables, command.queue)
    destination = getattr(command, "destination", None) or None
    if (known := tables.departures.get(command.queue)) and known.destination == destination:
        if not known.move:  # Its import may hold the state of the cancelled export.
            raise InvalidArgument(f"this move of queue {command.queue} was cancelled")
        return MoveReply(tables.partition_moves[known.move], tables.version)
    for row in tables.partition_moves.values():
        if not is_export and is_import_of(row, command.queue) and row.phase == "switched":
            raise InvalidArgument(f"queue {command.queue} has been imported already")
    for row in () if destination else unfinished(tables, command.queue):
        is_same = (row.parts[0].target if is_export else row.parts[0].source) == OUTSIDE
        if is_same and row.phase == "copying" and row.note == command.note:
            return MoveReply(row, tables.version)
    queue = _movable(tables, command.queue)
    if queue.adding:
        raise Busy(f"queue {queue.name!r} is growing; retry", retry_after=_RETRY_SECONDS)
    check_idle(tables, queue, None)
    parts = [
        MovedPart(queue.queue, PartitionNumber(number), *((group, OUTSIDE) if is_export else (OUTSIDE, group)))
        for number, group in enumerate(queue.groups)
    ]
    started = _start(tables, command.at_least, parts, command.note).move
    if started is not None and destination is not None:
        departures.record(tables, queue, destination, started.move)
    return MoveReply(started, tables.version)


def is_import_of(row: PartitionMove, queue: QueueId) -> bool:
    return row.parts[0].queue == queue and row.parts[0].source == OUTSIDE


def _movable(tables: Tables, number: QueueId) -> Queue:
    queue = tables.queues.get(number)
    if queue is None:
        raise QueueNotFound(f"queue {number} does not exist")
    tables.check_not_standby(queue)
    if queue.state not in {"active", "updating"} or not all(queue.reported):
        text = f"queue {queue.queue} is being created or deleted; retry"
        raise Busy(text, retry_after=_RETRY_SECONDS)
    return queue


def unfinished(tables: Tables, queue: QueueId) -> list[PartitionMove]:
    """The queue's moves that some group has yet to finish, by id."""
    rows = (row for _, row in sorted(tables.partition_moves.items()) if not row.is_finished)
    return [row for row in rows if any(part.queue == queue for part in row.parts)]


def check_idle(tables: Tables, queue: Queue, number: PartitionNumber | None) -> None:
    """Raise Busy while the partition `number` is being moved; with None, while any of the queue's is."""
    for row in unfinished(tables, queue.queue):
        if number is None or any(part[:2] == (queue.queue, number) for part in row.parts):
            raise Busy(
                f"queue {queue.queue} is being moved (move {row.move}); wait for that, or cancel it",
                retry_after=_RETRY_SECONDS,
            )


def check_not_copying(tables: Tables, queue: Queue, *, only_external: bool) -> None:
    """Raise Busy while the queue is being copied, because the move would miss a change made now."""
    for row in unfinished(tables, queue.queue):
        if row.phase == "copying" and (row.is_external or not only_external):
            raise Busy(
                f"queue {queue.name!r} is being moved; retry when that has finished, or cancel it",
                retry_after=_RETRY_SECONDS,
            )


def before_delete(tables: Tables, queue: Queue, command: DeleteQueue) -> None:
    """Prepare the queue's moves for its deletion.

    A forced delete cancels them, because otherwise only another cluster could end an export or import.

    Raises: Busy if the delete is not forced and an export or import is copying.
    """
    if not command.force:
        check_not_copying(tables, queue, only_external=True)
        return
    for row in unfinished(tables, queue.queue):
        end(tables, EndMove(row.move, switch=False, reason="the queue was deleted"))


def _start(tables: Tables, at_least: int, parts: list[MovedPart], note: str) -> MoveReply:
    if parts[0].source != OUTSIDE:
        backups.check_none_running(tables, at_least)
    rows = tables.partition_moves
    if sum(not row.is_finished for row in rows.values()) >= MAX_UNFINISHED:
        raise Busy(f"at most {MAX_UNFINISHED} moves run at once", retry_after=_RETRY_SECONDS)
    row = PartitionMove(max(at_least, max(rows, default=0) + 1), tuple(parts), "copying", (), note)
    forget_finished(tables)
    for part in () if row.is_external else parts:
        keep_name(tables, part.queue, part[2:])
    tables.put_partition_move(row)
    return MoveReply(row, tables.version)


def forget_finished(tables: Tables) -> None:
    """Drop all but the latest finished moves. Call it before adding a move."""
    rows = tables.partition_moves
    finished = [number for number in sorted(rows) if rows[number].is_finished]
    for number in finished[:-FINISHED_KEPT]:
        del rows[number]


def _known(tables: Tables, number: int) -> PartitionMove:
    if (row := tables.partition_moves.get(number)) is None:
        raise InvalidArgument(f"move {number} does not exist, or ended long ago")
    return row


def end(tables: Tables, command: EndMove) -> MoveReply:
    """Switch or cancel a move, unless it is decided. The reply has the decision. Raises: InvalidArgument."""
    row = _known(tables, command.move)
    if row.phase != "copying":
        return MoveReply(row, tables.version)
    groups = {group for part in row.parts for group in (part.source, part.target)}
    pending = tuple(sorted(groups - {OUTSIDE}))
    if command.switch and all(part.queue in tables.queues for part in row.parts):
        row = replace(row, phase="switched", pending=pending)
        for part in () if row.is_external else row.parts:
            place(tables, part.queue, part.partition, part.target)
            inherit(tables, part.target, tables.groups[part.source].highest_generation)
    else:
        reason = "the queue was deleted" if command.switch else command.reason
        row = replace(row, phase="cancelled", pending=pending, note=reason)
    departures.export_ended(tables, row)
    tables.put_partition_move(row)
    parts = tuple(part for part in row.parts if part.queue in tables.queues)
    tables.decided_moves.append(replace(row, parts=parts))
    return MoveReply(row, tables.version)


def place(tables: Tables, key: QueueId, number: PartitionNumber, group: GroupId) -> None:
    """Assign a partition of the queue with the id `key` to `group`."""
    queue = tables.queues[key]
    groups = (*queue.groups[:number], group, *queue.groups[number + 1 :])
    tables.put_queue(replace(queue, groups=groups, placement=queue.placement + 1, first_groups=queue.homes))


def inherit(tables: Tables, number: GroupId, generation: int) -> None:
    """Record the generation of a partition that moved into the group.

    A generation rises when a group is abandoned (restarted empty), and sets where offsets start again. If this
    group is later abandoned, its partitions must restart above this generation.
    """
    if (group := tables.groups[number]).highest_generation < generation:
        tables.put_group(replace(group, inherited=generation))


def keep_name(tables: Tables, queue: QueueId, groups: tuple[GroupId, ...]) -> None:
    """Record in the queue's history that these groups' logs refer to it.

    They still do if the queue has no partition there any more when it is deleted.
    """
    row = tables.queue_history.get(queue, QueueHistory(queue))
    ends = dict.fromkeys(groups, Index(0)) | dict(row.ends)
    tables.queue_history[queue] = replace(row, ends=tuple(sorted(ends.items())))


def followed(tables: Tables, command: MoveFollowed) -> MoveReply:
    """Record that a group has applied a move's decision. Raises: InvalidArgument."""
    row = _known(tables, command.move)
    if command.group in row.pending:
        row = replace(row, pending=tuple(each for each in row.pending if each != command.group))
        tables.put_partition_move(row)
        inherit(tables, command.group, command.generation)
    return MoveReply(row, tables.version)
