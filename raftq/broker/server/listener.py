"""The client port: accepts connections, reads requests and writes responses.

Each socket has one `ClientConnection`. Its parts are in `connection/`.

A client's cost is bounded. Its handshake must be small and take at most 5 s for each step, a started
frame must arrive at a minimum rate, and its requests and responses count against the node's budget
(`buffers`). At the connection limit, new connections evict those that have not logged in.

A client's ping queues behind its upload, so the node sends unsolicited PONGs while that arrives. For
clients that accept it, they say how much has arrived and what is slow (`raftq.base.wire.progress_reports`).
The response to a ping can carry a checksum of the nodes and leaders, so an idle client need not poll for them.
"""

import asyncio
from asyncio import BufferedProtocol
from collections.abc import Callable
from functools import partial
from typing import Final, cast

from raftq.base import last_release
from raftq.base.env import Buffer, Listener, Transport
from raftq.base.limits import MAX_CONNECTIONS
from raftq.base.observability.logs import LogRateLimiter, logger
from raftq.base.security.pending_connections import PendingConnections, Stage
from raftq.base.wire import arrival_deadline, cbor, errors, handshake
from raftq.base.wire import operations as ops
from raftq.base.wire.frames import (
    CANCELLABLE,
    FORWARDED_REPLY,
    NOTHING_SKIPPED,
    OPEN,
    PING,
    PONG,
    Frame,
    FrameKind,
    ServerConnection,
    encode_frame,
)
from raftq.base.wire.handshake import ClientIdentity
from raftq.base.wire.progress_reports import ProgressReport, progress_frame
from raftq.base.wire.read_requests import without_jumps, without_removed
from raftq.base.wire.requests import Receive
from raftq.broker.server.access.guard import AccessServices, ConnectionGuard, NeedsConfirmation
from raftq.broker.server.access.login import LoginDelayed
from raftq.broker.server.access.quotas import MAX_PENDING, connection_limit
from raftq.broker.server.buffer_budget import RequestUpload, is_exempt
from raftq.broker.server.connection_parts import (
    AttachedSessions,
    ClientProfile,
    ControlPacer,
    Flusher,
    InputDeadline,
    ParkedFrames,
    ResponseWriter,
    peer_address,
)
from raftq.broker.server.context import NodeContext
from raftq.broker.server.handlers.disconnect import DisconnectHandler
from raftq.broker.server.handlers.publish import PublishCoalescer
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.consumer_activity import ConsumerActivity, subscription_exists
from raftq.broker.server.stats.request_stats import OPERATION_OF_KIND, RefusedRequests, RequestStats
from raftq.errors import Busy, ProtocolError, RaftqError

_log = logger("raftq.server")
_ALERTS_PER_STEP: Final = 200
_ALERT_STEP_SECONDS: Final = 0.01
_CLOSE_GRACE_US: Final = 5_000_000
_REPORT_US: Final = 50_000
"""The least time between two unsolicited PONGs; well below a client's shortest tick."""
_UPLOAD_BYTES: Final = 16 * 1024
"""A read of this size is likely to have more behind it, even if it ends with a frame."""
_SESSION_OPERATIONS = (ops.OPEN_SESSION.name, ops.ATTACH.name)
_SHORT_OPERATION_BYTES_MAX = 512
"""Session operations are short. Longer requests are decoded only once, by their handler."""


def error_frame(error: RaftqError) -> bytes:
    """The frame that refuses a whole connection."""
    return b"".join(encode_frame(FrameKind.ERROR, 0, errors.encode_error(error)))


def _short_operation(frame: Frame) -> dict[str, object] | None:
    """The fields of a CONTROL request, unless it is long or invalid."""
    if len(frame.body) > _SHORT_OPERATION_BYTES_MAX:
        return None
    try:
        return cbor.decode(frame.body)
    except RaftqError:
        return None  # The handler reports the error.


