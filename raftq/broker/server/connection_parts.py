"""The parts of a client connection. `listener.ClientConnection` joins them, and none knows another.

ClientProfile      what the client said in its HELLO, so that it is sent only what it can read
InputDeadline      the time limit on input, without which a silent client would hold memory for ever
ParkedFrames       requests that have arrived, but may not start yet
AttachedSessions   the consumer sessions that the client has opened or attached through this connection
ResponseWriter     buffers responses and writes them to the socket
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections import deque
from collections.abc import Callable
from typing import Final

from raftq.base.env import Buffer, Transport
from raftq.base.env.network import write_vectors
from raftq.base.limits import (
    CLIENT_BYTES_PER_SECOND_MIN,
    CONNECTION_WRITE_BUFFER_MAX,
    FRAME_US,
    HANDSHAKE_US,
    MAX_ANSWER_BYTES,
    SECOND,
)
from raftq.base.observability.logs import logger
from raftq.base.wire import cbor, handshake
from raftq.base.wire.frames import OPEN, Frame, ServerConnection
from raftq.base.wire.handshake import ClientIdentity, describe_process
from raftq.broker.server.access.login import LoginAttempt
from raftq.broker.server.buffer_budget import SMALL_REQUEST_BYTES, RequestMemory, is_exempt
from raftq.broker.server.context import NodeContext
from raftq.broker.server.handlers.disconnect import DisconnectHandler
from raftq.broker.server.response_memory import ResponseMemory, ResponseRecipient
from raftq.errors import Busy

_FRAME_BYTES_MIN: Final = CLIENT_BYTES_PER_SECOND_MIN * FRAME_US // SECOND
_CHALLENGES_MAX: Final = 3
"""The steps of a login that each restart the handshake's deadline."""

CONTROLS_PER_ITERATION: Final = 8
CONTROLS_WAITING_MAX: Final = 10_000
_PARKED_BYTES_MAX: Final = 16 * 1024 * 1024

_RECONNECT_ROUND_TRIPS: Final = 10
"""To notice the loss, connect with TLS and a login, find the leader and attach a session."""

_log = logger("raftq.server")


class ClientProfile:
    """A client's name, and the features that it has asked for. Before the login it has none."""

    def __init__(self, hello: handshake.Hello | None = None, address: str = "") -> None:
        process = address
        if hello is not None and hello.host and hello.pid is not None:
            process = describe_process(program=hello.program, host=hello.host, pid=hello.pid)
        name, serial = (hello.name, hello.serial) if hello else (None, 0)
        self.identity = ClientIdentity(name or process, process, serial)
        features = () if hello is None else hello.features
        self.takes_forwarded_flag = handshake.FORWARDED_REPLIES in features
        self.takes_skipped_flag = handshake.SKIPPED in features
        self.takes_removed = handshake.REMOVED in features
        self.takes_jumps = handshake.RELEASE in features
        self.takes_alerts = handshake.ALERTS in features
        self.takes_checksums = handshake.ROUTES in features
        self.takes_reports = handshake.PROGRESS in features


class InputDeadline:
    """One connection's deadline. Its timer is re-armed only when it fires, so a frame costs none.

    Each step of the handshake has `HANDSHAKE_US`. Later only an unfinished frame has a deadline, which
    moves on while the frame arrives at a minimum rate, so that a large message can cross a slow link.
    """

    def __init__(self, context: NodeContext, wire: ServerConnection, on_timeout: Callable[[], None]) -> None:
        self._context = context
        self._wire = wire
        self._on_timeout = on_timeout
        self._timer: TimerHandle | None = None
        self._challenges = 0
        self.started_at: int | None = None
        """When the handshake's step began, or the unfinished frame last met the minimum rate.
        The connection clears it when nothing is unfinished.
        """
        self.received_bytes = 0
        """All that has arrived. The connection adds each read."""
        self._received_at_start = 0

    def start(self) -> None:
        """Time the handshake, or after it the unfinished frame."""
        self.started_at = self._context.now()
        self._received_at_start = self.received_bytes
        if self._timer is None:
            self._arm(self._allowed_us())

    def challenged(self) -> None:
        """The login needs another step."""
        self._challenges += 1
        if self._challenges <= _CHALLENGES_MAX:
            self.started_at = self._context.now()

    def close(self) -> None:
        """Stop the timer, and drop the reference to the connection."""
        self._on_timeout = lambda: None
        if self._timer is not None:
            self._timer.cancel()  # It stays set, so that `start` arms no other.

    def _allowed_us(self) -> int:
        return FRAME_US if self._wire.state == OPEN else HANDSHAKE_US

    def _arm(self, micros: int) -> None:
        self._timer = self._context.loop.call_later(micros / SECOND, self._check)

    def _check(self) -> None:
        self._timer = None
        if self.started_at is None:
            return
        left = self.started_at + self._allowed_us() - self._context.now()
        arrived_bytes = self.received_bytes - self._received_at_start
        if left > 0:
            self._arm(left)
        elif self._wire.state == OPEN and arrived_bytes >= _FRAME_BYTES_MIN:
            self.start()
        else:
            self._on_timeout()


