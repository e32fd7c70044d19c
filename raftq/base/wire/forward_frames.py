"""Encodes FORWARD and FORWARDED: client requests relayed to the leader over the peer port, and the replies.

    kind u8 | hops u8 | flags u16 | with flag 1: user id u32 | the client's request, or the reply

Only a secured cluster sends user ids.

`hops` counts the nodes that forwarded the request. At `HOPS_MAX` it is refused with NotLeader, so
that two nodes that each think the other leads cannot forward it in a loop. A CANCEL is forwarded
the same way, on the stream of the request that it cancels.
"""

from struct import Struct
from typing import Final, NamedTuple

from raftq.errors import ProtocolError

Buffer = bytes | bytearray | memoryview

HOPS_MAX: Final = 2
_HEAD: Final = Struct("<BBH")
_USER: Final = Struct("<I")
_HAS_USER: Final = 1


class ForwardedFrame(NamedTuple):
    """A forwarded client request, or its reply."""

    kind: int
    hops: int
    body: Buffer
    user_id: int = 0


def encode_forward(kind: int, *parts: Buffer, hops: int = 1, user_id: int = 0) -> list[Buffer]:
    """The parts of a FORWARD or FORWARDED frame's body. `parts` are not copied."""
    if user_id:
        return [_HEAD.pack(kind, hops, _HAS_USER) + _USER.pack(user_id), *parts]
    return [_HEAD.pack(kind, hops, 0), *parts]


def decode_forward(body: memoryview) -> ForwardedFrame:
    """The inverse of `encode_forward`. The inner body is a slice of `body`.

    Raises: ProtocolError.
    """
    if len(body) < _HEAD.size:
        raise ProtocolError("a FORWARD is cut short")
    kind, hops, flags = _HEAD.unpack_from(body)
    if flags & ~_HAS_USER or hops > HOPS_MAX:
        raise ProtocolError(f"a FORWARD with {hops} hops, or with its reserved bytes set")
    rest = body[_HEAD.size :]
    if not flags:
        return ForwardedFrame(kind, hops, rest)
    if len(rest) < _USER.size or not (user_id := _USER.unpack_from(rest)[0]):
        raise ProtocolError("a FORWARD lacks its user id")
    return ForwardedFrame(kind, hops, rest[_USER.size :], user_id)
