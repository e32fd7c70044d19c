"""Serves the operations with which a move reads a partition from its source group.

The mover first copies the stored batches while the partition stays in service. It then fences the partition,
which stops all changes, and copies the last batches and the state. `partition_import.py` is the other end.
Backups read through the same functions.

A *piece* is the run of batches in one response. A *single* is a batch of one message: a replica may have
split a mostly settled batch into singles, so two replicas can store the same messages in different batches.

Both ends check that a request belongs to a move that the metadata has started (`move_command`). `DamageCheck` decides
what to do about corruption that a move or a backup finds in the leader's log or kept files.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Final

from raftq.base.ids import GroupId, Index, Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import KIB, SECOND
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.broker.partition_copy import FRAGMENT_BYTES
from raftq.broker.queue.administration.skipped_offsets import skipped
from raftq.broker.queue.commands import move_commands
from raftq.broker.queue.commands.move_commands import BEGIN, Move
from raftq.broker.queue.moving import pieces, state_stream
from raftq.broker.queue.moving.guests import origin_of
from raftq.broker.queue.replies import no_partition
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.transit import DetachedPartition
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import ReadBudget, ServerCall
from raftq.errors import Busy, Corrupted, InvalidArgument, RaftqError, ReplicaDamaged
from raftq.log.host import Group
from raftq.log.storage.damage import UnrecordedDamageError
from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.kept.files import DamagedBatches
from raftq.log.storage.kept.lookup import UnrecordedLossError

_log = logger("raftq.server")

_REFUSAL_US: Final = 5 * SECOND
"""How long a refusal waits for the request to be retried. After that the replicas are asked again."""

_Damage = UnrecordedDamageError | UnrecordedLossError  # In log entries, or in a kept file.
_Check = ops.Call[ops.EntriesChecked]

PIECE_BATCHES: Final = 1_000
_READ_BYTES: Final = 128 * KIB
"""The first read of a piece. It bounds the number of batches, which may be tiny."""
_BUDGET_DIVISOR: Final = 2
"""A move may use twice the rate of a replica that catches up: at least 64 MiB/s."""
_STATE_BYTES: Final = 256 * KIB
_STATE_STEPS: Final = 16


def _question(group: Group, damage: _Damage) -> tuple[str, _Check | None]:
    """A description of the damage, and the request for a good copy, if a repair needs one."""
    if isinstance(damage, UnrecordedDamageError):
        problem = f"entries {damage.first} to {damage.last} of group {group.group} are corrupted"
        return problem, ops.CHECK_ENTRIES(group=group.group, first=damage.first, last=damage.last)
    queue, partition, arrival = damage.key  # `arrival` counts its moves into this group.
    problem = f"offset {damage.offset} of queue {queue}, partition {partition} is corrupted"
    if (offset := _first_needed(group, damage)) is None:
        return problem, None
    return problem, ops.CHECK_MESSAGE(
        group=group.group, queue=queue, partition=partition, arrival=arrival, offset=offset
    )


def _first_needed(group: Group, damage: UnrecordedLossError) -> int | None:
    """Return the first offset that is still needed in the first damaged batch or table.

    Peers may have dropped the other messages already.
    """
    if isinstance(damage.cause, Corrupted):
        return damage.offset
    # A section of a kept file, and the base offsets of its damaged batches.
    piece, bases = damage.cause.piece, damage.cause.bases
    start, stop = int(piece.start), int(piece.stop)
    if bases:
        with suppress(DamagedBatches):
            stops = group.log.kept.files.table(piece).stops
            start, stop = bases[0], next((each for each in stops if each > bases[0]), stop)
    return group.log.below.first_needed(damage.key.queue, damage.key.partition, start, stop)


def _report(group: Group, damage: _Damage) -> None:
    if isinstance(damage, UnrecordedDamageError):
        first, last = damage.first, damage.last
        _log.error("no good copy of corrupted entries", group=group.group, first=first, last=last)
    else:
        _log.error("no good copy of a kept message", group=group.group, found=str(damage))


class DamageCheck:
    """Asks the other replicas in the background, so that a slow one cannot make a request time out.

    Kept files hold the messages that are still needed from below the log's truncation point.

    A replica that records corrupted entries stops leading until it has fetched them. If no replica had a good
    copy, each new leader would do the same, and copying one partition would stop its whole group. So the
    leader records them only after another replica has confirmed a good copy. Otherwise the copy fails.
    """

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        self._asking: set[str] = set()
        self._refused_until: dict[str, Micros] = {}

    def error_for(self, group: Group, damage: _Damage) -> RaftqError:
        """Start a check, and return Busy while it runs, or Corrupted if no replica has a good copy."""
        (problem, request), now = _question(group, damage), self._context.now()
        self._refused_until = {each: at for each, at in self._refused_until.items() if at > now}
        if self._refused_until.pop(problem, None):
            return Corrupted(f"{problem}, and no reachable replica has a good copy")
        if problem not in self._asking:
            self._asking.add(problem)
            self._calls.spawn(self._resolve(group, damage, problem, request))
        return Busy(f"the leader of group {group.group} is checking its log", retry_after=0.05)

    async def _resolve(self, group: Group, damage: _Damage, problem: str, request: _Check | None) -> None:
        is_repairable = request is None or await self._has_good_copy(group, request)
        self._asking.discard(problem)
        if not is_repairable:
            _report(group, damage)
            self._refused_until[problem] = Micros(self._context.now() + _REFUSAL_US)
        elif group.stopped:
            return
        elif isinstance(damage, UnrecordedDamageError):
            group.log.record_damage(damage.first, damage.last, str(damage))
        else:
            with suppress(RaftqError, OSError):  # A read records it, unless the file was replaced.
                offset = Offset(damage.offset)
                group.log.batches(damage.key.queue, damage.key.partition, offset, Offset(offset + 1), 1)

    async def _has_good_copy(self, group: Group, request: _Check) -> bool:
        for node in list(group.nodes.values()):
            if node in self._context.host.links.up():
                with suppress(RaftqError):
                    if (await self._calls.peer(node, request))["intact"]:
                        return True
        return False


@serves(ops.CHECK_ENTRIES)
async def _check_entries(call: ServerCall, fields: ops.CheckEntries) -> ops.EntriesChecked:
    group = call.context.host.groups.get(fields["group"])
    first, last = Index(fields["first"]), Index(fields["last"])
    return {"intact": group is not None and not group.stopped and group.log.is_intact(first, last)}


@serves(ops.CHECK_MESSAGE)
async def _check_message(call: ServerCall, fields: ops.CheckMessage) -> ops.EntriesChecked:
    group, offset = call.context.host.groups.get(fields["group"]), Offset(fields["offset"])
    where = QueueId(fields["queue"]), PartitionNumber(fields["partition"])
    if group is None or group.stopped or group.log.below.key(*where).arrival != fields["arrival"]:
        return {"intact": False}
    try:
        found = group.log.batches(*where, offset, Offset(offset + 1), 1, records_damage=False)
    except RaftqError, OSError, UnrecordedDamageError, UnrecordedLossError:
        found = []
    return {"intact": bool(found)}


def move_command(call: ServerCall, fields: ops.InMove, *, is_source: bool) -> Move:
    """Return a `Move` command for the request's partition. Its action is BEGIN, which callers may replace.

    Stale metadata is harmless: the group knows which moves have ended.
    Raises: Busy, InvalidArgument.
    """
    number, key = fields["move"], (fields["queue"], PartitionNumber(fields["partition"]))
    metadata, group = call.metadata, call.group.group
    row = metadata.partition_move(number)
    if row is None and all(each.move < number for each in metadata.partition_moves()):
        raise Busy(f"this node does not know move {number} yet", retry_after=0.02)
    if row is None or row.phase != "copying":
        raise InvalidArgument(f"move {number} has ended")
    groups = [each.source if is_source else each.target for each in row.parts if each[:2] == key]
    if groups != [group]:
        raise InvalidArgument(f"move {number} does not have that partition in group {group}")
    return Move(BEGIN, *key, number, row.is_external)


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
        await call.propose(move_commands.encode_move(command._replace(action=move_commands.FENCE, origin=origin)))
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
