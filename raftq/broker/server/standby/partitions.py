"""Serves the operations with which a mirror process writes the partitions of a standby queue.

A standby queue is a copy of another cluster's queue. The mirror appends the primary's batches, and
periodically stages and saves each partition's state under a checkpoint number (`generation`). Once all
partitions have saved a checkpoint, the mirror commits it in the metadata. Each request has the mirror's
fencing token (`run`) in its field `move`, so a newer mirror locks out an older one.
"""

from functools import partial
from typing import Final

from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import KIB, SECOND
from raftq.base.wire import operations as ops
from raftq.broker.queue.commands import move
from raftq.broker.queue.commands.packing import OFFSET_MAX
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving import pieces
from raftq.broker.queue.moving.standby import run_has_ended
from raftq.broker.queue.state.standby import StandbyState
from raftq.broker.queue.state.transit import TransitRecord
from raftq.broker.queue.structures.ranges import union
from raftq.broker.server.admin.partition_import import PartitionImport
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.standby.room import StandbyRoom, standby_full
from raftq.errors import Busy, Corrupted, InvalidArgument, QueueNotFound, ReplicaDamaged

_SAVED_AT_ONCE_BYTES: Final = 16 * KIB
"""A smaller state is decoded by SAVE itself, which saves a commit."""
_CONFIRM_US: Final = 2 * SECOND
"""Until then the next SAVE is likely to say which generation is committed."""


class StandbyPartitions:
    """Handles those operations on the leaders of the standby's groups."""

    def __init__(self, context: NodeContext, imports: PartitionImport) -> None:
        self._context = context
        self._imports = imports
        self._room = StandbyRoom(context, imports.free_bytes)
        self._confirming: set[move.Move] = set()
        context.events.tick.listen(self._confirm_committed)

    @serves(ops.FOLLOW_PARTITION)
    async def _follow(self, call: ServerCall, fields: ops.FollowPartition) -> ops.FollowedPartition:
        # Standbys reuse the command of partition moves, with their own values in its fields (see `move.FOLLOW`).
        command = _run_command(call, fields)._replace(origin=fields["committed"], stream=fields["source_queue"])
        await call.propose(move.encode_move(command))
        transit, standby = _standby(call, command)
        reply: ops.FollowedPartition = {
            "copied": transit.copied,  # The offset after the last copied batch.
            "last_batch": standby.last_batch,
            "generation": standby.committed,
            "log_time": call.group.raft.log_time(),
        }
        offset = fields.get("single_at")
        if offset is not None and offset < transit.copied:
            reply["needed_end"] = _needed_end(standby, offset + 1)
            stored = _stored_batch(call, command, Offset(offset))
            if stored is not None:
                reply["single"] = pieces.single_checksum(stored, offset, standby.source_queue)
        return reply

    @serves(ops.STANDBY_BATCHES)
    async def _batches(self, call: ServerCall, fields: ops.StandbyBatches) -> ops.StandbyImportProgress:
        command = _run_command(call, fields)
        transit, _ = _standby(call, command)
        admit = partial(self._room.admit, lacking_bytes=fields.get("lacking_bytes"))
        progress = await self._imports.append(call, command, transit, fields, admit)
        return {**progress, "room_bytes": self._room.room_bytes(call.group)}

    @serves(ops.MEASURE_STANDBY)
    async def _measure(self, call: ServerCall, fields: ops.MeasureStandby) -> ops.MeasuredStandby:
        ranges = fields["ranges"]
        are_pairs = all(len(each) == 2 and each[0] < each[1] <= OFFSET_MAX for each in ranges)
        if not are_pairs or len(ranges) > ops.MEASURED_RANGES_MAX:
            raise InvalidArgument(f"ranges are at most {ops.MEASURED_RANGES_MAX:,} ascending pairs of offsets")
        queue, partition = QueueId(fields["queue"]), PartitionNumber(fields["partition"])
        transit = call.machine.transit(queue, partition)
        if transit is None or transit.standby is None:
            raise InvalidArgument(f"queue {queue} has no standby partition in this group")
        return {
            "stored_bytes": call.group.log.extent.bytes_among(queue, partition, union(ranges).covered),
            "room_bytes": self._room.room_bytes(call.group),
        }

    @serves(ops.STAGE_STATE)
    async def _stage(self, call: ServerCall, fields: ops.StageState) -> ops.StagedState:
        command = _run_command(call, fields)._replace(
            action=move.STAGE,
            origin=fields["base"],  # The checkpoint that the data is a delta from.
            stream=fields["generation"],
            position=fields["position"],
        )
        if call.group.log.is_critical:  # Rule 3 in `room.py`.
            raise standby_full(self._context.config.name)
        await call.write(move.encode_move(command), fields["data"], reserve=True)
        return {"log_time": call.group.raft.log_time()}

    @serves(ops.SAVE_STATE)
    async def _save(self, call: ServerCall, fields: ops.SaveState) -> ops.SavedState:
        command, generation = _run_command(call, fields), fields["generation"]
        incoming = _standby(call, command)[1].incoming
        is_quick = incoming is None or incoming.loaded or incoming.size <= _SAVED_AT_ONCE_BYTES
        command = command._replace(
            action=move.SAVE if is_quick else move.PREPARE,
            origin=fields["committed"],
            stream=generation,
            position=fields["compares"],
            shift=fields["shift"],  # This group's log time less the primary's.
        )
        # `arrived` names the subscriptions whose dead letters in flight have reached their target.
        await call.write(move.encode_move(command), fields["arrived"].encode(), reserve=True)
        standby = _standby(call, command)[1]
        is_saved = any(each.number == generation for each in standby.saved)
        if not is_saved and not (standby.incoming and standby.incoming.number == generation):
            raise InvalidArgument(f"generation {generation} was not staged")
        return {"saved": is_saved}

    def _confirm_committed(self, _now: Micros) -> None:
        """Tell partitions that have stopped changing that their last checkpoint is committed.

        No further SAVE would say so, and their retention could not advance.
        """
        metadata = self._context.metadata.machine
        rows = metadata.standbys if metadata else {}
        for group in self._context.host.groups.values() if rows else ():
            if not group.leading or not isinstance(group.machine, QueueMachine):
                continue
            for each in list(group.machine.transits.values()):
                row, standby = rows.get(each.queue), each.standby
                if row is None or standby is None or len(standby.saved) < 2:
                    continue
                number = standby.saved[-1].number
                command = move.Move(move.CONFIRM, each.queue, each.number, each.move, True, number)
                is_due = each.since + _CONFIRM_US <= group.raft.log_time()
                # Before its first command (FOLLOW), a new mirror has committed nothing for this queue.
                if is_due and number <= row.generation and command not in self._confirming:
                    self._confirming.add(command)
                    done = partial(self._confirmed, command)
                    group.propose(move.encode_move(command), b"", done, reserve=True)

    def _confirmed(self, command: move.Move, _reply: object, _position: object) -> None:
        self._confirming.discard(command)


