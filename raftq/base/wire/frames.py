"""Frames: their header, a reader that splits a byte stream into them without copying, and their legal order.

    0        4         5      6         8          12
    +--------+---------+------+---------+----------+------------------+
    | length | version | kind | flags   | stream   | body             |
    | u32    | u8 = 1  | u8   | u16     | u32      | length - 8 bytes |
    +--------+---------+------+---------+----------+------------------+

`flags` is 0, except for FORWARDED_REPLY (1) and NOTHING_SKIPPED (2) in replies to clients that support them.

`ServerConnection` and `ClientEnd` have the protocol state of one client connection: the legal frames and the open
streams. The server's listener and the client's connection each wrap one end.

    state         the server accepts                  the client accepts
    GREETING      HELLO                               WELCOME, CHALLENGE, ERROR, PING, PONG
    OPEN          requests, CANCEL, GOODBYE,          replies to its open streams, ERROR,
                  PING, PONG                          PING, PONG
    CLOSED        nothing                             nothing

A stream is open from its request until its one reply; the client may then reuse its number. CANCEL
asks for an immediate reply to a waiting RECEIVE, READ or CONTROL, or to a SETTLE (an ack) that the leader
has deferred; each still gets exactly one.

Rules:
1. A length is validated as soon as its four bytes arrive, before anything is allocated, so a peer
   that speaks TLS, HTTP or SSH to this port is refused at once.
2. Bodies are slices of the receive chunk. A chunk is reused only when no slice of it is left. Copy
   a small body before keeping it beyond the current event loop iteration.
3. Memory use follows the bytes received, not the announced length. A chunk starts small, grows with
   the connection's traffic, and shrinks again.
4. All rules about the order of frames are in this file. A frame that the table lacks is a ProtocolError and makes
   the connection CLOSED. The server sends one ERROR frame on stream 0 if it can, and both ends close.
5. The caller handles time: handshake and frame timeouts, and pings on an idle connection.
"""

from struct import Struct
from typing import Final, NamedTuple

from raftq.base.limits import MAX_FRAME_BYTES, MAX_FRAME_BYTES_BEFORE_AUTH, MAX_STREAMS
from raftq.errors import ProtocolError, UnsupportedVersion

Buffer = bytes | bytearray | memoryview

PROTOCOL_VERSION: Final = 1
HEADER: Final = Struct("<IBBHI")
HEADER_BYTES: Final = HEADER.size

GREETING: Final = "greeting"
OPEN: Final = "open"
CLOSED: Final = "closed"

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


_K = FrameKind

REPLIES: Final[dict[int, frozenset[int]]] = {
    _K.HELLO: frozenset({_K.WELCOME, _K.CHALLENGE, _K.ERROR}),
    _K.CONTROL: frozenset({_K.CONTROLLED, _K.ERROR}),
    _K.PUBLISH: frozenset({_K.PUBLISHED, _K.ERROR}),
    _K.RECEIVE: frozenset({_K.DELIVERED, _K.READY, _K.ERROR}),
    _K.SETTLE: frozenset({_K.SETTLED, _K.ERROR}),
    _K.READ: frozenset({_K.BATCHES, _K.ERROR}),
    _K.COMMIT: frozenset({_K.COMMITTED, _K.ERROR}),
}
"""The legal replies to each request."""

CANCELLABLE: Final = frozenset({_K.RECEIVE, _K.READ})

_BOTH: Final = frozenset({_K.PING, _K.PONG})
_REQUESTS: Final = frozenset(REPLIES) - {_K.HELLO}
_NOTHING: Final[frozenset[int]] = frozenset()

SERVER_ACCEPTS: Final[dict[str, frozenset[int]]] = {
    GREETING: frozenset({_K.HELLO}),
    OPEN: _REQUESTS | _BOTH | {_K.CANCEL, _K.GOODBYE},
    CLOSED: _NOTHING,
}

PING: Final = b"".join(encode_frame(_K.PING, 0))
PONG: Final = b"".join(encode_frame(_K.PONG, 0))
GOODBYE: Final = b"".join(encode_frame(_K.GOODBYE, 0))


