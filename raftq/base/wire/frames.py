"""Framing: the frame header, and a reader that splits a byte stream into frames without copying.

    0        4         5      6         8          12
    +--------+---------+------+---------+----------+------------------+
    | length | version | kind | flags   | stream   | body             |
    | u32    | u8 = 1  | u8   | u16     | u32      | length - 8 bytes |
    +--------+---------+------+---------+----------+------------------+

`flags` is 0, except for FORWARDED_REPLY (1) and NOTHING_SKIPPED (2) in replies to clients that support them.

Rules:

1. A length is validated as soon as its four bytes arrive, before anything is allocated, so a peer
   that speaks TLS, HTTP or SSH to this port is refused at once.
2. Bodies are slices of the receive chunk. A chunk is reused only when no slice of it is left. Copy
   a small body before keeping it beyond the current event loop iteration.
3. Memory use follows the bytes received, not the announced length. A chunk starts small, grows with
   the connection's traffic, and shrinks again.
4. `connection.py`, not this module, knows which kinds are legal when.
"""

from struct import Struct
from typing import Final, NamedTuple

from raftq.base.limits import MAX_FRAME_BYTES, MAX_FRAME_BYTES_BEFORE_AUTH
from raftq.errors import ProtocolError, UnsupportedVersion

Buffer = bytes | bytearray | memoryview

PROTOCOL_VERSION: Final = 1
HEADER: Final = Struct("<IBBHI")
HEADER_BYTES: Final = HEADER.size
assert HEADER_BYTES == 12

_LENGTH: Final = Struct("<I")
_LENGTH_BYTES: Final = _LENGTH.size
_COUNTED: Final = HEADER_BYTES - _LENGTH_BYTES
"""The header bytes that `length` includes, and therefore its minimum."""

CHUNK_BYTES_MIN: Final = 4 * 1024
"""Ten thousand idle connections with a chunk each must stay cheap."""

CHUNK_BYTES_MAX: Final = 256 * 1024
"""The size of one read on a busy connection. Larger reads measured no faster."""

FORWARDED_REPLY: Final = 1
"""Flag: another node produced this reply, so the client can reach that node more directly."""

NOTHING_SKIPPED: Final = 2
"""Flag of BATCHES: no failover to a standby cluster has left out offsets here, so the client need not ask."""

_HTTP: Final = int.from_bytes(b"HTTP", "little")
"""The start of an HTTP response, read as a frame length."""

_GROWTH: Final = 4
"""An incomplete frame's chunk is at most this many times the bytes received so far."""


class FrameKind:
    """Numbers of the frame kinds. Plain ints, because they are compared for every frame."""

    HELLO: Final = 1
    WELCOME: Final = 2
    ERROR: Final = 3
    CONTROL: Final = 4
    CONTROLLED: Final = 5
    CHALLENGE: Final = 6
    GOODBYE: Final = 8
    PING: Final = 9
    PONG: Final = 10
    PUBLISH: Final = 16
    PUBLISHED: Final = 17
    RECEIVE: Final = 18
    DELIVERED: Final = 19
    SETTLE: Final = 20
    SETTLED: Final = 21
    READ: Final = 22
    BATCHES: Final = 23
    READY: Final = 24
    CANCEL: Final = 25
    COMMIT: Final = 26
    COMMITTED: Final = 27
    PEER_HELLO: Final = 64
    PEER_WELCOME: Final = 65
    RAFT: Final = 66
    HEARTBEATS: Final = 67
    HEARTBEAT_REPLIES: Final = 68
    FORWARD: Final = 69
    FORWARDED: Final = 70
    BOOTSTRAP: Final = 71
    GROUP: Final = 72
    REPAIR: Final = 73
    PRESENCE: Final = 74
    QUIET: Final = 75
    TUNNEL: Final = 76


KIND_NAMES: Final[dict[int, str]] = {value: name for name, value in vars(FrameKind).items() if name.isupper()}