class ConnectionRegistry:
    """State shared by all client connections: their table, pending flushes and refusal counts."""

    def __init__(
        self, context: NodeContext, slowness: Callable[[], tuple[str, ...]], routes_checksum: Callable[[], int]
    ) -> None:
        self.slowness = slowness
        """What is slow in the cluster, as far as this node knows."""
        self.routes_checksum = routes_checksum
        self._context = context
        self.connections: dict[int, ClientConnection] = {}
        self.pending: PendingConnections[ClientConnection] = PendingConnections()
        self.pending.refused.update(limit=0, login=0)
        self.established = 0
        self.refused = 0
        self._refusals = LogRateLimiter()
        self.refused_requests = RefusedRequests()
        self.request_stats = RequestStats()
        self.flusher = Flusher(context.loop)
        self._next = 1

    @property
    def limit(self) -> int:
        """The number of client connections this node accepts."""
        host, open_files = self._context.host, self._context.config.open_files
        return connection_limit(open_files, groups=len(host.groups), members=len(host.identity.members))

    def register(self, connection: "ClientConnection") -> int:
        number = self._next
        self._next += 1
        self.connections[number] = connection
        return number

    def log_refusal(self, transport: Transport, error: RaftqError) -> None:
        """Log a refusal, rate-limited by client host and error type."""
        peer: object = transport.get_extra_info("peername")
        host = peer[0] if isinstance(peer, tuple) else peer
        key = (str(host), type(error).__name__)
        suppressed = self._refusals.due(key, now=self._context.now())
        if suppressed is not None:
            _log.warning("client refused", client=str(peer), reason=str(error), unsaid=suppressed)


