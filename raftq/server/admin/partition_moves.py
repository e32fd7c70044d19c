"""The operations that start, list and end the moves of partitions."""

from contextlib import suppress

from msgspec import UNSET

from raftq import levels
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError, UnsupportedVersion
from raftq.ids import Partition
from raftq.metadata import Command, MetadataMachine, encode
from raftq.metadata.commands import EndMove, ExportQueue, ImportQueue, MovePartition
from raftq.metadata.records import OUTSIDE, PartitionMove
from raftq.metadata.replies import MoveReply
from raftq.queue.machine import QueueMachine
from raftq.queue.state.transit import FENCED, VERIFIED
from raftq.server.admin import move_checks
from raftq.server.admin.departures import DepartureOperations, destination_of
from raftq.server.admin.fan_out import FanOut
from raftq.server.admin.metadata_proposer import MetadataProposer
from raftq.server.context import NodeContext, machine_of
from raftq.server.controller.move_control import MoveControl
from raftq.server.controller.partition_moves import PartitionMover
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.partition_loads import stored_bytes
from raftq.wire import operations as ops


class PartitionMoveOperations:
    """All but the internal ones run on the leader of group 0."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        operations: Operations,
        proposer: MetadataProposer,
        control: MoveControl,
        mover: PartitionMover,
    ) -> None:
        self._control = control
        self._mover = mover
        self._context = context
        self._router = router
        self._proposer = proposer
        operations.register(ops.MOVE_PARTITION, proposer.when_current(self._move))
        operations.register(ops.PARTITION_MOVES, proposer.when_current(self._list))
        operations.register(ops.LOG_MOVES, proposer.when_current(self._list_past))
        operations.register(ops.BEGIN_EXPORT, proposer.when_current(self._export))
        operations.register(ops.BEGIN_IMPORT, proposer.when_current(self._import))
        operations.register(ops.END_MOVE, proposer.when_current(self._end))
        operations.register(ops.GROUP_MOVE_READY, self._ready)
        operations.register(ops.MOVE_COPIES, self._copies)
        DepartureOperations(router, operations, proposer)

    def _now(self) -> int:
        """A lower bound for the id, so that ids ascend even if a forced recovery loses some."""
        return max(self._context.environment.clock.wall(), 1)

    def _propose(self, request: Request, command: Command) -> None:
        def status(reply: object) -> ops.StartedMove:
            assert isinstance(reply, MoveReply)
            return {"move": move_map(self._router.metadata(), reply.move) if reply.move else None}

        self._proposer.propose(request, encode(command), answer_map(request, status))

    def _move(self, request: Request[ops.StartedMove], fields: ops.MovePartition) -> None:
        queue, number = self._context.metadata.queue(fields["name"]), Partition(fields["partition"])
        command = MovePartition(queue.queue, number, fields["group"], self._now())
        metadata = self._router.metadata()
        reply, is_new = metadata.draft().attempt(encode(command))
        if not is_new or not isinstance(reply, MoveReply) or (row := reply.move) is None:
            self._propose(request, command)
            return
        move_checks.check_groups(self._control.watch, row)
        if not fields.get("force"):
            move_checks.check_transactions(metadata, row)

        async def start() -> None:
            rows = [row, *self._control.watch.running()]
            queues = [part.queue for each in rows for part in each.parts]
            loads = await self._control.loads.measure(range(min(queues), max(queues) + 1))
            move_checks.check_space(metadata, row, loads)
            self._propose(request, command)

        self._control.serve(request, start())

    def _list_past(self, request: Request[ops.PastMoves], fields: ops.GetMoves) -> None:
        row = self._router.metadata().queue_history.get(fields["queue"])
        moves = row.moves if row else ()
        request.answer_map(
            {"moves": [(*each[:5], each.note) for each in moves if each.is_switched]}
        )

    def _list(self, request: Request[ops.AllMoves], _: ops.Empty) -> None:
        self._check_level()
        self._control.serve(request, self._list_with_progress(request))

    async def _list_with_progress(self, request: Request[ops.AllMoves]) -> None:
        metadata, watch = self._router.metadata(), self._control.watch
        sources = [row.parts[0].source for row in watch.running() if row.phase == "copying"]
        leaders = {self._router.leader_node(group) for group in sources}
        copies = self._own_copies()
        for node in [name for name in self._context.host.links.up() if name in leaders]:
            with suppress(RaftqError):
                copies += (await self._control.calls.peer(node, ops.MOVE_COPIES()))["copies"]
        moves = {row.move: move_map(metadata, row) for row in metadata.partition_moves()}
        for number, copied, total, is_fenced in copies:
            if number in moves and moves[number]["phase"] == "copying":
                moves[number].update({"copied_bytes": copied, "total_bytes": total})
                moves[number]["fenced"] = is_fenced
        for row in metadata.partition_moves():
            if obstacle := watch.obstacle(row):
                moves[row.move]["blocked"] = obstacle
        request.answer_map({"moves": list(moves.values())})

    def _copies(self, request: Request[ops.Copies], _: ops.Empty) -> None:
        request.answer_map({"copies": self._own_copies()})

    def _own_copies(self) -> list[ops.MoveCopyRow]:
        found = []
        for number, copies in self._mover.copies.items():
            row = self._router.metadata().partition_move(number)
            if row is not None and (group := self._router.leading(row.parts[0].source)):
                offsets = [each.offset for each in copies]
                found.append((number, *_progress(machine_of(group), row, offsets)))
        return found

    def _check_level(self) -> None:
        if not levels.PARTITION_MOVES.at(self._router.metadata().level):
            raise UnsupportedVersion(f"{levels.PARTITION_MOVES.requirement}; upgrade every node")

    def _export(self, request: Request[ops.OneMove], fields: ops.BeginExport) -> None:
        self._check_id(fields)
        destination = destination_of(fields.get("destination")) or UNSET
        self._propose(request, ExportQueue(fields["id"], fields["note"], self._now(), destination))

    def _import(self, request: Request[ops.OneMove], fields: ops.BeginTransfer) -> None:
        self._check_id(fields)
        self._propose(request, ImportQueue(fields["id"], fields["note"], self._now()))

    def _check_id(self, fields: ops.BeginTransfer) -> None:
        if self._context.metadata.queue(fields["name"]).queue != fields["id"]:
            raise QueueNotFound(f"queue {fields['name']!r} was deleted and created again")

    def _end(self, request: Request[ops.OneMove], fields: ops.EndMove) -> None:
        metadata, number = self._router.metadata(), fields["move"]
        self._check_level()
        command = EndMove(number, fields["switch"], fields.get("reason") or "cancelled on request")
        row = metadata.partition_move(number)
        if row is None or row.phase != "copying" or not command.switch:
            self._propose(request, command)
            return
        if not row.is_external:
            raise InvalidArgument("a move between groups switches by itself")
        count = len(row.parts)

        def counted(replies: list[ops.ReadyParts]) -> None:
            # A partition that is ready stays so until the decision.
            current = metadata.partition_move(number)
            is_open = current is not None and current.phase == "copying"
            if is_open and sum(each["ready"] for each in replies) < count:
                raise InvalidArgument(f"move {number} has partitions that are not fully copied")
            self._propose(request, command)

        groups = sorted({part.source or part.target for part in row.parts} - {OUTSIDE})
        parts = [ops.GROUP_MOVE_READY(group=group, move=number) for group in groups]
        FanOut(self._router).gather(request, parts, counted)

    def _ready(self, request: Request[ops.ReadyParts], fields: ops.OfMove) -> None:
        if (group := self._router.lead_or_forward(request, fields["group"])) is None:
            return

        def ready(_: object) -> ops.ReadyParts:
            phases = [
                each.phase
                for each in machine_of(group).transits.values()
                if each.move == fields["move"]
            ]
            return {"ready": phases.count(FENCED) + phases.count(VERIFIED)}

        group.read(answer_map(request, ready))


def _progress(
    machine: QueueMachine, row: PartitionMove, offsets: list[int]
) -> tuple[int, int, bool]:
    """The copied and total bytes of a move whose copies are at `offsets`, and whether it is fenced."""
    copied = total = 0
    is_fenced = False
    for part, offset in zip(row.parts, offsets, strict=True):
        found = [
            each for each in machine.partitions_of(part.queue) if each.number == part.partition
        ]
        if (transit := machine.transit(part.queue, part.partition)) and transit.export:
            found, is_fenced = [transit.export.partition], True
        for partition in found:
            size, first = stored_bytes(partition), partition.released
            total += size
            copied += size * max(offset - first, 0) // max(partition.next_offset - first, 1)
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
    return {
        "move": row.move,
        "parts": parts,
        "phase": row.phase,
        "finished": row.is_finished,
        "note": row.note,
    }
