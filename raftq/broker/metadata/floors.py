"""Applies `RaiseFloor`, after which new partitions begin with a jump (`raftq.base.jumps`).

The lost time may have created queues and partitions of which no state is left to jump. A program that creates one
again still holds its positions.
"""

from typing import Final

from raftq.base.ids import QueueId
from raftq.base.jumps import FIRST_FLOOR, OFFSETS_PER_MICROSECOND
from raftq.base.limits import SECOND
from raftq.broker.metadata.commands import MAX_ID, RaiseFloor
from raftq.broker.metadata.records import WHOLE_CLUSTER, Floor
from raftq.broker.metadata.recoveries import SKIPPED_QUEUE_IDS
from raftq.broker.metadata.tables import Tables

_OFFSETS_PER_QUEUE_ID: Final = OFFSETS_PER_MICROSECOND * SECOND
"""Queue ids rise by one a second, so that the highest floor leaves over half of them."""


def raise_floor(tables: Tables, command: RaiseFloor) -> None:
    """Raise the floor of a queue, unless it is gone, or of the cluster. The latter also skips queue ids."""
    key = command.queue
    if command.floor <= tables.floor_of(key) or (key != WHOLE_CLUSTER and key not in tables.queues):
        return
    tables.put_floor(Floor(key, command.floor))
    if key == WHOLE_CLUSTER:
        by_clock = (command.floor - FIRST_FLOOR) // _OFFSETS_PER_QUEUE_ID
        tables.next_queue = QueueId(min(max(tables.next_queue + SKIPPED_QUEUE_IDS, by_clock), MAX_ID + 1))
