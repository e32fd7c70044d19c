"""Pads handshakes and keepalives, to find out whether the direct path to a peer carries large packets.

With a wrong MTU, a path passes small packets and silently drops large ones. TCP keeps the order, so the
first large packet stalls its connection for good, and the peer seems to have fallen silent. On a slow
path padding only arrives later.

Rules

1. The greetings of a direct connection (the handshake's hello and welcome) are padded. Otherwise every redial
   would succeed, count as health, and keep a tunnel through another node from opening.
2. The size limit of a greeting is too low to fill a jumbo packet. So if the peer is known to skip
   them, filler frames precede the hello, and the peer sends as many before its welcome.
3. A link sends padding every `PADDING_US`, so that the fault is found on an idle link too.
"""

from enum import Enum, auto
from typing import Final

from raftq.base.limits import KIB, SECOND
from raftq.base.wire.frames import Frame, FrameKind, FrameReader, encode_frame

PADDING_BYTES: Final = 2 * KIB
"""More than an Ethernet packet holds. With the filler, a greeting exceeds a jumbo packet of 9,216 bytes."""

PADDING_US: Final = 2 * SECOND

PADDED_PING: Final = b"".join(encode_frame(FrameKind.PING, 0, bytes(PADDING_BYTES)))

_FILLER_FRAMES: Final = 2
_FILLER_FRAME_BYTES: Final = 3_600
FILLER: Final = b"".join(encode_frame(FrameKind.PING, 0, bytes(_FILLER_FRAME_BYTES))) * _FILLER_FRAMES


class GreetingSize(Enum):
    """How much padding a hello or a welcome has."""

    SMALL = auto()
    PADDED = auto()
    JUMBO = auto()
    """Padded, and preceded by the filler."""

    @property
    def padding_bytes(self) -> int:
        return 0 if self is GreetingSize.SMALL else PADDING_BYTES

    def encode(self, frame_kind: int, greeting: bytes) -> bytes:
        """Return the frames as one buffer. In several writes, the kernel might send them in small packets."""
        filler = FILLER if self is GreetingSize.JUMBO else b""
        return b"".join([filler, *encode_frame(frame_kind, 0, greeting)])


class GreetingReader:
    """Reads the first frame of a connection that is not filler."""

    def __init__(self, reader: FrameReader) -> None:
        self.filler_frames = 0
        self._reader = reader

    def received(self, nbytes: int) -> Frame | None:
        """The frame, if these bytes complete it. Raises: ProtocolError, UnsupportedVersion."""
        while frames := self._reader.received(nbytes, one=True):
            [frame] = frames
            is_filler = frame.kind == FrameKind.PING and len(frame.body) == _FILLER_FRAME_BYTES
            if not is_filler or self.filler_frames == _FILLER_FRAMES:
                return frame
            self.filler_frames += 1
            nbytes = 0
        return None
