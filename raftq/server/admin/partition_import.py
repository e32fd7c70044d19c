"""The operations with which a move writes a partition to its target group."""

from collections.abc import Callable, Mapping
from typing import Final

from raftq.errors import InvalidArgument, StorageFull
from raftq.host import Done, Group
from raftq.ids import GroupId
from raftq.limits import KIB, MIB, SECOND
from raftq.presence import Row
from raftq.presence.facts import load_of
from raftq.queue.commands import move
from raftq.queue.moving import pieces
from raftq.queue.state.transit import COPYING, GONE, VERIFIED, Transit
from raftq.raft import Command
from raftq.server.admin.move_steps import Step, lead_step
from raftq.server.context import NodeContext, machine_of
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.wire import operations as ops

_VERIFIED_AT_ONCE_BYTES: Final = 16 * KIB
"""A smaller state is decoded by VERIFY itself, which saves a commit."""
_ROWS_MICROS: Final = SECOND // 4
"""Reading the node status table computes this node's row, which is too slow for every piece."""


class PartitionImport:
    """Handles `import_batches`, `import_state` and `verify_import`."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        operations: Operations,
        rows: Callable[[], Mapping[str, Row]],
    ) -> None:
        self._context = context
        self._rows = rows
        self._rows_until = 0
        self._free_bytes: dict[str, int] = {}
        self._router = router
        self._fragments: dict[tuple[GroupId, int, int], bytearray] = {}
        operations.register(ops.IMPORT_BATCHES, self._batches)
        operations.register(ops.IMPORT_STATE, self._state)
        operations.register(ops.VERIFY_IMPORT, self._verify)
        context.events.tick.listen(lambda _: self.prune())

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
        else:
            self.append(request, step, transit, fields)

    def append(
        self,
        request: Request[ops.ImportProgress],
        step: Step,
        transit: Transit,
        fields: ops.ImportBatches,
    ) -> None:
        """Take a fragment of a piece, for an import that has begun."""
        group, command = step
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
        self._check_room(group, len(piece))
        rest = pieces.as_commands(found, command.queue, transit.arrival, fields["shift"])
        after = pieces.follows(piece)
        if transit.standby is not None:
            command = command._replace(
                origin=found[-1][0].base_offset, stream=found[-1][1].checksum
            )
        header = move.encode_move(command._replace(action=move.BATCHES, position=after))
        group.propose(header, b"", _answer(request, step), rest=[Command(*each) for each in rest])

    def _check_room(self, group: Group, size: int) -> None:
        """An import stops well before a disk is so full that publishes are refused.

        Raises: StorageFull.
        """
        context = self._context
        if (now := context.now()) >= self._rows_until:
            self._rows_until = now + _ROWS_MICROS
            loads = {name: load_of(row.facts) for name, row in self._rows().items()}
            up = context.host.links.up()
            self._free_bytes = {name: load.free_bytes for name in up if (load := loads.get(name))}
        self._free_bytes[context.config.name] = context.environment.disk.free_bytes()
        low = context.config.tuning.sizes.pressed_bytes
        for name in group.nodes.values():
            if name in self._free_bytes and self._free_bytes[name] - size < low:
                raise StorageFull(
                    f"the move would leave the disk of node {name!r} with less than "
                    f"{low // MIB} MiB; free some space, or choose another group"
                )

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
