"""Serves the operations with which a move writes a partition to its target group.

The mover sends what it has read from the source (`partition_export.py`): first the batches, then the
partition's state, which the group finally verifies. Each step is a command in the target's log, and each
response reports the progress, so that a mover can resume. A *piece* is a run of batches that is stored as a
unit; a large one arrives in fragments. A `transit` is the group's record of one partition's move.
"""

from collections.abc import Callable, Mapping
from typing import Final

from raftq.base.batch import Header, read_header
from raftq.base.ids import GroupId, Micros
from raftq.base.limits import KIB, MIB, SECOND
from raftq.base.wire import operations as ops
from raftq.broker.partition_copy import FRAGMENT_BYTES
from raftq.broker.presence import StatusTableRow
from raftq.broker.presence.facts import load_of
from raftq.broker.queue.commands import move
from raftq.broker.queue.moving import pieces
from raftq.broker.queue.state.transit import COPYING, GONE, VERIFIED, TransitRecord
from raftq.broker.server.admin.move_steps import move_command
from raftq.broker.server.admin.partition_export import PIECE_BATCHES
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import InvalidArgument, StorageFull
from raftq.log.host import Group
from raftq.log.raft import Command

_VERIFIED_AT_ONCE_BYTES: Final = 16 * KIB
"""A smaller state is decoded by VERIFY itself, which saves a commit."""
_ROWS_US: Final = SECOND // 4
"""Reading the node status table computes this node's row, which is too slow for every piece."""


class PartitionImport:
    """Handles `import_batches`, `import_state` and `verify_import`."""

    def __init__(self, context: NodeContext, router: Router, rows: Callable[[], Mapping[str, StatusTableRow]]) -> None:
        self._context = context
        self._rows = rows
        self._rows_until = 0
        self._free_bytes: dict[str, int] = {}
        self._router = router
        self._fragments: dict[tuple[GroupId, int, int], bytearray] = {}
        context.events.tick.listen(self._prune)

    def _prune(self, _now: Micros) -> None:
        """Free the incomplete pieces of imports that this node no longer leads."""
        for number, queue, partition in list(self._fragments):
            group = self._router.leading(number)
            transit = machine_of(group).transits.get((queue, partition)) if group else None
            if transit is None or transit.phase != COPYING:
                del self._fragments[number, queue, partition]

    @serves(ops.IMPORT_BATCHES)
    async def _batches(self, call: ServerCall, fields: ops.ImportBatches) -> ops.ImportProgress:
        command = move_command(call, fields, is_source=False)
        if (transit := _transit(call, command)) is not None:
            return await self.append(call, command, transit, fields, self._check_room)
        await call.write(move.encode_move(command))
        return _progress(call, command)

    async def append(
        self,
        call: ServerCall,
        command: move.Move,
        transit: TransitRecord,
        fields: ops.ImportBatches,
        check_room: Callable[[Group, int], None],
    ) -> ops.ImportProgress:
        """Take a fragment of a piece, for an import that has begun. `check_room` gets the size of a whole piece."""
        piece = self._assemble(call.group, fields)
        found = pieces.decode(piece, command.partition) if piece else []
        if not command.is_external and any(each.queue != command.queue for _, each in found):
            raise InvalidArgument("the batches belong to another queue")
        found = _not_yet_copied(found, transit.copied)
        if not found:
            return _progress(call, command)
        if transit.loaded_at:  # The decoding of the state has begun.
            raise InvalidArgument("the import has its state, and takes no more batches")
        check_room(call.group, len(piece))
        # `arrival` counts the partition's imports here. `shift` is this group's log time less the source's.
        rest = pieces.as_commands(found, command.queue, transit.arrival, fields["shift"])
        after = pieces.follows(piece)  # The offset up to which earlier batches must be here.
        # A standby remembers the offset and checksum of its last batch, in these two fields.
        if transit.standby is not None:
            command = command._replace(origin=found[-1][0].base_offset, stream=found[-1][1].checksum)
        header = move.encode_move(command._replace(action=move.BATCHES, position=after))
        commands = [tuple.__new__(Command, each) for each in rest]
        # A standby's `check_room` may have admitted the piece to the reserve.
        await call.write(header, rest=commands, reserve=transit.standby is not None)
        return _progress(call, command)

    def _check_room(self, group: Group, size: int) -> None:
        """Refuse with StorageFull if a node of the group is low on disk space, well before publishes would be."""
        low = self._context.config.tuning.sizes.pressed_bytes
        for name, free_bytes in self.free_bytes(group).items():
            if free_bytes - size < low:
                raise StorageFull(
                    f"the restore or move would leave the disk of node {name!r} with less than "
                    f"{low // MIB} MiB; free some space, or choose another group for a move"
                )

    def free_bytes(self, group: Group) -> dict[str, int]:
        """The free disk space of this node, and what the group's other running nodes have last reported."""
        context = self._context
        if (now := context.now()) >= self._rows_until:
            self._rows_until = now + _ROWS_US
            loads = {name: load_of(row.facts) for name, row in self._rows().items()}
            up = context.host.links.up()
            self._free_bytes = {name: load.free_bytes for name in up if (load := loads.get(name))}
        names = [name for name in group.nodes.values() if name in self._free_bytes]
        found = {name: self._free_bytes[name] for name in names}
        found[context.config.name] = context.environment.disk.free_bytes()
        return found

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

    @serves(ops.IMPORT_STATE)
    async def _state(self, call: ServerCall, fields: ops.ImportState) -> ops.ImportProgress:
        command = move_command(call, fields, is_source=False)._replace(
            action=move.STATE, stream=fields["stream"], position=fields["position"]
        )
        await call.write(move.encode_move(command), fields["data"])
        return _progress(call, command)

    @serves(ops.VERIFY_IMPORT)
    async def _verify(self, call: ServerCall, fields: ops.VerifyImport) -> ops.ImportProgress:
        command = move_command(call, fields, is_source=False)
        transit = _transit(call, command)
        is_quick = transit is None or transit.loaded or transit.size <= _VERIFIED_AT_ONCE_BYTES
        action = move.VERIFY if is_quick else move.LOAD
        command = command._replace(action=action, stream=fields["stream"], shift=fields["shift"])
        await call.propose(move.encode_move(command))
        return _progress(call, command)


