"""Serves the operations that start, list and end the moves of partitions between groups or clusters.

The metadata leader refuses a requested move that would fail, or that would break transactions. It records any other in
the metadata. `controller/partition_moves.py` does the copying within a cluster.

When a queue moves between clusters, the source cluster reports the state of the move, and closes the queue once it has
left. The target cluster takes over the queue's configuration.
"""

from contextlib import suppress
from typing import Any

import msgspec
from msgspec import UNSET

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import DISK_PRESSED_BYTES, MIB
from raftq.base.placement.federation_layout import Destination
from raftq.base.text.quantities import counted
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Command, MetadataMachine, Queue, commands, encode
from raftq.broker.metadata.commands import EndMove, ExportQueue, ImportQueue, MovePartition
from raftq.broker.metadata.partition_moves import is_import_of
from raftq.broker.metadata.replies import MoveReply
from raftq.broker.metadata.table_rows import OUTSIDE, PartitionMove
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.state.transit import FENCED, VERIFIED
from raftq.broker.server.admin.partition_export import find_partition
from raftq.broker.server.context import machine_of
from raftq.broker.server.controller.partition_moves import MoveMonitor, PartitionMover
from raftq.broker.server.controller.partition_rebalance import PartitionTies, listed
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.partition_loads import MeasuredLoads, PartitionLoads, stored_bytes
from raftq.errors import CrossGroupTransaction, InvalidArgument, QueueNotFound, RaftqError, StorageFull
from raftq.log.host import Group


def check_groups(watch: MoveMonitor, row: PartitionMove) -> None:
    """Refuse with InvalidArgument if the source or the target group has no quorum."""
    for group in row.parts[0][2:]:
        if watch.is_dead(group):
            raise InvalidArgument(f"group {group} has no quorum; restore it first (see `raftq cluster status`)")


def check_transactions(metadata: MetadataMachine, row: PartitionMove) -> None:
    """Refuse with CrossGroupTransaction if the move separates partitions that transactions use together."""
    moving = [(part.queue, part.partition) for part in row.parts]
    left = [queue for queue, number in PartitionTies(metadata).bundle_of(moving[0]) if (queue, number) not in moving]
    if left:
        names = listed(each.name for each in metadata.queues() if each.queue in left)
        raise CrossGroupTransaction(
            f"transactions use this partition together with {counted(len(left), 'other partition')} of "
            f"{names}, and would fail after the move; use --force (force=True) to move it anyway"
        )


def check_space(metadata: MetadataMachine, row: PartitionMove, loads: MeasuredLoads) -> None:
    """Refuse with StorageFull if a target node lacks disk space. Running moves count with their full size."""
    running = [each for each in metadata.partition_moves() if each.phase == "copying"]
    for node in metadata.nodes_of(row.parts[0].target):
        needed = DISK_PRESSED_BYTES + sum(
            loads.stored_bytes[part.queue, part.partition]
            for each in (row, *running)
            for part in each.parts
            if part.source and part.target and node in metadata.nodes_of(part.target)
        )
        if (free := loads.free_bytes.get(node, needed)) < needed:
            raise StorageFull(
                f"node {node!r} of group {row.parts[0].target} has {free // MIB} MiB free, and needs "
                f"{-(-needed // MIB)} MiB for the move and its reserve; free some, or choose another group"
            )


def destination_of(given: Any) -> Destination | None:
    """Parse a request's destination, if it has one. Raises: InvalidArgument."""
    try:
        return None if given is None else msgspec.convert(given, Destination)
    except msgspec.ValidationError as error:
        raise InvalidArgument(f"destination: {error}") from error


def old_and_new_config(queue: Queue, given: ops.StoredConfig) -> tuple[QueueConfig, QueueConfig]:
    """Parse and check the configuration that a copy of another cluster's queue takes over from the original.

    Raises: InvalidArgument.
    """
    old, new = QueueConfig.from_map(queue.config), QueueConfig.from_map(given)
    if new.differs_in_order(old) or new.encrypted != old.encrypted:
        raise InvalidArgument(f"the configuration is not one that queue {queue.name!r} can have")
    return old, new


def is_active_or_gone(metadata: MetadataMachine, number: QueueId) -> bool:
    return (queue := metadata.queue_by_id(number)) is None or queue.state == "active"


@serves(ops.QUEUE_DEPARTURE)
async def _departure(call: ServerCall, fields: ops.GetDeparture) -> ops.QueueDeparture:
    row = call.metadata.departures.get(fields["id"])
    found = ops.QueueDeparture(destination=None, has_left=False, move=0, is_fenced=False)
    if row is not None and row.name == fields["name"]:
        found["destination"] = msgspec.to_builtins(row.destination)
        found["has_left"], found["move"] = row.has_left, row.move
    export = call.metadata.partition_move(found["move"])
    if export is not None and export.phase == "copying" and fields.get("probe"):
        found["is_fenced"] = await count_ready(call, export) > 0
    return found


@serves(ops.CLOSE_QUEUE)
async def _close(call: ServerCall, fields: ops.CloseQueue) -> ops.Empty:
    destination = destination_of(fields.get("destination"))
    # `change` proposes a command to the metadata group.
    await call.change(commands.CloseQueue(fields["name"], fields["id"], destination))
    return {}


@serves(ops.CONFIGURE_IMPORT)
async def _configure(call: ServerCall, fields: ops.ConfigureImport) -> ops.Empty:
    metadata, number, user_id = call.metadata, fields["id"], call.request.user_id
    queue = metadata.queue_by_id(number)
    rows = [each for each in metadata.partition_moves() if is_import_of(each, number)]
    if queue is None or not rows or rows[-1].phase != "copying":
        return {}  # A late request must not undo a later update.
    old, new = old_and_new_config(queue, fields["config"])
    # Dead letters are forwarded with this user's permissions.
    user = user_id if user_id and new.dead_letter_queue else msgspec.UNSET
    if new.dead_letter_queue == old.dead_letter_queue:
        user = msgspec.UNSET
    await call.change(commands.UpdateQueue(queue.name, new.to_map(), queue.version, user))
    await call.until(lambda: is_active_or_gone(call.metadata, number))
    return {}


async def count_ready(call: ServerCall, row: PartitionMove) -> int:
    """Count the partitions that an export has fenced (taken out of service), or that an import has verified."""
    # OUTSIDE stands for the other cluster.
    groups = sorted({part.source or part.target for part in row.parts} - {OUTSIDE})
    parts = [ops.GROUP_MOVE_READY(group=group, move=row.move) for group in groups]
    return sum(each["ready"] for each in await call.cluster.gather(parts))


@serves(ops.GROUP_MOVE_READY)
async def _ready(call: ServerCall, fields: ops.OfMove) -> ops.ReadyParts:
    phases = [each.phase for each in call.machine.transits.values() if each.move == fields["move"]]
    return {"ready": phases.count(FENCED) + phases.count(VERIFIED)}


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
            check_groups(self._watch, row)
            if not fields.get("force"):
                check_transactions(metadata, row)
            queues = [part.queue for each in (row, *self._watch.running()) for part in each.parts]
            loads = await self._loads.measure(range(min(queues), max(queues) + 1))
            check_space(metadata, row, loads)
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
