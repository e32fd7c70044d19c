"""Serves the admin port of a node or worker: health checks and metrics over HTTP/1.x, parsed with h11.

    GET /health/live    200 while the process responds, unless it is a stuck worker
    GET /health/ready   200, or 503 with the reasons as JSON
    GET /metrics        the Prometheus text format

HEAD and OPTIONS return the status that GET would. `OPTIONS /`, HAProxy's default check, is a
readiness check. Each connection serves one request; request bodies are ignored. This module is an
asyncio protocol and opens no socket itself.
"""

import asyncio
import json
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Final, NamedTuple, cast
from urllib.parse import urlsplit

import h11

from raftq.base.security.pending_connections import SMALL_PORT_CONNECTIONS, PendingConnections, Stage

HEAD_BYTES_MAX: Final = 8 * 1024
"""Limit for the request line and headers together."""

HEAD_SECONDS: Final = 5.0
RESPONSE_SECONDS: Final = 30.0

_METHODS: Final = ("GET", "HEAD", "OPTIONS")
_READY_PATH: Final = "/health/ready"
_JSON: Final = "application/json"
METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


class HttpResponse(NamedTuple):
    """An HTTP response."""

    status: int
    content_type: str
    body: bytes


PageHandler = Callable[[], HttpResponse | asyncio.Future[HttpResponse]]


class HttpRequest(NamedTuple):
    """A request's method, and its path without the query."""

    method: str
    path: str


