"""Records the queues that move to another cluster, as part of the metadata state machine.

A `QueueDeparture` row outlives its queue, so that a client that still uses the queue gets an error that names
the new cluster.
"""

from typing import Final

from msgspec.structs import replace

from raftq.base.ids import QueueId
from raftq.base.placement.federation import Destination
from raftq.broker.metadata import commands
from raftq.broker.metadata.records import PartitionMove, Queue, QueueDeparture
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy, InvalidArgument, QueueNotFound

KEPT_MAX: Final = 1_000
"""The most rows that are kept for deleted queues. Those of the oldest queues are dropped first."""


def moved_error(departure: QueueDeparture) -> QueueNotFound:
    return QueueNotFound(
        f"queue {departure.name!r} has moved to {departure.destination}; connect to that cluster, "
        "or use a federated client",
        reason="moved",
    )


def record(tables: Tables, queue: Queue, destination: Destination, move: int) -> None:
    """Record a queue's destination.

    `move` is the id of its export; with 0, the queue counts as moved at once.
    """
    rows = tables.departures
    rows[queue.queue] = QueueDeparture(queue.queue, queue.name, destination, not move, move)
    deleted = sorted((row.has_left, key) for key, row in rows.items() if key not in tables.queues)
    for _, number in deleted[:-KEPT_MAX]:
        del rows[number]
    tables.version += 1


def export_ended(tables: Tables, move: PartitionMove) -> None:
    """Update the queue's row after its export was switched or cancelled."""
    row = tables.departures.get(move.parts[0].queue)
    if row is not None and row.move == move.move:
        has_left = move.phase == "switched"
        tables.departures[row.queue] = replace(row, has_left=has_left, move=row.move * has_left)


def check_not_exported(tables: Tables, queue: QueueId) -> None:
    """Raise QueueNotFound, naming the destination, if the queue has been exported to another cluster."""
    row = tables.departures.get(queue)
    if row is not None and row.has_left and row.move:
        raise moved_error(row)


def name_reused(tables: Tables, name: str) -> None:
    """Mark the rows with this name, because a new queue of that name is being created."""
    for row in tables.departures.values():
        if row.name == name:
            tables.departures[row.queue] = replace(row, is_name_reused=True)


def close(tables: Tables, command: commands.CloseQueue) -> None:
    """Apply `CloseQueue`: refuse publishes to a queue that is being copied elsewhere, or accept them again."""
    queue, known = tables.queues.get(command.queue), tables.departures.get(command.queue)
    if queue is None or queue.name != command.name:
        raise QueueNotFound(f"queue {command.name!r} with id {command.queue} does not exist")
    if command.destination is not None and command.destination.queue:
        raise InvalidArgument("only an export has a queue id in its destination")
    check_not_exported(tables, queue.queue)
    if known is not None and known.move:
        raise Busy(f"queue {queue.name!r} is being exported")
    if command.destination is not None:
        record(tables, queue, command.destination, 0)
    elif known is not None and known.has_left:
        del tables.departures[queue.queue]
        tables.version += 1
