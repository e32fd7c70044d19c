"""Serves the partitions of a standby queue: a mirror process writes them, and a promotion may skip their last offsets.

A standby queue is a copy of another cluster's queue. The mirror appends the primary's batches, and
periodically stages and saves each partition's state under a checkpoint number (`generation`). Once all
partitions have saved a checkpoint, the mirror commits it in the metadata. Each request has the mirror's
fencing token (`run`) in its field `move`, so a newer mirror locks out an older one.

Rules for disk space:

1. Batches stop where a primary's publishes do, at the reserve. So a standby holds what its primary holds on a disk
   of the same size.
2. The last batches of a checkpoint may take a quarter of the reserve, if that checkpoint frees as much. Otherwise
   one new message would keep a full standby from ever saving the state that has finished all others.
3. States may take half of the reserve. The rest is left to commits and compaction.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from raftq.base.batch import Header, read_header
from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import KIB, MAX_CURSORS, SECOND
from raftq.base.wire import operations as ops
from raftq.broker.presence.replica import LOAD_REFRESH_US
from raftq.broker.queue.administration.skipped_offsets import marker, markers, revealed_by_batches, skipped
from raftq.broker.queue.commands import SESSIONLESS, move_commands
from raftq.broker.queue.commands.layout import OFFSET_MAX
from raftq.broker.queue.commands.offset_commands import encode_set_cursor
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving import pieces
from raftq.broker.queue.moving.standby_steps import run_has_ended
from raftq.broker.queue.state.partition import Partition as PartitionState
from raftq.broker.queue.state.transit import StandbyState, TransitRecord
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.server.admin.offset_operations import known_queue
from raftq.broker.server.admin.partition_import import PartitionImport
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted_partitions import open_partition
from raftq.errors import Busy, Corrupted, InvalidArgument, QueueNotFound, RaftqError, ReplicaDamaged, StorageFull
from raftq.log.host import Group

_RESERVE_DIVISOR: Final = 4
_UNREPORTED_US: Final = LOAD_REFRESH_US + SECOND
"""Another node's report of its free space may lack what was written in this time."""

_SAVED_AT_ONCE_BYTES: Final = 16 * KIB
"""A smaller state is decoded by SAVE itself, which saves a commit."""
_CONFIRM_US: Final = 2 * SECOND
"""Until then the next SAVE is likely to say which generation is committed."""

_OLD_MARKERS: Final = 16
"""This many outlast the truncation of their offsets, for jobs that read batches from data directories."""


class _AcceptedPiece(NamedTuple):
    time: int
    size: int


def standby_full(node: str) -> StorageFull:
    return StorageFull(
        f"the standby is full: the disk of node {node!r} has no room for the next checkpoint; free "
        "some space there, or consume messages on the primary"
    )


class StandbyRoom:
    """Admits the batches of the standby groups that this node leads."""

    def __init__(self, context: NodeContext, free_bytes: Callable[[Group], dict[str, int]]) -> None:
        """`free_bytes` returns the free space of a group's nodes, by their names."""
        self._context = context
        self._free_bytes = free_bytes
        self._unreported: deque[_AcceptedPiece] = deque()
        self._unreported_bytes = 0

    def room_bytes(self, group: Group) -> int:
        """The free space above the reserve on the group's fullest node. It is negative within the reserve."""
        return min(self._room_by_node(group).values())

    def admit(self, group: Group, size: int, *, lacking_bytes: int | None) -> None:
        """Count a piece of batches, or refuse it with StorageFull.

        `lacking_bytes` is all that its checkpoint lacks, if that frees as much (rule 2).
        """
        needed_bytes = size
        if lacking_bytes is not None:
            allowance = self._context.config.tuning.sizes.reserve_bytes // _RESERVE_DIVISOR
            needed_bytes = min(size, max(size, lacking_bytes) - allowance)
        for name, room_bytes in self._room_by_node(group).items():
            if room_bytes < needed_bytes:
                raise standby_full(name)
        self._unreported.append(_AcceptedPiece(self._context.now(), size))
        self._unreported_bytes += size

    def _room_by_node(self, group: Group) -> dict[str, int]:
        config = self._context.config
        reported_until = self._context.now() - _UNREPORTED_US
        while self._unreported and self._unreported[0].time < reported_until:
            self._unreported_bytes -= self._unreported.popleft().size
        rooms = {}
        for name, free_bytes in self._free_bytes(group).items():
            unreported_bytes = 0 if name == config.name else self._unreported_bytes
            rooms[name] = free_bytes - unreported_bytes - config.tuning.sizes.reserve_bytes
        return rooms


