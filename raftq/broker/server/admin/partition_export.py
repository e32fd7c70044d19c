"""Serves the operations with which a move reads a partition from its source group.

The mover first copies the stored batches while the partition stays in service. It then fences the partition,
which stops all changes, and copies the last batches and the state. `partition_import.py` is the other end.
Backups read through the same functions.

A *piece* is the run of batches in one response. A *single* is a batch of one message: a replica may have
split a mostly settled batch into singles, so two replicas can store the same messages in different batches.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

from raftq.base.ids import GroupId, Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import KIB
from raftq.base.wire import operations as ops
from raftq.broker.partition_copy import FRAGMENT_BYTES
from raftq.broker.queue.administration.skipped import skipped
from raftq.broker.queue.commands import move
from raftq.broker.queue.moving import pieces, state_stream
from raftq.broker.queue.moving.guests import origin_of
from raftq.broker.queue.replies import no_partition
from raftq.broker.queue.state.export import DetachedPartition
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.admin.damage_check import DamageCheck
from raftq.broker.server.admin.move_steps import move_command
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.read_budget import ReadBudget
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, InvalidArgument, RaftqError, ReplicaDamaged
from raftq.log.host import Group
from raftq.log.storage.damage import UnrecordedDamageError
from raftq.log.storage.kept.lookup import UnrecordedLossError
from raftq.log.storage.reading import StoredBatch

PIECE_BATCHES: Final = 1_000
_READ_BYTES: Final = 128 * KIB
"""The first read of a piece. It bounds the number of batches, which may be tiny."""
_BUDGET_DIVISOR: Final = 2
"""A move may use twice the rate of a replica that catches up: at least 64 MiB/s."""
_STATE_BYTES: Final = 256 * KIB
_STATE_STEPS: Final = 16


class StateReader:
    """Reads a partition's encoded state once, in order, with bounded work per call."""

    def __init__(self, encoded: Iterator[bytes]) -> None:
        self.position = 0
        self._pieces = encoded
        self._buffer = bytearray()
        self._has_ended = False

    def read(self) -> tuple[bytes, bool]:
        """The next bytes, and whether they are the last."""
        work = 0
        while len(self._buffer) < _STATE_BYTES and work < _STATE_STEPS * _STATE_BYTES:
            piece = next(self._pieces, None)
            if piece is None:
                self._has_ended = True
                break
            self._buffer += piece
            work += _STATE_BYTES // 8
        data = bytes(self._buffer[:_STATE_BYTES])
        del self._buffer[:_STATE_BYTES]
        self.position += len(data)
        return data, self._has_ended and not self._buffer


class _StateStream(StateReader):
    """The encoded state of a fenced partition, and how far the mover has read it."""

    def __init__(self, group: Group, number: int, export: DetachedPartition, *, is_external: bool) -> None:
        encoded = state_stream.encode(export, is_external=is_external)
        super().__init__(excusing_gaps(group, export.partition, encoded))
        self.number, self.export = number, export


