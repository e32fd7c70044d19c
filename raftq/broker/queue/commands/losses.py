"""DISCARD_LOST: the command with which a forced recovery gives up messages whose bodies no replica has."""

from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import packed, unpacked
from raftq.errors import ProtocolError


class LostRange(NamedTuple):
    """The offsets [start, stop) of a partition."""

    queue: QueueId
    partition: PartitionNumber
    start: int
    stop: int


class DiscardLost(NamedTuple):
    """Discard these messages, whose bodies no longer exist."""

    ranges: tuple[LostRange, ...]


def encode_discard_lost(command: DiscardLost) -> bytes:
    rows = [packed(layout.LOST_RANGE_STRUCT, *each) for each in command.ranges]
    head = packed(layout.DISCARD_LOST_STRUCT, layout.DISCARD_LOST, FORMAT_VERSION, len(rows))
    return b"".join((head, *rows))


def read_discard_lost(header: bytes) -> DiscardLost:
    _, _, count = unpacked(layout.DISCARD_LOST_STRUCT, header)
    rows = header[layout.DISCARD_LOST_STRUCT.size :]
    if len(rows) != count * layout.LOST_RANGE_STRUCT.size:
        raise ProtocolError(f"a loss claims {count} ranges in {len(header)} bytes")
    return DiscardLost(tuple(map(LostRange._make, layout.LOST_RANGE_STRUCT.iter_unpack(rows))))