class StandbyPartitions:
    """Handles those operations on the leaders of the standby's groups."""

    def __init__(self, context: NodeContext, imports: PartitionImport) -> None:
        self._context = context
        self._imports = imports
        self._room = StandbyRoom(context, imports.free_bytes)
        self._confirming: set[move_commands.Move] = set()
        context.events.tick.listen(self._confirm_committed)

    @serves(ops.FOLLOW_PARTITION)
    async def _follow(self, call: ServerCall, fields: ops.FollowPartition) -> ops.FollowedPartition:
        # Standbys reuse the command of partition moves, with their own values in its fields (see `move.FOLLOW`).
        command = _run_command(call, fields)._replace(origin=fields["committed"], stream=fields["source_queue"])
        await call.propose(move_commands.encode_move(command))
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
            action=move_commands.STAGE,
            origin=fields["base"],  # The checkpoint that the data is a delta from.
            stream=fields["generation"],
            position=fields["position"],
        )
        if call.group.log.is_critical:  # Rule 3.
            raise standby_full(self._context.config.name)
        await call.write(move_commands.encode_move(command), fields["data"], reserve=True)
        return {"log_time": call.group.raft.log_time()}

    @serves(ops.SAVE_STATE)
    async def _save(self, call: ServerCall, fields: ops.SaveState) -> ops.SavedState:
        command, generation = _run_command(call, fields), fields["generation"]
        incoming = _standby(call, command)[1].incoming
        is_quick = incoming is None or incoming.loaded or incoming.size <= _SAVED_AT_ONCE_BYTES
        command = command._replace(
            action=move_commands.SAVE if is_quick else move_commands.PREPARE,
            origin=fields["committed"],
            stream=generation,
            position=fields["compares"],
            shift=fields["shift"],  # This group's log time less the primary's.
        )
        # `arrived` names the subscriptions whose dead letters in flight have reached their target.
        await call.write(move_commands.encode_move(command), fields["arrived"].encode(), reserve=True)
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
                command = move_commands.Move(move_commands.CONFIRM, each.queue, each.number, each.move, True, number)
                is_due = each.since + _CONFIRM_US <= group.raft.log_time()
                # Before its first command (FOLLOW), a new mirror has committed nothing for this queue.
                if is_due and number <= row.generation and command not in self._confirming:
                    self._confirming.add(command)
                    done = partial(self._confirmed, command)
                    group.propose(move_commands.encode_move(command), b"", done, reserve=True)

    def _confirmed(self, command: move_commands.Move, _reply: object, _position: object) -> None:
        self._confirming.discard(command)


def _run_command(call: ServerCall, fields: ops.InMove) -> move_commands.Move:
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
    return move_commands.Move(move_commands.FOLLOW, queue, partition, fields["move"], is_external=True)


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


def _stored_batch(call: ServerCall, command: move_commands.Move, offset: Offset) -> pieces.BatchFields | None:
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


def _standby(call: ServerCall, command: move_commands.Move) -> tuple[TransitRecord, StandbyState]:
    """Return the partition's standby state. Raises: ProducerFenced if this mirror no longer owns it."""
    transit = call.machine.transit(command.queue, command.partition)
    if transit is None or transit.standby is None or transit.move != command.move:
        raise run_has_ended(command.queue)
    return transit, transit.standby


