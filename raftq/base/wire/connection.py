"""The protocol state of one client connection, without I/O: the legal frames and the open streams.

The server's listener and the client's connection each wrap one end.

    state         the server accepts                  the client accepts
    GREETING      HELLO                               WELCOME, CHALLENGE, ERROR, PING, PONG
    OPEN          requests, CANCEL, GOODBYE,          replies to its open streams, ERROR,
                  PING, PONG                          PING, PONG
    CLOSED        nothing                             nothing

A stream is open from its request until its one reply; the client may then reuse its number. CANCEL
asks for an immediate reply to a waiting RECEIVE, READ or CONTROL, or to a SETTLE (an ack) that the leader
has deferred; each still gets exactly one.

Rules:

1. All rules about the order of frames are in this file.
2. Any other frame is a ProtocolError and makes the connection CLOSED. The server sends one ERROR
   frame on stream 0 if it can, and both ends close.
3. The caller handles time: handshake and frame timeouts, and pings on an idle connection.
"""

from typing import Final

from raftq.base.limits import MAX_STREAMS
from raftq.base.wire.frames import (
    FORWARDED_REPLY,
    KIND_NAMES,
    NOTHING_SKIPPED,
    Buffer,
    Frame,
    FrameKind,
    FrameReader,
    UnfinishedFrame,
    encode_frame,
)
from raftq.errors import ProtocolError, UnsupportedVersion

GREETING: Final = "greeting"
OPEN: Final = "open"
CLOSED: Final = "closed"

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

        With `takes_reports`, a PONG may have a body (`progress.py`).
        """
        assert self.state == GREETING
        self._takes_reports = takes_reports
        self.state = OPEN
        self.reader.authenticated()


def _unexpected(kind: int, state: str) -> ProtocolError:
    name = KIND_NAMES.get(kind, f"of unknown kind {kind}")
    return ProtocolError(f"unexpected frame {name} on a connection in state {state!r}")