class ClientListener:
    """Accepts client connections and keeps track of them."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        coalescer: PublishCoalescer,
        disconnect_handler: DisconnectHandler,
        access: AccessServices,
        slowness: Callable[[], tuple[str, ...]],
        routes_checksum: Callable[[], int],
    ) -> None:
        self._access = access
        self._context = context
        self._router = router
        self._coalescer = coalescer
        self._disconnect_handler = disconnect_handler
        self._listener: Listener | None = None
        self._registry = ConnectionRegistry(context, slowness, routes_checksum)
        self.connections = self._registry.connections
        self.pending = self._registry.pending
        self.refused_requests = self._registry.refused_requests
        self.request_stats = self._registry.request_stats
        context.events.link_lost.listen(self._link_lost)
        context.events.closed.listen(self.close)

    @property
    def refused(self) -> int:
        """How many connections were closed with an error."""
        return self._registry.refused

    async def start(self, host: str, port: int) -> tuple[str, int]:
        network = self._context.environment.network
        self._listener = await network.listen(
            host,
            port,
            lambda: ClientConnection(
                self._context, self._router, self._coalescer, self._disconnect_handler, self._registry, self._access
            ),
        )
        return self._listener.address

    def receivers(self) -> list[ConsumerActivity]:
        """The connections that have requested messages."""
        found = (connection.receiver for connection in self.connections.values())
        return [receiver for receiver in found if receiver is not None]

    def session_owners(self, group: int) -> dict[int, ClientIdentity]:
        """The clients that have attached sessions of the group."""
        return {
            session: connection.client
            for connection in self.connections.values()
            for session in connection.sessions.in_group(group)
        }

    def review(self) -> bool:
        """Apply changed permissions to the connections; returns whether there are any."""
        for connection in list(self.connections.values()):
            connection.review()
        return bool(self.connections)

    def _link_lost(self, node: str) -> None:
        """Ping the clients if the peer has gone silent, so that those waiting on it find out."""
        if self._context.host.links.link(node).silent_since is not None:
            self._alert(list(self.connections.values()))

    def _alert(self, connections: "list[ClientConnection]") -> None:
        if self._context.stopped:
            return
        for connection in connections[:_ALERTS_PER_STEP]:
            connection.alert()
        if rest := connections[_ALERTS_PER_STEP:]:
            self._context.loop.call_later(_ALERT_STEP_SECONDS, self._alert, rest)

    def stop_listening(self) -> None:
        if self._listener is not None:
            self._listener.close()

    def is_busy(self) -> bool:
        """Whether a request other than a long poll is in progress."""
        return any(connection.is_busy for connection in self.connections.values())

    def close_connections(self) -> None:
        """Close every connection after writing its pending responses."""
        for connection in list(self.connections.values()):
            connection.close()

    def close(self) -> None:
        self.stop_listening()
        for connection in list(self.connections.values()):
            connection.abort()


class ClientConnection(BufferedProtocol):
    """The asyncio protocol of one client socket: turns frames into requests, and results into frames."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        coalescer: PublishCoalescer,
        disconnect_handler: DisconnectHandler,
        registry: ConnectionRegistry,
        access: AccessServices,
    ) -> None:
        # What all connections share.
        self._context = context
        self._monotonic = context.environment.clock.monotonic
        self._access = access
        self._router = router
        self._coalescer = coalescer
        self._registry = registry

        self._transport: Transport | None = None
        """Set while the socket exists."""
        self._wire = ServerConnection()
        """Splits the input into frames, and knows the open streams."""
        self._deadline = InputDeadline(context, self._wire, self._timed_out)
        self._upload = RequestUpload(self._refuse_upload)
        """The memory that the unfinished request occupies."""
        self._writer = ResponseWriter(registry.flusher, context.buffers.responses)
        self._next_report_at = 0
        """No unsolicited PONG is sent before this time."""
        self._welcomed_at = 0
        self._is_established = False
        """Whether it has logged in, and so counts against the connection limit."""
        self._close_at: int | None = None
        """After its login was revoked: when it closes even with requests in progress."""

        self._client = ClientProfile()
        """The optional features that the client announced (`takes_...`)."""
        self.sessions = AttachedSessions(disconnect_handler)
        self.receiver: ConsumerActivity | None = None
        """Its row in the list of consumers; None until it requests messages."""

        self._arrivals: dict[int, int] = {}
        """By stream, when each request in progress arrived."""
        self._controls = ControlPacer(context.loop, self._serve, self._cancel)
        """Starts a few CONTROL requests (those outside the data path) in each loop iteration."""
        self._parked = ParkedFrames(context.buffers.requests)
        """Frames that wait for a login, or until this node has confirmed that its copy of the users is current."""
        self._requests: dict[int, Request] = {}
        """By stream, the requests in progress that were routed. Coalesced publishes are not."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("Transport", transport)
        self._writer.transport = self._transport
        self._guard = ConnectionGuard(self._access, peer_address(self._transport))
        """Checks the login and each request's permissions."""
        self._number = self._registry.register(self)
        """The key of this connection in the registry."""
        limit, pending = self._registry.limit, self._registry.pending
        room = min(limit - self._registry.established, MAX_PENDING)
        if room <= 0:
            pending.refused["limit"] += 1
            advice = "close unused clients"
            if limit < MAX_CONNECTIONS:
                advice += ", or raise the node's limit on open files (ulimit -n)"
            message = f"this node has reached its limit of {limit} connections; {advice}"
            self._refuse(Busy(message, retry_after=1.0))
            return
        for other in pending.evict(keep=room - 1):
            other.evict()
        pending.add(self, transport.get_extra_info("peername"))
        self._deadline.start()

    def tls_started(self) -> None:
        self._registry.pending.advance(self, Stage.TLS)

    def tls_progressed(self) -> None:
        self._report(is_upload=True)

    def evict(self) -> None:
        self._refuse(Busy("too many connections are logging in to this node", retry_after=0.1))

    def _timed_out(self) -> None:
        error: RaftqError = ProtocolError("the handshake or a frame was not finished in time", reason="too_slow")
        if self._guard.is_logging_in:
            error = Busy("the login was not finished in time")  # The client retries.
        self._refuse(error, "timeout")

    # --- Input ----------------------------------------------------------------------------------

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._wire.reader.get_buffer(sizehint)

    def buffer_updated(self, nbytes: int) -> None:
        self._deadline.received_bytes += nbytes
        read_at = self._monotonic()
        try:
            frames = self._wire.received(nbytes)
            if frames and self._upload.occupied:
                self._context.buffers.requests.upload_ended(self._upload)
                self._wire.reader.shrink()
            for frame in frames:
                if self._transport is None or self._transport.is_closing():
                    return
                self._dispatch(frame, read_at)
            if self._wire.reader.mid_frame and self._wire.state == OPEN:
                self._count_upload()
        except RaftqError as error:
            self._refuse(error)
            return
        if self._wire.state != OPEN:
            self._registry.pending.advance(self, Stage.LOGIN if frames else Stage.REQUEST)
            return
        if not self._wire.reader.mid_frame:
            self._deadline.started_at = None
            if nbytes < _UPLOAD_BYTES:
                return
        elif frames or self._deadline.started_at is None:
            self._deadline.start()
        self._report(is_upload=True)

    def _count_upload(self) -> None:
        """Count the unfinished request against the budget, which may refuse it. Raises: ProtocolError."""
        request = self._wire.unfinished_request()
        if request is not None and not is_exempt(request.kind, request.body_bytes):
            occupied = min(self._wire.reader.chunk_bytes, request.body_bytes)
            self._context.buffers.requests.upload_advanced(self._upload, length=request.body_bytes, occupied=occupied)

    def _refuse_upload(self, error: Busy) -> None:
        request = self._wire.discard_request()
        self.fail(request.stream, request.kind, error)

    def _report(self, *, is_upload: bool) -> None:
        """Tell a client that has logged in that its upload is arriving, or what is slow."""
        now = self._context.now()
        if now < self._next_report_at or self._wire.state != OPEN:
            return
        slow = self._registry.slowness() if self._client.takes_reports else ()
        if self._client.takes_reports and self._writer.recipient.waiting:
            slow = (self._writer.recipient.memory.shortage, *slow)
        if is_upload or slow:
            self._next_report_at = now + _REPORT_US
            report = ProgressReport(self._deadline.received_bytes, slow)
            self._writer.send([progress_frame(report) if self._client.takes_reports else PONG])

    def _dispatch(self, frame: Frame, read_at: int) -> None:
        kind, stream = frame.kind, frame.stream
        if kind > FrameKind.PONG and kind != FrameKind.CANCEL:
            self._arrivals[stream] = read_at
            self._serve(frame)
        elif kind == FrameKind.HELLO:
            self._handle_hello(frame)
        elif kind == FrameKind.PING:
            self._writer.recipient.pinged()
            self.sessions.round_trip_millis = stream if self._client.takes_reports else 0
            checksum = self._registry.routes_checksum() if self._client.takes_checksums else 0
            self._writer.send(encode_frame(FrameKind.PONG, checksum))
            if self._wire.streams:
                self._report(is_upload=False)
        elif kind == FrameKind.GOODBYE:
            self.sessions.said_goodbye = True
            assert self._transport is not None
            self._transport.close()
        elif kind == FrameKind.CANCEL:
            self._cancel(stream)
        elif kind == FrameKind.CONTROL:
            self._arrivals[stream] = read_at
            if arrival_deadline.has_time(frame.body):
                self._add_if_timely(frame, age=read_at - self._welcomed_at)
            else:
                self._controls.add(frame)

    def _add_if_timely(self, frame: Frame, *, age: int) -> None:
        """Serve a change, unless its client may have given it up."""
        try:
            arrive_by, body = arrival_deadline.without_time(frame.body)
        except RaftqError as error:
            self.fail(frame.stream, frame.kind, error)
            return
        if age < arrive_by:
            self._controls.add(frame._replace(body=memoryview(body)))
        else:
            self._new_request(frame._replace(body=memoryview(b""))).answer_map({arrival_deadline.ARRIVED_AT: age})

    def _cancel(self, stream: int) -> None:
        if (waiting := self._requests.get(stream)) is not None:
            waiting.cancel()
        elif stream in self._parked.streams:
            self._parked.cancel(stream)
        elif self._wire.streams.get(stream) == FrameKind.CONTROL:
            self._controls.cancel(stream)

    def _serve(self, frame: Frame, confirmed: bool | None = None) -> None:
        """Check a request's permissions, then coalesce or route it."""
        if not self._access.policy.is_open:
            try:
                self._guard.check(frame, confirmed)
            except NeedsConfirmation:
                self._park(frame)
                return
            except RaftqError as error:
                self.fail(frame.stream, frame.kind, error)
                return
        user = self._guard.user_id
        if frame.kind != FrameKind.PUBLISH or not self._coalescer.try_coalesce(self, frame.stream, frame.body, user):
            self._request(frame)

    def _park(self, frame: Frame) -> None:
        try:
            self._parked.park(frame)
        except Busy as error:
            self.fail(frame.stream, frame.kind, error)
            return
        self._access.confirmation.confirm(partial(self._resume, frame))

    def _resume(self, frame: Frame, confirmed: bool) -> None:
        is_cancelled = self._parked.release(frame)
        if self._transport is None or self._transport.is_closing():
            return
        try:
            if frame.kind == FrameKind.HELLO:
                self._handle_hello(frame, confirmed)
            else:
                self._serve(frame, confirmed)
        except RaftqError as error:
            self._refuse(error)
        except Exception:  # Other connections resume after this one.
            _log.exception("request failed", kind=frame.kind)
            self.abort()
        if is_cancelled and frame.stream in self._requests:
            self._requests[frame.stream].cancel()

    def review(self) -> None:
        """End the long polls that may no longer be allowed, and close if the login was revoked."""
        if self._wire.state != OPEN or self._access.policy.is_open:
            return
        now = self._context.now()
        if self._guard.review() or self._guard.is_revoked or now >= self._access.confirmation.confirmed_until:
            for request in list(self._requests.values()):
                if request.may_wait:
                    request.cancel()
        if self._guard.is_revoked:
            # Let responses out first: one may be to the request that caused the revocation.
            self._close_at = self._close_at or now + _CLOSE_GRACE_US
            if not self.is_busy or now >= self._close_at:
                self.close()

    def _handle_hello(self, frame: Frame, confirmed: bool | None = None) -> None:
        if self._wire.state == OPEN or self._parked.streams:
            raise ProtocolError("unexpected second HELLO frame")
        hello = handshake.decode_hello(frame.body)
        version = handshake.choose_version(hello.versions)
        last_release.check_client(hello.client, hello.features)
        try:
            is_complete, scram = self._guard.greet(hello, confirmed)
        except NeedsConfirmation:
            self._park(frame)
            return
        except LoginDelayed as waiting:
            resume = partial(self._resume, frame, confirmed=True)
            self._parked.park_login(frame, waiting.attempt, resume)
            return
        except RaftqError as error:
            self._refuse(error, "login")
            return
        if not is_complete:
            self._deadline.challenged()
            challenge = handshake.encode_challenge(scram)
            self._writer.send(self._wire.reply(FrameKind.CHALLENGE, frame.stream, challenge))
            return
        self._deadline.started_at = None
        self._client = ClientProfile(hello, peer_address(self._transport))
        if last_release.is_client(hello.client, hello.features):
            self._context.old_clients[self._number] = self.client.name
            self._context.meet_old_client()
        welcome = handshake.Welcome(
            version=version,
            features=(
                handshake.FORWARDED_REPLIES,
                handshake.PREFETCH,
                handshake.FAILURES,
                handshake.CREDIT,
                handshake.PROGRESS,
                handshake.SKIPPED,
                handshake.ROOM,
                handshake.SPARSE,
                handshake.ARRIVAL,
                handshake.RELEASE,
            ),
            cluster=self._context.host.identity.cluster,
            node=self._context.config.name,
            limits=handshake.LIMITS,
            scram=scram,
        )
        reply = self._wire.reply(FrameKind.WELCOME, frame.stream, handshake.encode_welcome(welcome))
        self._wire.welcomed()
        self._welcomed_at = self._monotonic()
        self._is_established = True
        self._registry.established += 1
        self._registry.pending.discard(self)
        self._writer.send(reply)

    def request(self, stream: int, kind: int, *parts: Buffer) -> None:
        """Route a request on a stream that is already open."""
        self._request(Frame(kind, 0, stream, memoryview(b"".join(parts))))

    def fail(self, stream: int, kind: int, error: RaftqError) -> None:
        """Respond with an error to a request that was never routed."""
        self._new_request(Frame(kind, 0, stream, memoryview(b""))).fail(error)

    def answer(self, frames: dict[int, Buffer], *, at_once: bool) -> None:
        """Write the encoded responses to coalesced publishes, keyed by stream."""
        for stream in frames:
            del self._wire.streams[stream]
        if self._guard.user_id:
            self._guard.published(frames)
        if at_once:
            self._writer.write(b"".join(frames.values()))
        else:
            self._writer.send([b"".join(frames.values())])
        self._registry.request_stats.published(frames, self._arrivals, self._monotonic())

    def _request(self, frame: Frame) -> None:
        request = self._new_request(frame)
        self._router.admit(request)
        if request.receives is not None:
            self._track_receive(frame.stream, request.receives, is_waiting=not request.is_answered)

    def _new_request(self, frame: Frame) -> Request:
        stream = frame.stream
        fields = _short_operation(frame) if frame.kind == FrameKind.CONTROL else None
        is_of_session = fields is not None and fields.get("do") in _SESSION_OPERATIONS
        session_operation = fields if is_of_session else None

        def answer(kind: int, parts: tuple[Buffer, ...]) -> None:
            self._requests.pop(stream, None)
            operation = request.operation or OPERATION_OF_KIND.get(request.kind, "other")
            arrived_at = self._arrivals.pop(stream, None)
            self._registry.request_stats.answered(
                operation, None if request.is_long_poll else arrived_at, self._monotonic()
            )
            if kind == FrameKind.ERROR:
                error = errors.decode_error(b"".join(parts))
                self._registry.refused_requests.note(error)
                self._registry.request_stats.failed(operation, error)
                self._report(is_upload=False)
            if self._guard.user_id:
                self._guard.responded(stream, kind, parts)
            if self.receiver is not None:
                self.receiver.answered(stream)
            if session_operation is not None and kind == FrameKind.CONTROLLED:
                self.sessions.attached(session_operation, parts)
            if self._transport is not None and not self._transport.is_closing():
                flags = FORWARDED_REPLY if request.is_forwarded and self._client.takes_forwarded_flag else 0
                # The partition has no gap from the promotion of a standby queue.
                if request.has_nothing_skipped and self._client.takes_skipped_flag:
                    flags |= NOTHING_SKIPPED
                if kind == FrameKind.BATCHES and not self._client.takes_removed:
                    parts = without_removed(parts)
                if kind == FrameKind.BATCHES and not self._client.takes_jumps:
                    parts = without_jumps(parts)
                vectors = self._wire.reply(kind, stream, *parts, flags=flags)
                self._writer.send(vectors, is_bulk=request.may_return_bulk)
                if kind == FrameKind.DELIVERED and len(parts) > 1:  # It has messages.
                    self._registry.flusher.hurry(self._writer)
                if kind == FrameKind.ERROR and self._context.host.bootstrap_state.problem is not None:
                    # The cluster rejects this node, so make the client try another one.
                    self._context.loop.call_soon(self._transport.close)

        request = self._requests[stream] = Request(frame.kind, frame.body, answer)
        request.client = self._client.identity
        request.flush = self._writer.flush
        request.recipient = self._writer.recipient
        if not self._access.policy.is_open:
            request.user_id, request.principal = self._guard.user_id, self._guard.user
        return request

    def _track_receive(self, stream: int, receive: Receive, *, is_waiting: bool) -> None:
        if self.receiver is None:
            self.receiver = ConsumerActivity(self.client, partial(subscription_exists, self._context))
        now = self._context.environment.clock.wall()
        self.receiver.requested(stream, receive, now, is_waiting=is_waiting)

    # --- Output ---------------------------------------------------------------------------------

    def alert(self) -> None:
        if self._client.takes_alerts:
            self._writer.send([PING])

    def resume_writing(self) -> None:
        self._writer.recipient.refresh()

    @property
    def client(self) -> ClientIdentity:
        return self._client.identity

    def _refuse(self, error: RaftqError, reason: str = "invalid") -> None:
        """Send an ERROR frame, log the refusal and close the connection."""
        self._registry.refused += 1
        self._context.buffers.requests.upload_ended(self._upload)
        if self in self._registry.pending:
            self._registry.pending.discard(self)
            self._registry.pending.refused[reason] += 1
        if self._transport is None or self._transport.is_closing():
            return
        self._registry.log_refusal(self._transport, error)
        self._transport.write(error_frame(error))
        self._transport.close()

    @property
    def is_busy(self) -> bool:
        if self._transport is None or self._transport.is_closing():
            return False  # Its responses could not be sent anyway.
        long_polls = {stream for stream, each in self._requests.items() if each.may_wait}
        others = (kind for stream, kind in self._wire.streams.items() if stream not in long_polls)
        return bool(self._controls.waiting) or not CANCELLABLE.issuperset(others)

    def close(self) -> None:
        """Close after writing the pending responses."""
        self._writer.flush()
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's signature.
        """Release all that the connection holds, and leave no reference cycle.

        A node seldom collects garbage, so a cycle would keep the connection's buffers for long.
        """
        self._transport = None
        self._writer.transport = None
        self._deadline.close()
        self._registry.connections.pop(self._number, None)
        self._context.old_clients.pop(self._number, None)
        self._registry.pending.discard(self)
        self._registry.established -= self._is_established
        self._parked.close()
        self._controls.close()
        self._guard.close()
        waiting, self._requests = self._requests, {}
        for request in waiting.values():
            request.cancel()
        self._context.buffers.requests.upload_ended(self._upload)
        self._upload.refuse = lambda _error: None
        self._writer.close()
        self.sessions.close()