class SkippedOffsets:
    """Writes the markers, and handles `skipped_offsets`.

    A marker is proposed as soon as its partition is open under this leader. So it precedes, in the
    log, the deletion of the last subscription that has the record.

    A promotion continues from the last complete checkpoint, so batches that were copied beyond it are stored but
    are no part of the queue. Readers must leave them out. The subscriptions' record of those offsets ends with
    the subscriptions, so the leader copies each range into a marker: a hidden cursor whose name holds the range.
    """

    def __init__(self, context: NodeContext) -> None:
        self._postponed: dict[tuple[Group, QueueId], None] = {}
        """The queues to look at again in the next tick."""
        self._revealed: dict[tuple[Group, QueueId, int], list[tuple[int, int]]] = {}
        """By partition, the ranges known only from batches. They are hidden even before their markers commit."""
        self._unreadable: set[tuple[Group, QueueId, int]] = set()
        """The partitions whose batches could not be examined. Clients would keep an incomplete response."""
        context.events.led.listen(self._led)
        context.events.tick.listen(self._tick)

    @serves(ops.SKIPPED_OFFSETS)
    async def _report(self, call: ServerCall, fields: ops.GetSkipped) -> ops.Skipped:
        known_queue(call, fields)
        if (call.group, *call.partition) in self._unreadable:
            raise Busy(f"the skipped offsets of {fields['name']!r} cannot be read now; retry")
        return {"ranges": list(self.of(call.group, open_partition(call.machine, *call.partition)))}

    def of(self, group: Group, partition: PartitionState) -> RangeSet:
        """All skipped offsets of a partition that this node leads."""
        revealed = self._revealed.get((group, partition.queue, partition.number), ())
        return union((*skipped(partition), *revealed))

    def has_none(self, group: Group, queue: QueueId, number: PartitionNumber) -> bool:
        """Whether a partition that this node leads is known to have no skipped offsets."""
        partition = machine_of(group).partition_state(queue, number)
        if partition is None or (group, queue, number) in self._unreadable:
            return False
        # `arrival` is 0 in a partition that was created here, and not moved or copied in.
        return not partition.arrival or not self.of(group, partition)

    def _led(self, group: Group) -> None:
        if isinstance(group.machine, QueueMachine):
            for queue in dict.fromkeys(each.queue for each in group.machine.moved()):
                self.record(group, queue)

    def _tick(self, _now: Micros) -> None:
        postponed, self._postponed = self._postponed, {}
        postponed |= dict.fromkeys((group, queue) for group, queue, _ in self._revealed)
        self._revealed = {}
        self._unreadable = set()
        for group, queue in postponed:
            if group.leading and not group.stopped:
                self.record(group, queue)

    def record(self, group: Group, queue: QueueId) -> None:
        """Propose the markers that the queue's partitions lack."""
        done = partial(self._proposed, group, queue)
        for partition in machine_of(group).partitions_of(queue):
            try:
                revealed = _without_record(group, partition)
            except Corrupted, OSError:
                revealed = []
                self._postponed[group, queue] = None
                self._unreadable.add((group, queue, partition.number))
            if revealed:
                self._revealed[group, queue, partition.number] = revealed
            unmarked = _unmarked(partition) + revealed
            if unmarked and len(partition.cursors) >= MAX_CURSORS:
                self._postponed[group, queue] = None
            elif unmarked:
                for header in _commands(partition, unmarked):
                    group.propose(header, b"", done, reserve=True)

    def _proposed(self, group: Group, queue: QueueId, reply: object, _position: object) -> None:
        if isinstance(reply, RaftqError):
            self._postponed[group, queue] = None


def _unmarked(partition: PartitionState) -> list[tuple[int, int]]:
    marked = union(markers(partition))
    return [part for each in skipped(partition) for part in marked.missing(*each)]


def _without_record(group: Group, partition: PartitionState) -> list[tuple[int, int]]:
    """The skipped ranges that only their batches reveal. Raises: Corrupted, OSError."""

    def batch_at(offset: int) -> tuple[int, Header] | None:
        where = (partition.queue, partition.number)
        found = group.log.batches(*where, Offset(offset), Offset(offset + 1), 1)
        return (found[0].base_offset, read_header(found[0].data)) if found else None

    return revealed_by_batches(partition, batch_at)


def _commands(partition: PartitionState, unmarked: list[tuple[int, int]]) -> list[bytes]:
    """The commands that write markers for these ranges, and delete those that are no longer needed."""
    encode = partial(encode_set_cursor, SESSIONLESS, queue=partition.queue, partition=partition.number)
    # A marker is no longer needed once the log is truncated past its offsets. The newest stay anyway.
    truncated = [(start, stop) for start, stop in markers(partition) if stop <= partition.bounds.released]
    outdated = truncated[:-_OLD_MARKERS]
    deletions = [encode(cursor=marker(start, stop), offset=None) for start, stop in outdated]
    additions = [encode(cursor=marker(start, stop), offset=OFFSET_MAX) for start, stop in unmarked]
    return deletions + additions
