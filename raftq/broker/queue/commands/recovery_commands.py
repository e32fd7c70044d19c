"""The commands with which a group goes on after it has lost a part of its history.

JUMP and OPEN_AT_FLOOR make numbers go forward. `administration.jumping` applies them, and `raftq.base.jumps` computes
their floor. With DISCARD_LOST, a forced recovery gives up messages whose bodies no replica has.

RESTART_PARTITION opens a partition again, empty, after its group was abandoned as lost. Its offsets and producer epochs
start above all earlier ones, so that clients cannot confuse them.
"""

from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.jumps import LAST_FLOOR
from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.core import Configure
from raftq.broker.queue.commands.layout import exactly, packed, unpacked
from raftq.errors import ProtocolError


class JumpGroup(NamedTuple):
    """Make all partitions of the group jump to the floor. A repetition with the same floor changes nothing."""

    floor: int


def encode_jump(floor: int) -> bytes:
    return packed(layout.FLOOR_STRUCT, layout.JUMP, FORMAT_VERSION, floor)


def read_jump(header: bytes) -> JumpGroup:
    _, _, floor = exactly(layout.FLOOR_STRUCT, header)
    return JumpGroup(_checked(floor))


def at_floor(floor: int, opening: bytes) -> bytes:
    """Make a CONFIGURE, ADD_PARTITION or RESTART_PARTITION begin its partition with a jump, unless `floor` is 0."""
    if not floor:
        return opening
    return packed(layout.FLOOR_STRUCT, layout.OPEN_AT_FLOOR, FORMAT_VERSION, floor) + opening


def split_at_floor(header: bytes) -> tuple[int, bytes]:
    """Return the floor of an OPEN_AT_FLOOR, and the command within it. Raises: ProtocolError."""
    _, _, floor = unpacked(layout.FLOOR_STRUCT, header)
    opening = header[layout.FLOOR_STRUCT.size :]
    if not opening or opening[0] not in {layout.CONFIGURE, layout.ADD_PARTITION, layout.RESTART_PARTITION}:
        raise ProtocolError("an OPEN_AT_FLOOR must have a command that opens a partition")
    return _checked(floor), opening


def _checked(floor: int) -> int:
    if not 1 <= floor <= LAST_FLOOR:
        raise ProtocolError(f"a floor is 1 to {LAST_FLOOR}, not {floor}")
    return floor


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


class RestartPartition(NamedTuple):
    """Open the partition anew. `generation` counts how often the group was abandoned."""

    generation: int
    partition: Configure


def encode_restart_partition(generation: int, add_partition: bytes) -> bytes:
    """Encode the command around `add_partition`, the ADD_PARTITION that would open the partition at offset 0."""
    head = packed(layout.RESTART_STRUCT, layout.RESTART_PARTITION, FORMAT_VERSION, generation)
    return head + add_partition