class Frame(NamedTuple):
    """One received frame. `body` is a slice of the receive chunk."""

    kind: int
    flags: int
    stream: int
    body: memoryview

    @property
    def was_forwarded(self) -> bool:
        """Whether another node produced this reply."""
        return bool(self.flags & FORWARDED_REPLY)


class UnfinishedFrame(NamedTuple):
    """The header of a frame whose body is still arriving."""

    kind: int
    stream: int
    body_bytes: int


def encode_frame(kind: int, stream: int, *parts: Buffer, flags: int = 0) -> list[Buffer]:
    """The vectors of one frame: its header, then the parts as they are."""
    length = _COUNTED
    for part in parts:
        length += len(part)
    return [HEADER.pack(length, PROTOCOL_VERSION, kind, flags, stream), *parts]


class FrameReader:
    """Splits a byte stream into frames, with the interface of an `asyncio.BufferedProtocol`.

    `get_buffer` returns the chunk's free space. `received` takes the number of bytes written there,
    and returns the complete frames. An incomplete frame stays in place if it fits in the chunk, and
    otherwise moves to a new one.

        chunk   |  parsed  |  unfinished  |  free  |
                0      _start           _end

    Invariant: 0 <= _start <= _end <= len(_chunk).
    """

    __slots__ = ("_chunk", "_end", "_filled", "_flags", "_size", "_start", "_to_discard", "_view", "limit")  # fmt: skip

    def __init__(self, limit: int = MAX_FRAME_BYTES_BEFORE_AUTH, *, flags: int = 0) -> None:
        self._flags = flags
        """The flags that frames may have."""
        self.limit = limit
        """The largest allowed frame in bytes, including its header."""
        self._size = CHUNK_BYTES_MIN
        self._chunk = bytearray(self._size)
        self._view = memoryview(self._chunk)
        self._start = 0
        self._end = 0
        self._filled = False
        self._to_discard = 0
        """The bytes of a discarded frame that have not arrived yet."""

    def authenticated(self) -> None:
        """Allow frames of the full size, because the handshake is over."""
        self.limit = MAX_FRAME_BYTES

    @property
    def mid_frame(self) -> bool:
        """Whether a frame has begun and not ended."""
        return self._start != self._end or self._to_discard > 0

    @property
    def chunk_bytes(self) -> int:
        return len(self._chunk)

    def unfinished(self) -> UnfinishedFrame | None:
        """Return the header of a frame whose body has not fully arrived, or None."""
        if self._end - self._start < HEADER_BYTES:
            return None
        length, _, kind, _, stream = HEADER.unpack_from(self._view, self._start)
        return UnfinishedFrame(kind, stream, length - _COUNTED)

    def discard_unfinished(self) -> None:
        """Drop what has arrived of the `unfinished` frame, and drop its rest as that arrives."""
        self._to_discard = self.missing_bytes
        self._start = self._end
        self.shrink()

    def shrink(self) -> None:
        """Free a chunk that has grown for one large frame, instead of keeping it until the next read."""
        if len(self._chunk) > CHUNK_BYTES_MAX and self._start == self._end:
            self._replace(self._size, 0)
            self._filled = False

    @property
    def missing_bytes(self) -> int:
        """The bytes that the unfinished frame lacks; 0 until its length is known."""
        have = self._end - self._start
        if have < _LENGTH_BYTES:
            return 0
        return _LENGTH_BYTES + int(_LENGTH.unpack_from(self._view, self._start)[0]) - have

    def get_buffer(self, size_hint: int = -1) -> memoryview:
        """Free space for the next read; never empty. asyncio's `size_hint` is ignored."""
        del size_hint
        if self._start == self._end:
            # Rewinding costs more than reading a small frame, so it is not done for every read.
            if self._filled or 2 * self._start >= len(self._chunk):
                self._rewind()
        elif self._end == len(self._chunk):
            self._move()
        return self._view[self._end :]

    def received(self, count: int, *, one: bool = False) -> list[Frame]:
        """The frames completed by `count` more bytes in the last buffer from `get_buffer`.

        With `one`, return at most the first, so that the caller can change `limit` for the next.
        Call again with a count of 0 for the rest.

        Raises: ProtocolError, UnsupportedVersion. The connection is then unusable.
        """
        view = self._view
        start = self._start
        end = self._end = self._end + count
        assert end <= len(view), "more bytes than the buffer has"
        if end == len(view):
            self._filled = True
        if self._to_discard:
            discarded = min(self._to_discard, end - start)
            self._to_discard -= discarded
            start += discarded
        limit = self.limit
        unpack = HEADER.unpack_from
        frames = []
        while end - start >= HEADER_BYTES:
            length, version, kind, flags, stream = unpack(view, start)
            if not _COUNTED <= length <= limit - _LENGTH_BYTES:
                raise _bad_length(length, limit)
            if version != PROTOCOL_VERSION:
                raise UnsupportedVersion(f"a frame of protocol version {version}; this side speaks {PROTOCOL_VERSION}")
            if flags & ~self._flags:
                raise ProtocolError(f"a frame has unknown flags 0x{flags:04x}")
            stop = start + _LENGTH_BYTES + length
            if stop > end:
                break
            # Equivalent to `Frame(...)`, but saves a Python call.
            fields = (kind, flags, stream, view[start + HEADER_BYTES : stop])
            frames.append(tuple.__new__(Frame, fields))
            start = stop
            if one:
                break
        else:
            if end - start >= _LENGTH_BYTES:
                (length,) = _LENGTH.unpack_from(view, start)
                if not _COUNTED <= length <= limit - _LENGTH_BYTES:
                    raise _bad_length(length, limit)
        self._start = start
        return frames

    def _rewind(self) -> None:
        """With all bytes parsed, reuse the chunk from its start if no slice of it is alive."""
        free_bytes = len(self._chunk) - self._end
        if self._filled:
            self._size = min(CHUNK_BYTES_MAX, max(2 * self._size, CHUNK_BYTES_MIN))
        self._view.release()
        if len(self._chunk) == self._size and _is_free(self._chunk):
            self._view = memoryview(self._chunk)
            self._start = self._end = 0
        elif free_bytes >= len(self._chunk) // 4 and len(self._chunk) == self._size:
            self._view = memoryview(self._chunk)
        else:
            if not self._filled:
                self._size = max(self._size // 2, CHUNK_BYTES_MIN)
            self._replace(self._size, 0)
        self._filled = False

    def _move(self) -> None:
        """Move the incomplete last frame of a full chunk to a new chunk with more space.

        `received` has already validated the frame's length, if those four bytes have arrived.
        """
        have = self._end - self._start
        need = HEADER_BYTES
        if have >= _LENGTH_BYTES:
            need = _LENGTH_BYTES + int(_LENGTH.unpack_from(self._view, self._start)[0])
        if self._filled:
            self._size = min(CHUNK_BYTES_MAX, 2 * self._size)
        self._replace(max(self._size, min(need, _GROWTH * have)), have)
        self._filled = False

    def _replace(self, size: int, have: int) -> None:
        chunk = bytearray(size)
        if have:
            chunk[:have] = self._view[self._start : self._end]
        self._chunk = chunk
        self._view = memoryview(chunk)
        self._start = 0
        self._end = have


def _bad_length(length: int, limit: int) -> ProtocolError:
    if length == _HTTP:
        return ProtocolError(
            "the other side speaks HTTP: is it a node's port for health and metrics "
            "(--admin-listen)? Clients use the port of --listen"
        )
    return ProtocolError(
        f"a frame announces {length} bytes; {_COUNTED} to {limit - _LENGTH_BYTES} are allowed here: "
        "is the other side raftq, and is TLS on at both ends or at none?"
    )


def _is_free(chunk: bytearray) -> bool:
    """Whether no view of the chunk is alive. Python lets it be resized only then."""
    last = chunk[-1]
    try:
        chunk.pop()
    except BufferError:
        return False
    chunk.append(last)
    return True