def _run_command(call: ServerCall, fields: ops.InMove) -> move.Move:
    """Check the mirror's fencing token, and build a FOLLOW command. The group checks the token again.

    Raises: Busy, InvalidArgument, ProducerFenced.
    """
    metadata, group = call.metadata, call.group.group
    queue, partition = fields["queue"], PartitionNumber(fields["partition"])
    row, host = metadata.standbys.get(queue), metadata.group_of(queue, partition)
    if metadata.was_deleted(queue):
        call.fail(QueueNotFound(f"standby queue {queue} was deleted"))
    if host is None or (row is not None and row.run < fields["move"]):
        raise Busy("this node does not know the mirror's run yet", retry_after=0.02)
    if row is None or host != group:
        raise InvalidArgument(f"queue {queue} has no standby partition in group {group}")
    if row.move or row.run > fields["move"]:  # `move` is set once it is promoted.
        raise run_has_ended(queue)
    return move.Move(move.FOLLOW, queue, partition, fields["move"], is_external=True)


def _needed_end(standby: StandbyState, stop: int) -> int:
    """The end of the last message below `stop` that a promotion could deliver or retain, or else 0."""
    end = 0
    for generation in standby.saved:
        partition = generation.partition
        low, high = partition.bounds.needed_from, min(stop, partition.next_offset)
        if low < high:
            unneeded = union((*partition.gone(low, high), *partition.bounds.lost))
            for _, needed_stop in unneeded.missing(low, high):
                end = max(end, needed_stop)
    return end


def _stored_batch(call: ServerCall, command: move.Move, offset: Offset) -> pieces.BatchFields | None:
    """The standby's batch with this offset, or None if it was compacted. Raises: ReplicaDamaged."""
    try:
        batches = call.group.log.batches(
            QueueId(command.queue), command.partition, offset, Offset(offset + 1), max_bytes=1
        )
    except (Corrupted, OSError) as error:
        raise ReplicaDamaged(f"offset {offset} cannot be read here: {error}") from error
    if not batches:
        return None
    return batches[0].base_offset, batches[0].log_time, batches[0].data


def _standby(call: ServerCall, command: move.Move) -> tuple[TransitRecord, StandbyState]:
    """Return the partition's standby state. Raises: ProducerFenced if this mirror no longer owns it."""
    transit = call.machine.transit(command.queue, command.partition)
    if transit is None or transit.standby is None or transit.move != command.move:
        raise run_has_ended(command.queue)
    return transit, transit.standby