class ServerConnection:
    """The server's end. `streams` maps each open stream to the kind of its request."""

    __slots__ = ("reader", "state", "streams")

    def __init__(self) -> None:
        self.reader = FrameReader()
        self.state = GREETING
        self.streams: dict[int, int] = {}

    def received(self, count: int) -> list[Frame]:
        """The frames completed by `count` more bytes in the reader's buffer, validated, in order.

        They include PING, PONG, CANCEL and GOODBYE, which the caller must handle.

        Raises: ProtocolError, UnsupportedVersion.
        """
        try:
            frames = self.reader.received(count)
            streams = self.streams
            for kind, _, stream, body in frames:
                accepted = SERVER_ACCEPTS[self.state]
                if kind not in accepted:
                    raise _unexpected(kind, self.state)
                if kind in REPLIES:
                    if stream in streams or not stream or len(streams) >= MAX_STREAMS:
                        raise self._bad_stream(stream)
                    streams[stream] = kind
                elif len(body):
                    raise ProtocolError(f"a {KIND_NAMES[kind]} frame has a body")
        except ProtocolError, UnsupportedVersion:
            self.state = CLOSED
            raise
        return frames

    def _bad_stream(self, stream: int) -> ProtocolError:
        if stream in self.streams or not stream:
            return ProtocolError(f"stream {stream} is in use, or is 0")
        return ProtocolError(f"more than {MAX_STREAMS} requests in flight")

    def unfinished_request(self) -> UnfinishedFrame | None:
        """The request whose header has arrived and whose body has not.

        Raises: ProtocolError if that frame could not be accepted once it is complete.
        """
        frame = self.reader.unfinished()
        if frame is None:
            return None
        if frame.kind not in _REQUESTS:
            error = _unexpected(frame.kind, self.state)
        elif frame.stream in self.streams or not frame.stream or len(self.streams) >= MAX_STREAMS:
            error = self._bad_stream(frame.stream)
        else:
            return frame
        self.state = CLOSED
        raise error

    def discard_request(self) -> UnfinishedFrame:
        """Drop the body of the `unfinished_request`, and open its stream for the refusal."""
        frame = self.reader.unfinished()
        assert frame is not None, "a request is unfinished"
        self.streams[frame.stream] = frame.kind
        self.reader.discard_unfinished()
        return frame

    def welcomed(self) -> None:
        """Record that the HELLO was accepted, which allows all requests and full-size frames."""
        assert self.state == GREETING
        self.state = OPEN
        self.reader.authenticated()

    def reply(self, kind: int, stream: int, *parts: Buffer, flags: int = 0) -> list[Buffer]:
        """The vectors of a reply; closes its stream."""
        request = self.streams.pop(stream)
        assert kind in REPLIES[request], "a reply that does not fit its request"
        return encode_frame(kind, stream, *parts, flags=flags)


class ClientEnd:
    """The client's end. `streams` maps each open stream to the kind of its request."""

    __slots__ = ("_last", "_takes_reports", "reader", "state", "streams")

    def __init__(self) -> None:
        self.reader = FrameReader(flags=FORWARDED_REPLY | NOTHING_SKIPPED)
        self.state = GREETING
        self.streams: dict[int, int] = {}
        self._last = 0
        self._takes_reports = False

    @property
    def is_full(self) -> bool:
        """Whether as many requests are in flight as a server takes."""
        return len(self.streams) >= MAX_STREAMS

    def request(self, kind: int, *parts: Buffer) -> tuple[int, list[Buffer]]:
        """Open a stream; return its number and the request's vectors. Check `is_full` first."""
        assert self.state == (GREETING if kind == _K.HELLO else OPEN)
        assert kind in REPLIES
        stream = self._last
        while True:
            stream = stream % 0xFFFF_FFFF + 1
            if stream not in self.streams:
                break
        self._last = stream
        self.streams[stream] = kind
        return stream, encode_frame(kind, stream, *parts)

    def cancel(self, stream: int) -> list[Buffer]:
        """The CANCEL frame for a waiting request; empty if its reply has already come."""
        kind = self.streams.get(stream)
        if kind not in CANCELLABLE and kind != _K.CONTROL:
            return []
        return encode_frame(_K.CANCEL, stream)

    def hurry(self) -> list[Buffer]:
        """Return a CANCEL frame for each SETTLE in flight, so that the leader stops deferring them."""
        settles = [stream for stream, kind in self.streams.items() if kind == _K.SETTLE]
        return [vector for stream in settles for vector in encode_frame(_K.CANCEL, stream)]

    def received(self, count: int) -> list[Frame]:
        """The frames completed by `count` more bytes in the reader's buffer, validated, in order.

        Raises: ProtocolError, UnsupportedVersion.
        """
        try:
            frames = self.reader.received(count)
            for kind, _, stream, body in frames:
                if self.state == CLOSED:
                    raise _unexpected(kind, self.state)
                if kind in _BOTH:
                    if len(body) and not (kind == _K.PONG and self._takes_reports):
                        raise ProtocolError(f"a {KIND_NAMES[kind]} frame has a body")
                elif stream or kind != _K.ERROR:
                    # An ERROR on stream 0 belongs to no request; the server closes after it.
                    request = self.streams.pop(stream, None)
                    if request is None or kind not in REPLIES[request]:
                        raise _unexpected(kind, self.state)
        except ProtocolError, UnsupportedVersion:
            self.state = CLOSED
            raise
        return frames

    def welcomed(self, *, takes_reports: bool = False) -> None:
        """Record that the WELCOME was accepted, which allows requests.

        With `takes_reports`, a PONG may have a body (`progress_reports.py`).
        """
        assert self.state == GREETING
        self._takes_reports = takes_reports
        self.state = OPEN
        self.reader.authenticated()


def _unexpected(kind: int, state: str) -> ProtocolError:
    name = KIND_NAMES.get(kind, f"of unknown kind {kind}")
    return ProtocolError(f"unexpected frame {name} on a connection in state {state!r}")