class PartitionExport:
    """Handles `export_batches`, `fence_partition` and `export_state`."""

    def __init__(self, context: NodeContext, router: Router, calls: NodeCalls) -> None:
        self._router = router
        self._budget = ReadBudget(context)
        self._streams: dict[tuple[GroupId, int, int], _StateStream] = {}
        self._damage = DamageCheck(context, calls)
        context.events.tick.listen(self._prune)

    def _prune(self, _now: Micros) -> None:
        """Free the streams of partitions that are no longer fenced under this leader."""
        for (number, *key), stream in list(self._streams.items()):
            group = self._router.leading(number)
            transit = machine_of(group).transits.get((key[0], key[1])) if group else None
            if transit is None or transit.export is not stream.export:
                del self._streams[number, key[0], key[1]]

    @serves(ops.EXPORT_BATCHES)
    async def _batches(self, call: ServerCall, fields: ops.ExportBatches) -> ops.ExportedBatches:
        command = move_command(call, fields, is_source=True)
        group, export = call.group, _fenced(call.group, fields)
        partition = export.partition if export else _live(group, fields)
        start = partition.bounds.skip_truncated(fields["start"])
        end = partition.next_offset
        # While the partition is fenced, clients wait for the copy.
        if start < end and export is None:
            await self._budget.admit(call)  # Waits for bandwidth.
        found, stop = read_piece(group, partition, range(start, end), copied=fields["start"], check=self._damage)
        data = pieces.encode(found, fields["start"]) if found else b""
        self._budget.spent(len(data) // _BUDGET_DIVISOR)
        reply = ops.ExportedBatches(data=data, stop=stop, end=end, log_time=group.raft.log_time())
        if command.is_external:
            reply["source_level"] = call.machine.level
            reply["level"] = state_stream.level_for(partition)
        return reply

    @serves(ops.FENCE_PARTITION)
    async def _fence(self, call: ServerCall, fields: ops.InMove) -> ops.Empty:
        command = move_command(call, fields, is_source=True)
        # This identifies the group in the ids of the proxy sessions that move along.
        origin = origin_of(call.context.host.identity.cluster, call.group.group)
        await call.propose(move.encode_move(command._replace(action=move.FENCE, origin=origin)))
        return {}

    @serves(ops.EXPORT_STATE)
    async def _state(self, call: ServerCall, fields: ops.ExportState) -> ops.ExportedState:
        command = move_command(call, fields, is_source=True)  # Refuses a move that has ended.
        if (export := _fenced(call.group, fields)) is None:
            raise InvalidArgument(f"move {fields['move']} has not fenced this partition")
        key = (call.group.group, fields["queue"], fields["partition"])
        stream = self._streams.get(key)
        wanted = (fields["stream"], fields["position"])
        if stream is None or stream.export is not export or (stream.number, stream.position) != wanted:
            number = call.context.environment.entropy.bits(63) + 1
            stream = self._streams[key] = _StateStream(call.group, number, export, is_external=command.is_external)
        position, (data, done) = stream.position, stream.read()
        return {
            "stream": stream.number,
            "position": position,
            "data": data,
            "done": done,
            "log_time": call.group.raft.log_time(),
        }


def _fenced(group: Group, fields: ops.InMove) -> DetachedPartition | None:
    transit = machine_of(group).transit(fields["queue"], PartitionNumber(fields["partition"]))
    return transit.export if transit is not None and transit.move == fields["move"] else None


def find_partition(group: Group, queue: int, number: int) -> Partition | None:
    """Return a partition of the group, or None, also while it is fenced or being imported."""
    found = machine_of(group).partitions_of(QueueId(queue))
    return next((each for each in found if each.number == number), None)


def _live(group: Group, fields: ops.InMove) -> Partition:
    """Return the request's partition if it is in service. Raises: Busy, InvalidArgument, QueueNotFound."""
    queue, number = fields["queue"], PartitionNumber(fields["partition"])
    if (partition := find_partition(group, queue, number)) is not None:
        return partition
    if machine_of(group).transit(queue, number) is not None:
        raise InvalidArgument(f"partition {number} of queue {queue} has left group {group.group}")
    raise no_partition(queue, number)


def read_piece(
    group: Group,
    partition: Partition,
    offsets: range,
    *,
    copied: int,
    check: DamageCheck,
) -> tuple[list[pieces.BatchFields], int]:
    """The first batches with these offsets that fill a request, and the offset at which to go on.

    The receiver already has the offsets below `copied`. If that is inside a batch, it has got singles from a
    replica that had split the batch, and it gets the rest as singles too.

    Raises: Busy, Corrupted, NotInstalled, ReplicaDamaged.
    """
    # Entries are lost here, or batches in the kept files, which outlast the log's truncation.
    if group.log.holes or not group.log.kept.is_complete:
        raise Busy(f"the leader of group {group.group} is repairing its log; retry")
    found: list[StoredBatch] = []
    start = offsets.start
    room = FRAGMENT_BYTES - KIB
    limit = _READ_BYTES
    read_bytes = 0
    # Singles are smaller than their batch, so the response's size alone would not bound the reading.
    while not found or (len(found) < PIECE_BATCHES and room > 0 and read_bytes < FRAGMENT_BYTES):
        read = _read_batches(group, partition, range(start, offsets.stop), min(limit, room), check)
        if not read:
            return _as_piece(found, offsets)
        read_bytes += sum([len(batch.data) for batch in read])
        batches: Iterable[StoredBatch] = read
        if read[0].base_offset < copied:
            batches = chain(_singles(read[0], start, offsets.stop), read[1:])
        start = read[-1].base_offset + read[-1].count
        for number, batch in enumerate(batches):
            room -= len(batch.data) + pieces.ROW_BYTES
            if number == PIECE_BATCHES or (room < 0 and found):
                break  # The piece is full, which also ends the outer loop.
            found.append(batch)
        limit = max(limit, limit * PIECE_BATCHES // len(read) // 2)
    return _as_piece(found, offsets)


def _read_batches(
    group: Group, partition: Partition, offsets: range, max_bytes: int, check: DamageCheck
) -> list[StoredBatch]:
    """Read batches without recording damage, which `check` decides about. Raises: Corrupted, ReplicaDamaged."""
    if offsets.start >= offsets.stop:
        return []
    try:
        return group.log.batches(
            partition.queue,
            partition.number,
            Offset(offsets.start),
            Offset(offsets.stop),
            max_bytes,
            records_damage=False,
        )
    except (UnrecordedDamageError, UnrecordedLossError) as damage:
        raise check.error_for(group, damage) from damage
    except (RaftqError, OSError) as error:
        raise ReplicaDamaged(f"offset {offsets.start} cannot be read here: {error}") from error


def _singles(whole: StoredBatch, start: int, stop: int) -> Iterator[StoredBatch]:
    for single in pieces.singles((whole.base_offset, whole.log_time, whole.data), start, stop):
        yield whole.single(single.base_offset, single.data)


def _as_piece(found: list[StoredBatch], offsets: range) -> tuple[list[pieces.BatchFields], int]:
    if not found:
        return [], offsets.stop
    last = found[-1]
    stop = last.base_offset + last.count
    return [(batch.base_offset, batch.log_time, batch.data) for batch in found], stop


def excusing_gaps(group: Group, partition: Partition, state: Iterator[bytes]) -> Iterator[bytes]:
    """Mark as lost, in an encoded state, the offsets that a promotion left out and that this replica lacks.

    A standby never gets the messages that its primary has expired. Imports and backups refuse a
    copy of a log with such a gap, unless the state says that the messages are lost.
    """
    gaps = _gaps(group, partition)
    return state_stream.with_losses(state, gaps) if gaps else state


def _gaps(group: Group, partition: Partition) -> list[tuple[int, int]]:
    """The skipped offsets that this replica lacks, although the state says that it has them."""
    return [
        gap
        for start, stop in skipped(partition)
        if not partition.may_lack(start, stop)
        for gap in group.log.extent.gaps(partition.queue, partition.number, start, stop)
        if not partition.may_lack(*gap)
    ]
