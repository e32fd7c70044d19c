"""Serves the operations that start, list and end the moves of partitions between groups or clusters.

They record the move in the metadata. `controller/partition_moves.py` does the copying within a cluster.
"""

from contextlib import suppress

from msgspec import UNSET

from raftq.base.ids import PartitionNumber
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Command, MetadataMachine, encode
from raftq.broker.metadata.commands import EndMove, ExportQueue, ImportQueue, MovePartition
from raftq.broker.metadata.records import PartitionMove
from raftq.broker.metadata.replies import MoveReply
from raftq.broker.server.admin import move_checks
from raftq.broker.server.admin.departures import count_ready, destination_of
from raftq.broker.server.admin.partition_export import find_partition
from raftq.broker.server.context import machine_of
from raftq.broker.server.controller.move_watch import MoveMonitor
from raftq.broker.server.controller.partition_moves import PartitionMover
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.partition_loads import PartitionLoads, stored_bytes
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.log.host import Group


class PartitionMoveOperations:
    """Handles the operations on moves. All but the internal ones run on the metadata leader."""

    def __init__(self, watch: MoveMonitor, loads: PartitionLoads, mover: PartitionMover) -> None:
        self._watch = watch
        self._loads = loads
        self._mover = mover

    @serves(ops.MOVE_PARTITION)
    async def _move(self, call: ServerCall, fields: ops.MovePartition) -> ops.StartedMove:
        queue, number = call.queue(fields["name"]), PartitionNumber(fields["partition"])
        command = MovePartition(queue.queue, number, fields["group"], _lowest_id(call))
        metadata = call.metadata
        reply, is_new = metadata.draft().attempt(encode(command))  # A dry run on a copy.
        if is_new and isinstance(reply, MoveReply) and (row := reply.move) is not None:
            move_checks.check_groups(self._watch, row)
            if not fields.get("force"):
                move_checks.check_transactions(metadata, row)
            queues = [part.queue for each in (row, *self._watch.running()) for part in each.parts]
            loads = await self._loads.measure(range(min(queues), max(queues) + 1))
            move_checks.check_space(metadata, row, loads)
        started = (await call.change(command, MoveReply)).move
        return {"move": move_map(call.metadata, started) if started else None}

    @serves(ops.LOG_MOVES)
    async def _list_past(self, call: ServerCall, fields: ops.GetMoves) -> ops.PastMoves:
        row = call.metadata.queue_history.get(fields["queue"])
        moves = row.moves if row else ()
        # A move `is_switched` if it took effect, and was not cancelled.
        return {"moves": [(*each[:5], each.note) for each in moves if each.is_switched]}

    @serves(ops.PARTITION_MOVES)
    async def _list(self, call: ServerCall, _: ops.Empty) -> ops.AllMoves:
        metadata, watch = call.metadata, self._watch
        sources = [row.parts[0].source for row in watch.running() if row.phase == "copying"]
        leaders = {call.router.leader_node(group) for group in sources}
        copies = (await self._copies(call, {}))["copies"]
        for node in [name for name in call.context.host.links.up() if name in leaders]:
            with suppress(RaftqError):
                copies += (await call.cluster.peer(node, ops.MOVE_COPIES()))["copies"]
        moves = {row.move: move_map(metadata, row) for row in metadata.partition_moves()}
        for number, copied, total, is_fenced in copies:
            if number in moves and moves[number]["phase"] == "copying":
                moves[number].update({"copied_bytes": copied, "total_bytes": total})
                moves[number]["fenced"] = is_fenced  # Out of service for the last part of the copy.
        for row in metadata.partition_moves():
            if obstacle := watch.obstacle(row):
                moves[row.move]["blocked"] = obstacle
        return {"moves": list(moves.values())}

    @serves(ops.MOVE_COPIES)
    async def _copies(self, call: ServerCall, _: ops.Empty) -> ops.Copies:
        found = []
        for number, copies in self._mover.copies.items():
            row = call.metadata.partition_move(number)
            if row is not None and (group := call.router.leading(row.parts[0].source)):
                offsets = [each.offset for each in copies]
                found.append((number, *_progress(group, row, offsets)))
        return {"copies": found}

    @serves(ops.BEGIN_EXPORT)
    async def _export(self, call: ServerCall, fields: ops.BeginExport) -> ops.OneMove:
        _check_id(call, fields)
        destination = destination_of(fields.get("destination")) or UNSET
        command = ExportQueue(fields["id"], fields["note"], _lowest_id(call), destination)
        return await _change_move(call, command)

    @serves(ops.BEGIN_IMPORT)
    async def _import(self, call: ServerCall, fields: ops.BeginTransfer) -> ops.OneMove:
        _check_id(call, fields)
        return await _change_move(call, ImportQueue(fields["id"], fields["note"], _lowest_id(call)))

    @serves(ops.END_MOVE)
    async def _end(self, call: ServerCall, fields: ops.EndMove) -> ops.OneMove:
        metadata, number = call.metadata, fields["move"]
        command = EndMove(number, fields["switch"], fields.get("reason") or "cancelled on request")
        row = metadata.partition_move(number)
        if row is not None and row.phase == "copying" and command.switch:
            if not row.is_external:
                raise InvalidArgument("a move between groups switches by itself")
            # A partition that is ready stays so until the decision.
            ready = await count_ready(call, row)
            current = metadata.partition_move(number)
            if current is not None and current.phase == "copying" and ready < len(row.parts):
                raise InvalidArgument(f"move {number} has partitions that are not fully copied")
        return await _change_move(call, command)


def _lowest_id(call: ServerCall) -> int:
    """A lower bound for a move's id, so that ids ascend even if a forced recovery loses some."""
    return max(call.context.environment.clock.wall(), 1)


def _check_id(call: ServerCall, fields: ops.BeginTransfer) -> None:
    if call.queue(fields["name"]).queue != fields["id"]:
        raise QueueNotFound(f"queue {fields['name']!r} was deleted and created again")


async def _change_move(call: ServerCall, command: Command) -> ops.OneMove:
    row = (await call.change(command, MoveReply)).move
    assert row is not None, "only a partition that is in its group already has no move"
    return {"move": move_map(call.metadata, row)}


def _progress(group: Group, row: PartitionMove, offsets: list[int]) -> tuple[int, int, bool]:
    """The copied and total bytes of a move whose copies are at `offsets`, and whether it is fenced."""
    copied = total = 0
    is_fenced = False
    for part, offset in zip(row.parts, offsets, strict=True):
        partition = find_partition(group, part.queue, part.partition)
        if (transit := machine_of(group).transit(part.queue, part.partition)) and transit.export:
            partition, is_fenced = transit.export.partition, True
        if partition is not None:
            # `released` is the truncation point.
            size, first = stored_bytes(partition), partition.bounds.released
            total += size
            passed = partition.jumps.messages_between(first, max(offset, first))
            copied += size * passed // max(partition.messages_from(first), 1)
    return min(copied, total), total, is_fenced


def move_map(metadata: MetadataMachine, row: PartitionMove) -> ops.MoveStatus:
    parts: list[ops.MovedPartition] = [
        {
            "name": found.name if (found := metadata.queue_by_id(queue)) else "",
            "queue": queue,
            "partition": partition,
            "source": source,
            "target": target,
        }
        for queue, partition, source, target in row.parts
    ]
    return {"move": row.move, "parts": parts, "phase": row.phase, "finished": row.is_finished, "note": row.note}
