"""Serves the operations around a queue's move between clusters, other than the copy itself.

The source cluster reports the state of the move, and closes the queue once it has left. The target cluster
takes over the queue's configuration.
"""

from typing import Any

import msgspec

from raftq.base.ids import QueueId
from raftq.base.placement.federation import Destination
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine, Queue, commands
from raftq.broker.metadata.partition_moves import is_import_of
from raftq.broker.metadata.records import OUTSIDE, PartitionMove
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.state.transit import FENCED, VERIFIED
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import InvalidArgument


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