class ControlPacer:
    """Starts a few of a connection's CONTROL requests in each loop iteration.

    A small one can cause much work, so all those of one read could stall the node's heartbeats.
    """

    def __init__(self, loop: AbstractEventLoop, serve: Callable[[Frame], None], cancel: Callable[[int], None]) -> None:
        self._loop = loop
        self._serve = serve
        self._cancel = cancel
        self.waiting: deque[Frame] = deque()
        self._cancelled: set[int] = set()
        """The streams of the waiting requests that a CANCEL has overtaken."""
        self._starts_left = CONTROLS_PER_ITERATION

    def add(self, frame: Frame) -> None:
        """Serve the request now, or in a later loop iteration. Raises: Busy."""
        if not self._starts_left:
            if len(self.waiting) >= CONTROLS_WAITING_MAX:
                raise Busy(f"this connection already has {CONTROLS_WAITING_MAX} control requests in progress")
            self.waiting.append(frame)
            return
        if self._starts_left == CONTROLS_PER_ITERATION:
            self._loop.call_soon(self._next_iteration)
        self._starts_left -= 1
        self._serve(frame)
        if frame.stream in self._cancelled:
            self._cancelled.remove(frame.stream)
            self._cancel(frame.stream)

    def cancel(self, stream: int) -> None:
        self._cancelled.add(stream)

    def close(self) -> None:
        """Drop the waiting requests, and the references to the connection."""
        self.waiting.clear()
        self._serve = lambda _frame: None
        self._cancel = lambda _stream: None

    def _next_iteration(self) -> None:
        self._starts_left = CONTROLS_PER_ITERATION
        for _ in range(min(len(self.waiting), CONTROLS_PER_ITERATION)):
            self.add(self.waiting.popleft())


class ParkedFrames:
    """Accounts for a connection's frames that wait for up-to-date permissions, or for the login throttle.

    They wait because too many CONTROL requests came at once, or for a permission check or the login throttle.
    A CANCEL can overtake such a request. It takes effect once the request has started, because a long poll
    would otherwise wait on for a client that has given up.
    """

    def __init__(self, memory: RequestMemory) -> None:
        self._memory = memory
        self.streams: dict[int, bool] = {}
        """The streams that wait, and whether each was cancelled meanwhile."""
        self._bytes = 0
        self._login_attempt: LoginAttempt | None = None

    def park(self, frame: Frame) -> None:
        """Count the frame until `release`. Raises: Busy."""
        if self._bytes > _PARKED_BYTES_MAX:
            raise Busy("too many requests await a permission check")
        if not is_exempt(frame.kind, len(frame.body)):
            self._memory.take(len(frame.body))
        self.streams[frame.stream] = False
        self._bytes += len(frame.body)

    def park_login(self, hello: Frame, attempt: LoginAttempt, resume: Callable[[], None]) -> None:
        """Have the throttle call `resume` when the attempt may go on, unless the connection closes first."""
        self.streams[hello.stream] = False
        self._bytes += len(hello.body)
        self._login_attempt = attempt
        attempt.resume = resume

    def cancel(self, stream: int) -> None:
        self.streams[stream] = True

    def release(self, frame: Frame) -> bool:
        """End the frame's wait, and return whether it was cancelled."""
        self._bytes -= len(frame.body)
        if not is_exempt(frame.kind, len(frame.body)):
            self._memory.free(len(frame.body))
        return self.streams.pop(frame.stream)

    def close(self) -> None:
        if self._login_attempt is not None:
            self._login_attempt.resume = None


class AttachedSessions:
    """One connection's sessions.

    When the connection ends, their unacknowledged messages are requeued. Without a GOODBYE the client first
    gets time to reattach, because another consumer would otherwise repeat the work that it is still doing.
    """

    def __init__(self, handler: DisconnectHandler) -> None:
        self._handler = handler
        self._attachments: dict[int, dict[int, int]] = {}
        """By group and session, the number of the attachment, which tells this one from a later reattach."""
        self._is_closed = False
        self.said_goodbye = False
        self.round_trip_millis = 0
        """What a client on a slow link stated in its last PING."""

    def in_group(self, group: int) -> list[int]:
        return list(self._attachments.get(group, ()))

    def attached(self, request: dict[str, object], response: tuple[Buffer, ...]) -> None:
        """Record the session that a request has opened or attached."""
        reply = cbor.decode(memoryview(b"".join(response)), max_bytes=MAX_ANSWER_BYTES)
        group = request["group"]
        session = reply.get("session", request.get("session"))
        assert isinstance(group, int)
        assert isinstance(session, int)
        sessions = self._attachments.setdefault(group, {})
        sessions[session] = reply["attachment"]
        # Otherwise a long-lived connection would remember every session that it ever had.
        while self._handler.has_ended(group, oldest := next(iter(sessions)), session):
            del sessions[oldest]
        if self._is_closed:
            self.close()  # The client disconnected meanwhile, and may still reattach.

    def close(self) -> None:
        self._is_closed = True
        if self.said_goodbye:
            self._requeue()
        elif self._attachments:
            reconnect = _RECONNECT_ROUND_TRIPS * min(self.round_trip_millis * 1_000, 2 * SECOND)
            reattach = self._handler.reattach_us(self._attachments)
            self._handler.later((reattach + reconnect) / SECOND, self._requeue)

    def _requeue(self) -> None:
        by_group, self._attachments = self._attachments, {}
        for group, sessions in by_group.items():
            for session, attachment in sessions.items():
                self._handler.requeue(group, session, attachment, goodbye=self.said_goodbye)


