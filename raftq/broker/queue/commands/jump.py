"""JUMP and OPEN_AT_FLOOR: the commands that make numbers go forward after history has gone back.

`administration.jumping` applies them, and `raftq.base.jumps` computes their floor.
"""

from typing import NamedTuple

from raftq.base.jumps import LAST_FLOOR
from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import exactly, packed, unpacked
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
