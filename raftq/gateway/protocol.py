"""Adds to uvicorn's HTTP/1.1 protocol the size, time and connection limits that the gateway needs.

At the connection limit, a connection without a request in progress is closed to admit the new one.
"""

import asyncio
from http import HTTPStatus
from typing import Any, Final, cast

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from raftq.base.env.process import open_file_limit
from raftq.base.env.tls.stream import TlsAcceptor, TlsPolicy
from raftq.base.limits import CLIENT_BYTES_PER_SECOND_MIN, KIB, MIB
from raftq.base.observability.admin_port import encode_response, json_response
from raftq.base.security.pending_connections import PendingConnections, Stage
from raftq.errors import TlsError
from raftq.gateway.sqs import replies

MAX_URL_BYTES: Final = 8 * KIB
MAX_HEADER_BYTES: Final = 16 * KIB
MAX_HEADERS: Final = 100
MAX_BODY_BYTES: Final = 4 * MIB
"""JSON escapes can triple the size of a 1 MiB message."""
MAX_PIPELINED: Final = 16
MAX_CONNECTIONS: Final = 4_000
"""Per worker. Each may hold a long poll, which uses one of a node connection's 4,096 streams."""

REQUEST_SECONDS: Final = 10.0
RESPONSE_SECONDS: Final = 30.0
"""A request and a response may take longer than these while they keep up the minimum rate."""
_LINGER_SECONDS: Final = 2.0