def _not_yet_copied(
    found: list[tuple[pieces.CopiedBatch, Header]], copied: int
) -> list[tuple[pieces.CopiedBatch, Header]]:
    """The batches that continue a copy which ends at `copied`.

    It ends inside a batch if a former leader of the source had split that one. Dropping the batch would
    skip its other live messages, so each is taken as a batch of its own, as many as fit in an entry.
    The sender repeats the piece until all of it is copied.

    Raises: NotInstalled, ProtocolError if that batch cannot be unpacked.
    """
    for position, (batch, header) in enumerate(found):
        if batch.base_offset >= copied:
            return found[position:]
        stop = batch.base_offset + header.count
        if stop > copied:
            return _first_singles(batch, copied, min(stop, copied + PIECE_BATCHES))
    return []


def _first_singles(whole: pieces.CopiedBatch, start: int, stop: int) -> list[tuple[pieces.CopiedBatch, Header]]:
    singles: list[tuple[pieces.CopiedBatch, Header]] = []
    room = FRAGMENT_BYTES
    for single in pieces.singles(whole, start, stop):
        room -= len(single.data)
        if room < 0 and singles:
            break
        singles.append((single, read_header(single.data)))
    return singles


def _transit(call: ServerCall, command: move.Move) -> TransitRecord | None:
    found = call.machine.transit(command.queue, command.partition)
    return found if found and found.move == command.move and found.phase != GONE else None


def _progress(call: ServerCall, command: move.Move) -> ops.ImportProgress:
    """Return how far the import has come. Raises: InvalidArgument if it has ended."""
    if (transit := _transit(call, command)) is None:
        raise InvalidArgument(f"move {command.move} has ended")
    return {
        "copied": transit.copied,
        "stream": transit.stream,
        "size": transit.size,
        "verified": transit.phase == VERIFIED,
        "level": call.context.host.identity.level,
        "log_time": call.group.raft.log_time(),
    }