class BadRequest(Exception):
    """The request is refused with the HTTP status `status`."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def parse_head(received: bytes) -> HttpRequest | None:
    """Parse the bytes received so far; None until the headers are complete.

    Raises: BadRequest.
    """
    if b"\0" in received[:4]:
        # A raftq client on the wrong port would otherwise wait for its timeout.
        raise BadRequest(400, "a request begins with GET or HEAD; clients use the port of --listen")
    parser = h11.Connection(h11.SERVER)
    parser.receive_data(_with_host(received))
    try:
        event = parser.next_event()
    except h11.RemoteProtocolError as error:
        # h11's message quotes the input, which may hold credentials.
        raise BadRequest(error.error_status_hint, "not a valid HTTP/1.1 request") from error
    if not isinstance(event, h11.Request):
        if len(received) >= HEAD_BYTES_MAX:
            raise BadRequest(431, f"request headers are limited to {HEAD_BYTES_MAX} bytes")
        return None
    if not event.http_version.startswith(b"1."):
        raise BadRequest(505, "only HTTP/1.0 and HTTP/1.1 are supported")
    method = event.method.decode("ascii")
    if method not in _METHODS:
        raise BadRequest(405, f"{method} is not allowed; use {', '.join(_METHODS)}")
    return HttpRequest(method, _path_of(event.target.decode("ascii")))


def _with_host(received: bytes) -> bytes:
    """Add the Host header that h11 requires and hand-written probes often omit."""
    if b"\nhost:" in received.lower():
        return received
    return received.replace(b"\n", b"\nHost: localhost\r\n", 1)


def _path_of(target: str) -> str:
    """The path of a target in origin, absolute or asterisk form (RFC 9112, section 3.2)."""
    if target == "*" or target.startswith("/"):
        return target.partition("?")[0]
    if not target.lower().startswith(("http://", "https://")):
        raise BadRequest(400, "the request target must be a path or an http URL")
    try:
        return urlsplit(target).path or "/"
    except ValueError as error:
        raise BadRequest(400, "the request target is not a valid URL") from error


def encode_response(answer: HttpResponse, *, head_only: bool = False) -> bytes:
    response = h11.Response(
        status_code=answer.status,
        reason=HTTPStatus(answer.status).phrase,
        headers=[
            ("Content-Type", answer.content_type),
            ("Content-Length", str(len(answer.body))),
            ("Allow", ", ".join(_METHODS)),
            ("Cache-Control", "no-store"),
            ("Connection", "close"),
        ],
    )
    head = h11.Connection(h11.SERVER).send(response)
    return head if head_only else head + answer.body


def json_response(status: int, value: object) -> HttpResponse:
    return HttpResponse(status, _JSON, json.dumps(value).encode() + b"\n")


def health_pages(
    reasons: Callable[[], Sequence[str]], not_live: Callable[[], Sequence[str]] = tuple
) -> dict[str, PageHandler]:
    """The liveness and readiness pages. The process is ready while `reasons` returns none."""

    def live() -> HttpResponse:
        if found := list(not_live()):
            return json_response(503, {"live": False, "reasons": found})
        return json_response(200, {"live": True})

    def ready() -> HttpResponse:
        found = list(reasons())
        return json_response(503 if found else 200, {"ready": not found, "reasons": found})

    return {"/health/live": live, _READY_PATH: ready}


class AdminPort:
    """A protocol factory that serves `pages` by path. Beyond `limit`, old connections are closed."""

    def __init__(self, pages: Mapping[str, PageHandler], limit: int = SMALL_PORT_CONNECTIONS) -> None:
        self.limit = limit
        self.pending: PendingConnections[AdminConnection] = PendingConnections()
        self.pages = dict(pages)
        self.connections: dict[int, AdminConnection] = {}

    def __call__(self) -> "AdminConnection":
        return AdminConnection(self)

    def close(self) -> None:
        """Abort open connections. The caller closes the listener."""
        for connection in list(self.connections.values()):
            connection.abort()

    def answer(self, request: HttpRequest) -> HttpResponse | asyncio.Future[HttpResponse]:
        is_default_check = request.method == "OPTIONS" and request.path in {"/", "*"}
        page = self.pages.get(_READY_PATH if is_default_check else request.path)
        if page is None:
            return json_response(404, {"error": "no such page", "pages": sorted(self.pages)})
        return page()


class AdminConnection(asyncio.BufferedProtocol):
    """One connection: one request, one response."""

    def __init__(self, port: AdminPort) -> None:
        self._port = port
        self._buffer = bytearray(HEAD_BYTES_MAX)
        self._filled = 0
        self._is_parsed = False
        self._has_responded = False
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        for other in self._port.pending.evict(keep=self._port.limit - 1):
            other.abort()
        self._port.pending.add(self, transport.get_extra_info("peername"))
        self._port.connections[id(self)] = self
        late = (408, "timed out waiting for the request headers")
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(HEAD_SECONDS, self._refuse, *late)

    def tls_started(self) -> None:
        self._port.pending.advance(self, Stage.TLS)

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002 - asyncio's signature.
        # Read and discard whatever follows the request. Unread input would make the close a
        # reset, and the client could lose the response.
        start = 0 if self._has_responded or self._is_parsed else self._filled
        return memoryview(self._buffer)[start:]

    def buffer_updated(self, nbytes: int) -> None:
        if self._has_responded or self._is_parsed:
            return
        self._filled += nbytes
        self._port.pending.advance(self, Stage.REQUEST)
        try:
            request = parse_head(bytes(self._buffer[: self._filled]))
        except BadRequest as error:
            self._refuse(error.status, str(error))
            return
        if request is None:
            return
        self._is_parsed = True
        self._port.pending.advance(self, Stage.ANSWERED)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(RESPONSE_SECONDS, self.abort)
        answer, head_only = self._port.answer(request), request.method == "HEAD"
        if isinstance(answer, HttpResponse):
            self._send(answer, head_only=head_only)
        else:
            answer.add_done_callback(lambda done: self._send_result(done, head_only=head_only))

    def _send_result(self, page: asyncio.Future[HttpResponse], *, head_only: bool) -> None:
        answer = json_response(500, {"error": "the page failed; see the node's log"})
        try:
            if not page.cancelled():
                answer = page.result()
        finally:
            self._send(answer, head_only=head_only)

    def _refuse(self, status: int, message: str) -> None:
        if not self._has_responded:
            self._port.pending.refused["timeout" if status == 408 else "invalid"] += 1
        self._send(json_response(status, {"error": message}), head_only=False)

    def _send(self, answer: HttpResponse, *, head_only: bool) -> None:
        if self._has_responded or self._transport is None:
            return
        self._has_responded = True
        response = encode_response(answer, head_only=head_only)
        try:
            self._transport.write(response)
        except RuntimeError:  # uvloop refuses to write to a connection that has just broken.
            if not self._transport.is_closing():
                raise
        self._transport.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def eof_received(self) -> bool:
        """Stay open for a response that is still being built. TLS has no half-closed state."""
        is_plain = self._transport is not None and not self._transport.get_extra_info("ssl_object")
        return self._is_parsed and is_plain

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's signature.
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()
        self._port.connections.pop(id(self), None)
        self._port.pending.discard(self)
