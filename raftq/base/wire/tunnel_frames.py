"""Encodes TUNNEL frames, which relay a connection between two nodes through a third that reaches both.

    step u8 | is_relayed u8 | length u16 | node name | data

`raftq.log.host.transport.tunnels` sends them. The frame's stream is the tunnel's number. An end names the other
end. The node between them sets `is_relayed`, and replaces the name with the sender's.
"""

from enum import IntEnum
from struct import Struct, error
from typing import Final, NamedTuple

from raftq.base.limits import KIB, MIB
from raftq.base.wire.frames import Buffer
from raftq.errors import ProtocolError

WINDOW_BYTES: Final = 4 * MIB
"""An end may send this much that is not acknowledged, which bounds the buffer of the node between."""

ACK_BYTES: Final = 256 * KIB
"""What each ACK acknowledges."""

_HEAD: Final = Struct("<B?H")


class TunnelStep(IntEnum):
    """The kind of a tunnel message. SEEK and FOUND look for a path; the others belong to one tunnel."""

    SEEK = 1
    FOUND = 2
    OPEN = 3
    DATA = 4
    ACK = 5
    CLOSE = 6


class TunnelMessage(NamedTuple):
    """The body of a TUNNEL frame."""

    step: TunnelStep
    node: str
    data: Buffer = b""
    is_relayed: bool = False


def encode_tunnel(message: TunnelMessage) -> list[Buffer]:
    """The parts of the body. The data is not copied."""
    name = message.node.encode()
    head = _HEAD.pack(message.step, message.is_relayed, len(name)) + name
    return [head, message.data] if message.data else [head]


def decode_tunnel(body: memoryview) -> TunnelMessage:
    """Decode the body of a TUNNEL frame. Raises: ProtocolError."""
    try:
        step, is_relayed, length = _HEAD.unpack_from(body)
        end = _HEAD.size + length
        if end > len(body):
            raise ProtocolError("a TUNNEL is cut short")
        node = str(body[_HEAD.size : end], "utf-8")
        return TunnelMessage(TunnelStep(step), node, body[end:], is_relayed)
    except (error, ValueError) as cause:
        raise ProtocolError(f"a malformed TUNNEL: {cause}") from cause
