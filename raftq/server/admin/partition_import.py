"""The operations with which a move writes a partition to its target group."""

from typing import Final

from raftq.errors import InvalidArgument
from raftq.host import Done, Group
from raftq.ids import GroupId
from raftq.limits import KIB
from raftq.queue.commands import move
from raftq.queue.moving import pieces
from raftq.queue.state.transit import COPYING, GONE, VERIFIED, Transit
from raftq.raft import Command
from raftq.server.admin.move_steps import Step, lead_step, machine_of
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.wire import operations as ops

_VERIFIED_AT_ONCE_BYTES: Final = 16 * KIB
"""A smaller state is decoded by VERIFY itself, which saves a commit."""


class PartitionImport:
    """Handles `import_batches`, `import_state` and `verify_import`."""

    def __init__(self, router: Router, operations: Operations) -> None:
        self._router = router
        self._fragments: dict[tuple[GroupId, int, int], bytearray] = {}
        operations.register(ops.IMPORT_BATCHES, self._batches)
        operations.register(ops.IMPORT_STATE, self._state)
        operations.register(ops.VERIFY_IMPORT, self._verify)

    def prune(self) -> None:
        """Free the incomplete pieces of imports that this node no longer leads."""
        for number, queue, partition in list(self._fragments):
            group = self._router.leading(number)
            transit = machine_of(group).transits.get((queue, partition)) if group else None
            if transit is None or transit.phase != COPYING:
                del self._fragments[number, queue, partition]

    def _batches(self, request: Request[ops.ImportProgress], fields: ops.ImportBatches) -> None:
        if (step := lead_step(self._router, request, fields, is_source=False)) is None:
            return
        (group, command), transit = step, _transit(step)
        if transit is None:
            group.propose(move.encode_move(command), b"", _answer(request, step))
            return
        piece = self._assemble(group, fields)
        found = pieces.decode(piece, command.partition) if piece else []
        if not command.is_external and any(each.queue != command.queue for _, each in found):
            raise InvalidArgument("the batches belong to another queue")
        found = [each for each in found if each[0].base_offset >= transit.copied]
        if not found:
            request.answer_map(_progress(step))
            return
        if transit.loaded_at:
            raise InvalidArgument("the import has its state, and takes no more batches")
        rest = pieces.as_commands(found, command.queue, transit.arrival, fields["shift"])
        header = move.encode_move(command._replace(action=move.BATCHES))
        group.propose(header, b"", _answer(request, step), rest=[Command(*each) for each in rest])

    def _assemble(self, group: Group, fields: ops.ImportBatches) -> bytes:
        """The piece if this fragment completes it, else nothing."""
        data, size = fields["data"], fields["size"]
        if len(data) >= size:
            return data
        key = (group.group, fields["queue"], fields["partition"])
        piece = self._fragments.pop(key, bytearray()) if fields["position"] else bytearray()
        if len(piece) != fields["position"]:
            return b""
        piece += data
        if len(piece) >= size:
            return bytes(piece)
        self._fragments[key] = piece
        return b""

    def _state(self, request: Request[ops.ImportProgress], fields: ops.ImportState) -> None:
        if (step := lead_step(self._router, request, fields, is_source=False)) is not None:
            stream, position = fields["stream"], fields["position"]
            command = step.command._replace(action=move.STATE, stream=stream, position=position)
            step.group.propose(move.encode_move(command), fields["data"], _answer(request, step))

    def _verify(self, request: Request[ops.ImportProgress], fields: ops.VerifyImport) -> None:
        if (step := lead_step(self._router, request, fields, is_source=False)) is None:
            return
        transit = _transit(step)
        is_quick = transit is None or transit.loaded or transit.size <= _VERIFIED_AT_ONCE_BYTES
        command = step.command._replace(
            action=move.VERIFY if is_quick else move.LOAD,
            stream=fields["stream"],
            shift=fields["shift"],
        )
        step.group.propose(move.encode_move(command), b"", _answer(request, step), reserve=True)


def _transit(step: Step) -> Transit | None:
    found = machine_of(step.group).transit(step.command.queue, step.command.partition)
    return found if found and found.move == step.command.move and found.phase != GONE else None


def _progress(step: Step) -> ops.ImportProgress:
    """Raises: InvalidArgument."""
    if (transit := _transit(step)) is None:
        raise InvalidArgument(f"move {step.command.move} has ended")
    return {
        "copied": transit.copied,
        "stream": transit.stream,
        "size": transit.size,
        "verified": transit.phase == VERIFIED,
        "log_time": step.group.raft.log_time(),
    }


def _answer(request: Request[ops.ImportProgress], step: Step) -> Done:
    return answer_map(request, lambda _: _progress(step))
