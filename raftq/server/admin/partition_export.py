"""The operations with which a move reads a partition from its source group."""

from asyncio import TimerHandle
from collections.abc import Iterator
from itertools import islice
from typing import Final

from raftq.errors import Busy, InvalidArgument, RaftqError, ReplicaDamaged
from raftq.host import Group
from raftq.host.catch_up import CatchUpShare
from raftq.ids import GroupId, Offset, Partition
from raftq.limits import KIB, SECOND
from raftq.partition_copy import FRAGMENT_BYTES
from raftq.queue.commands import move
from raftq.queue.moving import pieces, state_stream
from raftq.queue.moving.guests import origin_of
from raftq.queue.replies import no_partition
from raftq.queue.state.partition import Partition as PartitionState
from raftq.queue.state.transit import Export
from raftq.server.admin.damage_check import DamageCheck, register_entry_checks
from raftq.server.admin.move_steps import lead_step
from raftq.server.context import NodeContext, machine_of
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.storage.damage import UnrecordedDamageError
from raftq.wire import operations as ops

_PIECE_BATCHES: Final = 1_000
_READ_BYTES: Final = 128 * KIB
"""The first read of a piece. It bounds the number of batches, which may be tiny."""
BUDGET_DIVISOR: Final = 2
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
    """One encoding of a fenced partition."""

    def __init__(self, number: int, export: Export) -> None:
        super().__init__(state_stream.encode(export))
        self.number, self.export = number, export


class PartitionExport:
    """Handles `export_batches`, `fence_partition` and `export_state`."""

    def __init__(self, context: NodeContext, router: Router, operations: Operations) -> None:
        self._context = context
        self._router = router
        self._share = CatchUpShare(context.host.catch_up)
        self._timers: dict[Request, TimerHandle] = {}
        self._streams: dict[tuple[GroupId, int, int], _StateStream] = {}
        self._damage = DamageCheck(context, router)
        register_entry_checks(context, operations)
        operations.register(ops.EXPORT_BATCHES, self._batches)
        operations.register(ops.FENCE_PARTITION, self._fence)
        operations.register(ops.EXPORT_STATE, self._state)
        context.events.tick.listen(lambda _: self.prune())
        context.events.closed.listen(self.stop)

    def stop(self) -> None:
        """Drop the throttled requests without a response; their connections are closing."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()

    def prune(self) -> None:
        """Free the streams of partitions that are no longer fenced under this leader."""
        for (number, *key), stream in list(self._streams.items()):
            group = self._router.leading(number)
            transit = machine_of(group).transits.get((key[0], key[1])) if group else None
            if transit is None or transit.export is not stream.export:
                del self._streams[number, key[0], key[1]]

    def _batches(self, request: Request[ops.ExportedBatches], fields: ops.ExportBatches) -> None:
        self._timers.pop(request, None)
        if (step := lead_step(self._router, request, fields, is_source=True)) is None:
            return
        group, export = step.group, _fenced(step.group, fields)
        partition = export.partition if export else _live(group, fields)
        start, end = max(fields["start"], partition.released), partition.next_offset
        # While the partition is fenced, clients wait for the copy.
        if start < end and export is None and not self._share.may_spend():
            seconds = max(self._share.deadline - self._context.now(), 0) / SECOND
            retry = self._context.loop.call_later(seconds, self._retry, request)
            self._timers[request] = retry
            return
        found, stop = read_piece(group, partition, start, end, self._damage)
        data = pieces.encode(found, fields["start"]) if found else b""
        self._share.spent(len(data) // BUDGET_DIVISOR)
        now = group.raft.log_time()
        request.answer_map({"data": data, "stop": stop, "end": end, "log_time": now})

    def _retry(self, request: Request) -> None:
        del self._timers[request]
        self._router.handle(request)

    def _fence(self, request: Request[ops.Empty], fields: ops.InMove) -> None:
        if (step := lead_step(self._router, request, fields, is_source=True)) is not None:
            origin = origin_of(self._context.host.identity.cluster, step.group.group)
            header = move.encode_move(step.command._replace(action=move.FENCE, origin=origin))
            step.group.propose(header, b"", answer_map(request, lambda _: {}), reserve=True)

    def _state(self, request: Request[ops.ExportedState], fields: ops.ExportState) -> None:
        if (step := lead_step(self._router, request, fields, is_source=True)) is None:
            return
        if (export := _fenced(step.group, fields)) is None:
            raise InvalidArgument(f"move {fields['move']} has not fenced this partition")
        key = (step.group.group, fields["queue"], fields["partition"])
        stream = self._streams.get(key)
        wanted = (fields["stream"], fields["position"])
        if (
            stream is None
            or stream.export is not export
            or (stream.number, stream.position) != wanted
        ):
            number = self._context.environment.entropy.bits(63) + 1
            stream = self._streams[key] = _StateStream(number, export)
        position, (data, done) = stream.position, stream.read()
        now = step.group.raft.log_time()
        request.answer_map(
            {
                "stream": stream.number,
                "position": position,
                "data": data,
                "done": done,
                "log_time": now,
            }
        )


def _fenced(group: Group, fields: ops.InMove) -> Export | None:
    transit = machine_of(group).transit(fields["queue"], Partition(fields["partition"]))
    return transit.export if transit is not None and transit.move == fields["move"] else None


def _live(group: Group, fields: ops.InMove) -> PartitionState:
    """Raises: Busy, QueueNotFound."""
    queue, number, machine = fields["queue"], Partition(fields["partition"]), machine_of(group)
    for partition in machine.partitions_of(queue):
        if partition.number == number:
            return partition
    if machine.transit(queue, number) is not None:
        raise InvalidArgument(f"partition {number} of queue {queue} has left group {group.group}")
    raise no_partition(queue, number)


def read_piece(
    group: Group, partition: PartitionState, start: int, end: int, check: DamageCheck
) -> tuple[list[pieces.CopiedBatch], int]:
    """The first batches in [start, end) that fill a request, and the offset after them.

    Raises: Busy, Corrupted, ReplicaDamaged.
    """
    if group.log.holes:
        raise Busy(f"the leader of group {group.group} is repairing its log; retry")
    found: list[pieces.CopiedBatch] = []
    room, limit = FRAGMENT_BYTES - KIB, _READ_BYTES
    where = (partition.queue, partition.number)
    while len(found) < _PIECE_BATCHES and room > 0:
        try:
            read = group.log.batches(
                *where, Offset(start), Offset(end), min(limit, room), records_damage=False
            )
        except UnrecordedDamageError as damage:
            raise check.error_for(group, damage) from damage
        except (RaftqError, OSError) as error:
            raise ReplicaDamaged(f"offset {start} cannot be read here: {error}") from error
        for each in islice(read, _PIECE_BATCHES):
            room -= len(each.data) + pieces.ROW_BYTES
            if found and room < 0:
                break
            found.append(pieces.CopiedBatch(each.base_offset, each.log_time, each.data))
            start = each.base_offset + each.count
        if not read:
            break
        limit = max(limit, limit * _PIECE_BATCHES // len(read) // 2)
    return found, start if found else end
