"""CLEAN_UP: the command that drops what deleted queues and idle partitions have left in a group's state.

The group's leader proposes it, and `administration.cleanup` applies it.
"""

from typing import NamedTuple

from raftq.base.ids import QueueId
from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import packed, unpacked
from raftq.errors import ProtocolError
from raftq.log.machine import RetentionBound


class CleanUp(NamedTuple):
    """Drop unneeded state. `deleted` has the first and last id of runs of queues that the metadata has deleted."""

    deleted: tuple[tuple[QueueId, QueueId], ...]
    partitions: tuple[RetentionBound, ...] = ()
    """Each drops its expired dedup ids, and reduces finished messages' records to totals from the offset on."""


def encode_clean_up(command: CleanUp) -> bytes:
    rows = [packed(layout.QUEUES_STRUCT, *run) for run in command.deleted]
    bounds = [packed(layout.BOUND_STRUCT, *bound) for bound in command.partitions]
    head = packed(layout.CLEAN_UP_STRUCT, layout.CLEAN_UP, FORMAT_VERSION, len(bounds), len(rows))
    return b"".join((head, *rows, *bounds))


def read_clean_up(header: bytes) -> CleanUp:
    _, _, bounds, count = unpacked(layout.CLEAN_UP_STRUCT, header)
    rows = header[layout.CLEAN_UP_STRUCT.size :]
    split = count * layout.QUEUES_STRUCT.size
    if len(rows) != split + bounds * layout.BOUND_STRUCT.size:
        raise ProtocolError(f"a cleanup claims {count + bounds} rows in {len(header)} bytes")
    return CleanUp(
        tuple(layout.QUEUES_STRUCT.iter_unpack(rows[:split])),
        tuple(map(RetentionBound._make, layout.BOUND_STRUCT.iter_unpack(rows[split:]))),
    )