def peer_address(transport: Transport | None) -> str:
    """The client's address, for logs and status output."""
    found = transport.get_extra_info("peername") if transport else None
    return f"{found[0]}:{found[1]}" if isinstance(found, tuple) else str(found)


class Flusher:
    """Decides when a node's connections write."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = loop
        self._unflushed: list[ResponseWriter] = []
        self._has_hurried = False

    def flush_soon(self, writer: "ResponseWriter") -> None:
        """Flush the connection after this loop iteration; one callback serves all connections."""
        if not self._unflushed:
            self._loop.call_soon(self._flush)
        self._unflushed.append(writer)

    def hurry(self, writer: "ResponseWriter") -> None:
        """Flush now a connection that has called `flush_soon`. Only one in each loop iteration may."""
        if self._unflushed and not self._has_hurried:
            self._has_hurried = True
            writer.flush()

    def _flush(self) -> None:
        self._has_hurried = False
        unflushed, self._unflushed = self._unflushed, []
        for writer in unflushed:
            writer.flush()


class ResponseWriter:
    """The output of one connection.

    The responses of one event loop iteration share one write, but its first delivery is written at once,
    ahead of other connections' responses. A client that does not read is disconnected, because its
    responses would fill the node's memory.
    """

    def __init__(self, flusher: Flusher, memory: ResponseMemory) -> None:
        self._flusher = flusher
        self.transport: Transport | None = None
        """Set while the socket exists."""
        self.recipient = ResponseRecipient(memory, self._unsent_bytes, self._abort_slow_client)
        """The connection's account in the node's budget for responses."""
        self._out: list[Buffer] = []
        """What the next flush writes."""
        self._out_bytes = 0
        self._flush_scheduled = False

    def send(self, vectors: list[Buffer], *, is_bulk: bool = False) -> None:
        """Queue a response for the next flush. It `is_bulk` if memory was reserved for it."""
        size = sum(map(len, vectors))
        self._out += vectors
        self._out_bytes += size
        if is_bulk and size > SMALL_REQUEST_BYTES:
            self.recipient.add_response(size)
        if self._out_bytes > CONNECTION_WRITE_BUFFER_MAX:
            # One read's requests can produce more responses than fit in memory.
            self._check_unreserved(self._out_bytes)
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._flusher.flush_soon(self)

    def flush(self) -> None:
        """Write the responses of this loop iteration."""
        self._flush_scheduled = False
        out, self._out = self._out, []
        self._out_bytes = 0
        if out:
            self.write(*out)

    def write(self, *vectors: Buffer) -> None:
        """Write at once, ahead of the queued responses."""
        if self.transport is None or self.transport.is_closing():
            return
        try:
            write_vectors(self.transport, vectors)
        except Exception:  # Other connections are flushed after this one.
            _log.exception("failed to write responses", client=peer_address(self.transport))
            self.transport.abort()
        if self.recipient.unsent_bytes or self.transport.get_write_buffer_size():
            self.recipient.refresh()
            self._check_unreserved(self.recipient.unsent_bytes)

    def close(self) -> None:
        """Once the socket is gone, end the waits for memory, and drop the references to this writer."""
        self.recipient.abandon_waiting()
        self.recipient.measure = lambda: 0
        self.recipient.disconnect = lambda: None

    def _unsent_bytes(self) -> int:
        if self.transport is None:
            return 0
        return self._out_bytes + self.transport.get_write_buffer_size()

    def _check_unreserved(self, unsent_bytes: int) -> None:
        """Disconnect the client if too many responses without reserved memory are unsent.

        Such responses are small, so only a client that does not read amasses them.
        """
        if unsent_bytes - self.recipient.response_bytes > CONNECTION_WRITE_BUFFER_MAX:
            self._abort_slow_client()

    def _abort_slow_client(self) -> None:
        self._out = []
        self._out_bytes = 0
        if self.transport is None:
            return
        # A connection that is closing gracefully keeps its write buffer until the client reads it.
        if not self.transport.is_closing() or self.transport.get_write_buffer_size():
            _log.warning("client is not reading responses, closing its connection", client=peer_address(self.transport))
            self.transport.abort()