class LimitedProtocol(HttpToolsProtocol):
    """Refuses oversized and slow requests, and disconnects clients that do not read."""

    def __init__(self, pending: "PendingConnections[LimitedProtocol]", **options: Any) -> None:
        super().__init__(**options)
        self._pending = pending

    _read_timer: asyncio.TimerHandle | None = None
    _write_timer: asyncio.TimerHandle | None = None
    _refused = False
    _framing_bytes = 0
    """Received since the last body data or end of headers; the parser buffers these."""
    _body_bytes = 0
    _declined_head = b""
    """The head of a request that offers another protocol, without the offer."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._start_timer()
        # The other descriptors are for connections to the cluster.
        limit = min(MAX_CONNECTIONS, open_file_limit() * 3 // 4)
        excess = len(self.connections) - limit
        for other in self._pending.evict(keep=len(self._pending) - excess):
            self._count("evicted")
            self.connections.discard(other)
            other.transport.abort()
        self._pending.add(self, self.client)
        if len(self.connections) > limit:
            self._refuse(503, "The gateway has too many connections.")

    def _count(self, reason: str) -> None:
        self.app_state["metrics"].refused.labels(reason).inc()

    def tls_started(self) -> None:
        self._pending.advance(self, Stage.TLS)

    def connection_lost(self, exc: Exception | None) -> None:
        self._pending.discard(self)
        if isinstance(exc, TlsError):
            self._count("tls")
        self._stop_timer()
        self.resume_writing()
        super().connection_lost(exc)

    def data_received(self, data: bytes | memoryview) -> None:
        for start in range(0, len(data), MAX_HEADER_BYTES):
            if self._refused:
                return
            self._start_timer()
            chunk = bytes(data[start : start + MAX_HEADER_BYTES])
            self._framing_bytes += len(chunk)
            self._parse(chunk)
            if self._framing_bytes > MAX_URL_BYTES + MAX_HEADER_BYTES:
                self._refuse(431, "The request's headers are too large.")

    def _parse(self, data: bytes) -> None:
        """Feed the parser. After an upgrade offer it skips the body, so a new parser reads the request again."""
        self._unset_keepalive_if_required()
        while data:
            try:
                self.parser.feed_data(data)
                return
            except httptools.HttpParserError:
                self._refuse(400, "The request is not valid HTTP/1.1.")
                return
            except httptools.HttpParserUpgrade as upgrade:
                data, self._declined_head = self._declined_head + data[upgrade.args[0] :], b""
                self.parser = httptools.HttpRequestParser(self)
                self.parser.set_dangerous_leniencies(lenient_data_after_close=True)

    def _decline_upgrade(self) -> None:
        method, version = self.parser.get_method(), self.parser.get_http_version().encode()
        is_optional = method != b"CONNECT" and self._get_upgrade() != b"websocket"
        self._require(is_optional, 400, "Only HTTP/1.1 is supported.")
        lines = [b"%s %s HTTP/%s" % (method, self.url, version)]
        lines += [b"%s: %s" % header for header in self.headers if header[0] != b"upgrade"]
        self._declined_head = b"\r\n".join([*lines, b"", b""])

    def on_message_begin(self) -> None:
        self._start_timer()
        self._pending.advance(self, Stage.REQUEST)
        super().on_message_begin()

    def on_url(self, url: bytes) -> None:
        super().on_url(url)
        self._require(len(self.url) <= MAX_URL_BYTES, 414, "The URL is too long.")

    def on_headers_complete(self) -> None:
        self._framing_bytes = 0
        size = sum([len(name) + len(value) for name, value in self.headers])
        fits = size <= MAX_HEADER_BYTES and len(self.headers) <= MAX_HEADERS
        self._require(fits, 431, "The request's headers are too large.")
        self._require(self.url.startswith(b"/"), 400, "The request target must be a path.")
        if self.parser.should_upgrade():
            self._decline_upgrade()
            return
        self._require(len(self.pipeline) < MAX_PIPELINED, 429, "Too many pipelined requests.")
        self._check_body(int(dict(self.headers).get(b"content-length", 0)))
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._framing_bytes = 0
        self._body_bytes += len(body)
        self._check_body(self._body_bytes)
        super().on_body(body)

    def on_message_complete(self) -> None:
        if self._declined_head:
            return
        self._body_bytes = 0
        # After an early response uvicorn has no idle timer, so this one keeps running.
        if not self.cycle.response_complete:
            self._stop_timer()
            self._pending.discard(self)
        super().on_message_complete()

    def pause_writing(self) -> None:
        self._watch_response()
        self._pending.add(self, self.client, Stage.ANSWERED)
        super().pause_writing()

    def _watch_response(self) -> None:
        unsent = self.transport.get_write_buffer_size()
        self._write_timer = self.loop.call_later(RESPONSE_SECONDS, self._check_response, unsent)

    def _check_response(self, unsent_before: int) -> None:
        sent = unsent_before - self.transport.get_write_buffer_size()
        if sent >= CLIENT_BYTES_PER_SECOND_MIN * RESPONSE_SECONDS:
            self._watch_response()
        else:
            self.transport.abort()

    def resume_writing(self) -> None:
        if self._write_timer is not None:
            self._write_timer.cancel()
        super().resume_writing()

    def shutdown(self) -> None:
        """End long polls first: uvicorn waits for open requests before it tells the application."""
        self.app_state["stopping"].set()
        super().shutdown()

    def on_response_complete(self) -> None:
        if not self.pipeline and self in self.connections:
            self._pending.add(self, self.client, Stage.ANSWERED)
        super().on_response_complete()

    def send_400_response(self, msg: str) -> None:
        self._refuse(400, msg)

    def _check_body(self, size: int) -> None:
        self._require(size <= MAX_BODY_BYTES, 413, "The request body is larger than 4 MiB.")

    def _require(self, condition: bool, status: int, message: str) -> None:
        if not condition:
            self._refuse(status, message)
            raise ValueError(message)  # Stops the parser.

    def _start_timer(self) -> None:
        if self._read_timer is None:
            self._read_timer = self.loop.call_later(REQUEST_SECONDS, self._check_progress, 0)

    def _stop_timer(self) -> None:
        if self._read_timer is not None:
            self._read_timer.cancel()
            self._read_timer = None

    def _check_progress(self, before: int) -> None:
        received = self._body_bytes
        if received - before >= CLIENT_BYTES_PER_SECOND_MIN * REQUEST_SECONDS:
            self._read_timer = self.loop.call_later(REQUEST_SECONDS, self._check_progress, received)
        else:
            self._refuse(408, "The request did not arrive in time.")

    def _refuse(self, status: int, message: str) -> None:
        """Respond, then discard input briefly: closing at once would reset the response away."""
        if self._refused:
            return
        self._refused = True
        self._count({408: "timeout", 503: "limit"}.get(status, "invalid"))
        self._stop_timer()
        self._read_timer = self.loop.call_later(_LINGER_SECONDS, self.transport.abort)
        if self.pipeline or self.transport.is_closing():
            self.transport.abort()  # A response now would be taken for that of an earlier request.
            return
        if self.cycle:
            self.cycle.disconnected = True
            self.cycle.waiting_for_100_continue = False
            self.cycle.message_event.set()
        phrase = HTTPStatus(status).phrase
        kind, body = replies.refusal(self.headers or (), status, phrase.replace(" ", ""), message)
        head = (
            f"HTTP/1.1 {status} {phrase}\r\ncontent-type: {kind}\r\n"
            f"content-length: {len(body)}\r\nconnection: close\r\n\r\n"
        )
        self.transport.write(head.encode() + body)
        self.flow.resume_reading()
        if self.transport.can_write_eof():
            self.transport.write_eof()


class _LimitedTlsProtocol(LimitedProtocol):
    """A `LimitedProtocol` that reads from raftq's TLS stream, which starts it before the handshake.

    asyncio's own TLS would keep a connection out of all limits until then.
    """

    def __init__(self, buffer: memoryview, **options: Any) -> None:
        super().__init__(**options)
        self._buffer = buffer

    def get_buffer(self, _sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(bytes(self._buffer[:nbytes]))


class Port:
    """uvicorn's protocol factory. Each worker process gets a copy before its first connection."""

    def __init__(self) -> None:
        self._pending: PendingConnections[LimitedProtocol] = PendingConnections()
        self._tls: TlsAcceptor | None = None
        self._buffer = bytearray(64 * KIB)

    def __call__(self, **options: Any) -> asyncio.BaseProtocol:
        identity = options["app_state"]["tls"]
        if identity is None:
            return LimitedProtocol(self._pending, **options)
        if self._tls is None:
            refusal = encode_response(json_response(400, {"message": "Use https:// on this port."}))
            policy = TlsPolicy(accept=lambda: identity.current().accept, plain_refusal=refusal)
            self._tls = TlsAcceptor(policy)
        inner = _LimitedTlsProtocol(memoryview(self._buffer), pending=self._pending, **options)
        return self._tls.wrap(cast("asyncio.BufferedProtocol", inner))
