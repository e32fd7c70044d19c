"""One client connection to one node: it matches responses to requests, and detects an unresponsive node.

`ConnectionPool` owns the connections. Each has a periodic timer, its tick, which pings and checks the node.

Rules:

1. A written request may have been applied. When the connection breaks, every request without a
   response fails with ConnectionFailed and outcome "unknown". An unsent one is "not_applied".
2. A node that stays silent for too long (`adaptive_timeouts.py`) is disconnected. It is pinged before that, even when
   idle, so that a broken connection is found before it is needed. A connection is *spare*, and pinged rarely,
   if it has carried only control requests, or if its last request was redirected. A node pings the client
   when one of its peers has gone silent; the client then probes the connections on which it waits.
3. A response calls its callback in the loop iteration in which it arrives, with no task or queue.
   A delivery goes before the response to the ack that shared its log entry, for which nobody waits.
4. A cancelled request keeps its stream, and its callback still gets the response, so that a late
   delivery can be requeued.
5. A request is given up for a retry only if nothing explains the wait (`ResponseWait`).
6. Other threads can borrow an idle connection (`borrowed_connection.py`). Every use on the event loop first
   takes it back with `recall`.
7. A request that finds no free stream is held back, and counts as written.
8. An aborted connection is reset, because its requests are repeated on another. An original that TCP delivered
   afterwards could undo the program's next call, as an `unsubscribe` would a `subscribe`.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Literal, TypeVar, cast, get_args

from raftq.base import last_release
from raftq.base.addresses import Address
from raftq.base.env import Buffer, Network, Transport
from raftq.base.env.entropy import secure_bytes
from raftq.base.env.lent_socket import LentSocket
from raftq.base.env.network import reset, write, write_vectors
from raftq.base.env.process import drop_inherited, never_finalize
from raftq.base.env.threads import offload
from raftq.base.ids import ClusterId
from raftq.base.limits import MAX_ANSWER_BYTES, MAX_STREAMS
from raftq.base.security.scram import ClientExchange
from raftq.base.wire import arrival_deadline, cbor, handshake
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import Moved, NotLeader, WireError, decode_error
from raftq.base.wire.frames import CANCELLABLE, GOODBYE, OPEN, PING, PONG, ClientEnd, Frame, FrameKind
from raftq.base.wire.progress_reports import decode_progress, ping_frame
from raftq.client.transport.adaptive_timeouts import FACTOR, AdaptiveTimeouts, Stopwatch, Watchdog
from raftq.client.transport.borrowed_connection import BorrowedConnection, ReturnedConnection
from raftq.client.transport.timely_changes import TimelyChanges
from raftq.errors import ConnectionFailed, ProtocolError, RaftqError, Timeout, TlsError, UnsupportedVersion

RequestClass = Literal["write", "control", "fetch", "long poll"]

STREAMS_PER_CLASS: Final = MAX_STREAMS // 4

CLASS_OF_KIND: Final[dict[int, RequestClass]] = {
    FrameKind.PUBLISH: "write",
    FrameKind.SETTLE: "write",
    FrameKind.COMMIT: "write",
    FrameKind.CONTROL: "control",
    FrameKind.RECEIVE: "fetch",
    FrameKind.READ: "fetch",
}
"""The class of a request whose sender names none."""

Result = TypeVar("Result")

Callback = Callable[[Frame | WireError], None]
"""Called once with the response frame, or with the error of an ERROR frame or a broken connection."""

OnReturn = Callable[[ReturnedConnection[Any]], Callback | None]
"""Called when a borrowed connection comes back. It returns the pending request's callback, if any."""

HANDSHAKE_SECONDS: Final = 5.0
"""The limit for each step of a handshake: connecting, and every HELLO."""

ATTEMPT_SECONDS: Final = 5.0
"""The shortest wait for a response after which a request is retried."""

TICK_SECONDS: Final = 1.0
SPARE_TICK_SECONDS: Final = 10.0
SLOT_SECONDS: Final = 0.025
"""Idle timers fire on multiples of this, the slot. A node serves several pings at once for little more than one,
but a longer slot collects so many that messages wait behind them.
"""

SPARE_SLOT_SECONDS: Final = 0.2
"""Spare connections are pinged so rarely that a slot of this length collects about as few pings."""

WAITING_TICK_SECONDS: Final = 0.12
"""The tick while a prompt response is due. A paused or partitioned node does not close the
connection; the watchdog's fewest silent ticks take about as long as the other nodes need to elect a
leader.
"""

_WRITES: Final = frozenset({FrameKind.PUBLISH, FrameKind.COMMIT})

_JOIN_BELOW_BYTES: Final = 16 * 1024
"""Short frames are joined: one copy is cheaper than three vectors."""


class StreamQuota:
    """The streams of one class on one connection.

    A request beyond the quota of its class is held back, as if in a socket's buffer. Each response releases the
    oldest one of its class. Refusing it instead would make all such callers retry, again and again.
    """

    __slots__ = ("free", "held")

    def __init__(self) -> None:
        self.free = STREAMS_PER_CLASS
        self.held = OrderedDict[int, list[Buffer]]()
        """By stream, the frames that are held back, oldest first."""


def favor_long_polls(quotas: dict[RequestClass, StreamQuota]) -> None:
    """Give long polls the streams that other classes can spare. Fetches keep theirs, which credits would fill."""
    for quota in (quotas["write"], quotas["control"]):
        spare = max(quota.free - STREAMS_PER_CLASS // 4, 0)
        quota.free -= spare
        quotas["long poll"].free += spare


def call_in_slot(seconds: float, callback: Callable[[], None], *, slot: float = SLOT_SECONDS) -> asyncio.TimerHandle:
    """Call back after about `seconds`, together with the other idle timers of this machine."""
    loop = asyncio.get_running_loop()
    return loop.call_at(round((loop.time() + seconds) / slot) * slot, callback)


def _is_settled(frame: Frame) -> bool:
    return frame.kind == FrameKind.SETTLED


def resolve(future: asyncio.Future[Frame], reply: Frame | WireError) -> None:
    if future.done():
        return
    if isinstance(reply, Frame):
        future.set_result(reply)
    else:
        future.set_exception(reply)


async def open_connection(
    network: Network,
    address: Address,
    hello: handshake.Hello,
    closed: Callable[[], None],
    verify: Callable[[ClusterId], None] = lambda _: None,
    secret: str | None = None,
    timeouts: AdaptiveTimeouts | None = None,
) -> "Connection":
    """Connect and complete the handshake. `closed` is called when the connection breaks later.

    `verify` gets the node's cluster id before any request is sent, and raises to refuse the node.
    `secret` is the password of `hello.user`, or a token.

    Raises: ConnectionFailed (not_applied), UnsupportedVersion if the node is too old, or the node's handshake error.
    """
    connection = Connection(address, closed, timeouts or AdaptiveTimeouts())
    try:
        await connection.step(network.connect(address.host, address.port, lambda: connection))
        await connection.greet(hello, secret)
        verify(connection.cluster)
    except TimeoutError as error:
        connection.abort()
        raise ConnectionFailed(f"{address} did not respond within {HANDSHAKE_SECONDS:.0f} s") from error
    except TlsError:
        raise  # The connection has closed already.
    except OSError as error:
        connection.timeouts.refused(str(address))
        connection.abort()
        raise ConnectionFailed(f"cannot connect to {address}: {error}") from error
    except BaseException:
        connection.abort()
        raise
    return connection


def login_nonce() -> str:
    """Return 256 random bits from the operating system, as text."""
    return secure_bytes(32).hex()


class Connection(asyncio.BufferedProtocol):
    """One connection. Make it with `open_connection`."""

    def __init__(self, address: Address, closed: Callable[[], None], timeouts: AdaptiveTimeouts) -> None:
        self.address = address
        self.timeouts = timeouts
        self.watchdog: Watchdog
        """Set by the handshake."""
        self._loop = asyncio.get_running_loop()
        self._changes: TimelyChanges
        self.names_release = False
        """Whether the node is of this release or a later one (`handshake.RELEASE`)."""
        self.node = ""
        self.cluster = ClusterId(0)
        """0 if the node belonged to no cluster at the handshake."""
        self.serial = 0
        """Its number among the client's connections, in the order in which their handshakes have ended."""
        self.is_open = False
        self.has_timed_out = False
        """Whether it was closed because the node stopped responding."""
        self._wire = ClientEnd()  # Frames the requests, and has the kind of each open stream.
        self._corked: list[Buffer] = []
        self._callbacks: dict[int, Callback] = {}
        self.quotas: dict[RequestClass, StreamQuota] = {name: StreamQuota() for name in get_args(RequestClass)}
        self._quota_of_stream: dict[int, StreamQuota] = {}
        self._has_new_settles = False
        """Whether a SETTLE was sent since the last `hurry`."""
        self._due: set[int] = set()
        """The streams of receives and reads that no longer wait for messages, or never did."""
        self._transport: Transport | None = None
        self._closed = closed
        self.on_alert: Callable[[], None] = lambda: None
        """Called when the node pings."""
        self.on_pong: Callable[[int], None] = lambda _: None
        """Called on a PONG, with the checksum of the node's list of nodes and leaders (`connection_pool.py`), or 0."""
        self.on_slow_download: Callable[[Connection], None] = lambda _: None
        """Called at each tick at which a response is still arriving."""
        self._is_probing = False
        self._reason: RaftqError | None = None
        self._has_received = False
        self._sent_bytes = self._received_bytes = 0
        self._stopwatch = Stopwatch()  # Measures waits without this process's own pauses.
        self._step_seconds: list[float] = []
        self._tick_seconds = self._tick_due = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self.close_when_idle = False
        self._is_spare = True
        self._is_ticking_fast = False
        """Whether the short tick, `WAITING_TICK_SECONDS`, is in use."""
        self.is_responsive = False
        """Whether the node sent something in the last short tick. False on an idle connection."""
        self._lent: tuple[BorrowedConnection[Any], OnReturn] | None = None

    # --- Requests ----------------------------------------------------------------------------

    @property
    def takes_long_poll(self) -> bool:
        """Whether a long poll would be written at once."""
        return self.is_open and self.quotas["long poll"].free > 0

    def send(
        self,
        kind: int,
        parts: list[Buffer] | tuple[Buffer, ...],
        callback: Callback,
        request_class: RequestClass | None = None,
    ) -> int:
        """Send one request and return its stream. `callback` is called with the response or error.

        Raises: ConnectionFailed, which means that nothing was sent.
        """
        if self._lent is not None:
            self.recall()
        if not self.is_open or self._transport is None:
            raise ConnectionFailed(f"the connection to {self.address} is closed")
        stream, vectors = self._wire.request(kind, *parts)
        self._callbacks[stream] = callback
        self._has_new_settles |= kind == FrameKind.SETTLE
        quota = self._quota_of_stream[stream] = self.quotas[request_class or CLASS_OF_KIND[kind]]
        if not quota.free:
            quota.held[stream] = vectors
        elif kind == FrameKind.RECEIVE:
            quota.free -= 1
            # An ack made in the same loop iteration then shares its write, and so its log entry.
            self._write_soon(vectors)
        else:
            quota.free -= 1
            self._write(vectors)
        if not self._is_ticking_fast and kind not in CANCELLABLE:  # Those may be long polls.
            self._arm(is_waiting=True)
        if self._is_spare and kind != FrameKind.CONTROL:
            self._is_spare = False
            if not self._is_ticking_fast:
                self._arm(is_waiting=False)
        return stream

    def cancel(self, stream: int) -> None:
        """Ask the node to respond to a waiting request now. The response still arrives."""
        if self.is_open and (vectors := self._wire.cancel(stream)):
            held = self._quota_of_stream[stream].held
            if stream in held:
                held[stream] += vectors
            else:
                self._write(vectors)
                self.expect_promptly(stream)

    def rotate_long_polls(self) -> None:
        """End one of the oldest long polls for each that is held back. Their senders renew them."""
        quota = self.quotas["long poll"]
        streams = [stream for stream, its in self._quota_of_stream.items() if its is quota]
        written = [stream for stream in streams if stream not in quota.held]
        for stream in written[: len(quota.held)]:
            self.cancel(stream)

    def _withdraw(self, stream: int) -> bool:
        """Forget a request if it is still held back, and return whether it was."""
        if self._quota_of_stream[stream].held.pop(stream, None) is None:
            return False
        del self._quota_of_stream[stream], self._callbacks[stream], self._wire.streams[stream]
        return True

    def _end_stream(self, stream: int) -> Callback:
        """Give an answered request's stream to the next of its class, and return the request's callback."""
        quota = self._quota_of_stream.pop(stream, None)  # A HELLO has none.
        if quota is not None and quota.held:
            _, vectors = quota.held.popitem(last=False)
            self._write_soon(vectors)
            # A retry would only join the end of the queue.
            self.watchdog.excused_at = self._loop.time()
        elif quota is not None:
            quota.free += 1
        return self._callbacks.pop(stream)

    def expect_promptly(self, stream: int) -> None:
        """Note that this receive or read no longer waits for messages, so that a silent node is soon given up."""
        self._due.add(stream)
        if not self._is_ticking_fast:
            self._arm(is_waiting=True)

    def probe(self) -> None:
        """If requests wait here, ping the node now, and give up on it quickly if it stays silent."""
        if self.is_open and self._callbacks and not self._is_ticking_fast:
            if self._has_received:
                self._has_received = False
                self.watchdog.heard(self._loop.time())
            self._is_probing = True
            self._ping()
            self._arm(is_waiting=True)

    def hurry(self) -> None:
        """Ask the node to commit the acks that it has deferred to a later log entry."""
        if self.is_open and self._has_new_settles and (vectors := self._wire.hurry()):
            self._write(vectors)
        self._has_new_settles = False

    async def request(
        self,
        kind: int,
        parts: list[Buffer] | tuple[Buffer, ...],
        seconds: float,
        *,
        is_patient: bool = False,
        request_class: RequestClass | None = None,
        wait: float = 0,
        cancels_halfway: bool = False,
    ) -> Frame:
        """Send one request and wait for its reply, for at most `seconds` (rule 5).

        They include `wait`, the seconds in which no response is expected.
        If they end first, a receive or read is cancelled, and so is any other fetch.
        With `cancels_halfway`, the node is asked to respond with what it has while there is still time.

        Raises: Timeout (unknown), ConnectionFailed, NotLeader, Moved, or the error that came back.
        """
        future: asyncio.Future[Frame] = asyncio.get_running_loop().create_future()
        stream = self.send(kind, parts, partial(resolve, future), request_class)
        if cancels_halfway:
            # After the response, the stream may belong to another request.
            timer = self._loop.call_later(seconds / 2, lambda: None if future.done() else self.cancel(stream))
        try:
            attempt = ResponseWait(self, future, seconds - wait, wait=wait, is_patient=is_patient)
            return await attempt.response(is_timed=kind != FrameKind.READ)
        except TimeoutError as error:
            if isinstance(error, RaftqError):
                raise  # The node's own Timeout, which is a TimeoutError as well.
            raise Timeout(f"{self.node} at {self.address} did not respond in time") from error
        finally:
            if cancels_halfway:
                timer.cancel()
            is_in_flight = stream in self._callbacks and not self._withdraw(stream)
            if is_in_flight and (request_class == "fetch" or kind in CANCELLABLE):
                self.cancel(stream)

    async def control(self, values: ops.Call[ops.Reply], seconds: float, *, is_patient: bool = False) -> ops.Reply:
        """Run one CONTROL operation. It raises the same errors as `request`."""
        if values["do"] in arrival_deadline.CHANGES:

            def send(body: bytes, left: float) -> Awaitable[Frame]:
                return self.request(FrameKind.CONTROL, [body], left, is_patient=is_patient, request_class="control")

            queued = self.watchdog.upload_seconds_left(sent=self._sent_bytes)
            allowed = seconds + FACTOR * queued if is_patient else seconds
            return cast("ops.Reply", await self._changes.run(values, allowed, send, queued_seconds=queued))
        # A lease (an SQS-style receive) may wait for the node's memory, and would then hide messages that nobody gets.
        is_lease = values["do"] == ops.LEASE.name
        body = cbor.encode(values)
        frame = await self.request(
            FrameKind.CONTROL,
            [body],
            seconds,
            is_patient=is_patient,
            request_class="fetch" if is_lease else "control",
            cancels_halfway=values["do"] in ops.CONFIRMED_READS and not values.get("fresh"),
        )
        return cast("ops.Reply", cbor.decode(frame.body, max_bytes=MAX_ANSWER_BYTES))

    async def greet(self, hello: handshake.Hello, secret: str | None = None) -> None:
        """Run the handshake, with a login if the node requires one."""
        user = hello.user or ""
        hello = hello._replace(user=user[:128] or None)  # The most that a node accepts.
        if secret is not None:
            hello = hello._replace(features=(*hello.features, handshake.LOGIN))
        reply, exchange = await self._hello(hello), None
        if reply.kind == FrameKind.CHALLENGE:
            exchange = await offload(ClientExchange, user, secret or "", login_nonce())
            reply = await self._hello(hello._replace(scram=exchange.first))
            proof = await offload(exchange.prove, handshake.decode_challenge(reply.body) or "")
            reply = await self._hello(hello._replace(scram=proof))
        welcome = handshake.decode_welcome(reply.body)
        if exchange is not None:
            exchange.verify(welcome.scram or "")
        if handshake.ARRIVAL not in welcome.features:
            raise UnsupportedVersion(
                f"the node at {self.address} is older than raftq {last_release.VERSION}; "
                "upgrade the cluster first, or use a client of the cluster's release"
            )
        self.node = welcome.node
        self.cluster = welcome.cluster
        self.names_release = handshake.RELEASE in welcome.features
        self._changes = TimelyChanges(self.timeouts)
        self.watchdog = Watchdog(self.timeouts, self._stopwatch, str(self.address), self.node)
        self.timeouts.responses.add(self.watchdog.responses)
        self._wire.welcomed(takes_reports=True)
        self.is_open = True
        self.watchdog.greeted(self._loop.time(), self._step_seconds)
        if self._step_seconds[-1] > WAITING_TICK_SECONDS:
            self._ping()  # The node may only have been paused, or busy with the login.
        self._tick()

    async def _hello(self, hello: handshake.Hello) -> Frame:
        future: asyncio.Future[Frame] = asyncio.get_running_loop().create_future()
        if self._reason is not None:
            raise self._reason  # The peer sent something first, and not in the raftq protocol.
        if self._transport is None:
            raise ConnectionFailed(f"{self.address} closed the connection at once")
        stream, vectors = self._wire.request(FrameKind.HELLO, handshake.encode_hello(hello))
        self._callbacks[stream] = partial(resolve, future)
        self._write(vectors)
        return await self.step(future)

    async def step(self, work: Awaitable[Result]) -> Result:
        """Await one step of the handshake, which also measures the round trip. Raises: TimeoutError."""
        began = self._loop.time()
        self._tick_handshake()
        try:
            async with asyncio.timeout(self.timeouts.for_network(began, HANDSHAKE_SECONDS)):
                result = await work
        finally:
            self._stop_timer()
        now = self._loop.time()
        self._step_seconds.append(self._stopwatch.elapsed(began, now))
        self.timeouts.round_trip(now, str(self.address), self._step_seconds[-1])
        return result

    def _tick_handshake(self) -> None:
        self._stopwatch.timer_set(self._loop.time(), WAITING_TICK_SECONDS)
        self._timer = self._loop.call_later(WAITING_TICK_SECONDS, self._tick_handshake)

    def close(self, *, goodbye: bool = True) -> None:
        """Close. After a goodbye, the client's messages are requeued at once without counting a failure."""
        self.recall()
        if self.is_open and self._transport is not None:
            if goodbye:
                write(self._transport, GOODBYE)
            self._transport.close()
        self.is_open = False
        self._stop_timer()

    def abort(self) -> None:
        self.recall()
        if self._transport is not None:
            reset(self._transport)
        self.is_open = False
        self._stop_timer()

    def drop_after_fork(self) -> None:
        """In a forked child: leave the socket to the parent."""
        if self._lent is not None:
            self._lent[0].drop_after_fork()
            self._lent = None
        transport, self._transport = self._transport, None
        self.is_open = False
        if transport is not None and not transport.is_closing():
            never_finalize(transport)
            inherited: Any = transport.get_extra_info("socket")
            if inherited is not None and inherited.fileno() >= 0:
                drop_inherited(inherited.fileno())

    # --- Lending to other threads ------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether no request is in flight, and no frame is arriving."""
        return not (self._wire.streams or self._wire.reader.mid_frame)

    def lend(self, on_return: OnReturn) -> BorrowedConnection[Any] | None:
        """Let other threads publish here until `recall`. Return None if that is not possible now."""
        transport = self._transport
        if transport is None or not (self.is_open and self.is_idle):
            return None
        socket = LentSocket.of(transport)
        if socket is None:
            return None
        transport.pause_reading()
        stream, _ = self._wire.request(FrameKind.PUBLISH)
        borrowed: BorrowedConnection[Any] = BorrowedConnection(socket, FrameKind.PUBLISH, FrameKind.PUBLISHED, stream)
        self._lent = (borrowed, on_return)
        self._arm(is_waiting=False)
        return borrowed

    def recall(self) -> None:
        """Take the connection back if it is borrowed. No response's callback runs before this returns."""
        if self._lent is None:
            return
        (borrowed, on_return), self._lent = self._lent, None
        returned = borrowed.end()
        self._sent_bytes += returned.sent_bytes
        self._received_bytes += returned.received_bytes
        self._has_received |= returned.answered > 0
        callback = on_return(returned)
        if callback is None:
            del self._wire.streams[borrowed.stream]
        else:
            self._callbacks[borrowed.stream] = callback
            quota = self._quota_of_stream[borrowed.stream] = self.quotas["write"]
            quota.free -= 1
            self._arm(is_waiting=True)
        if returned.is_broken:
            self.abort()
        elif returned.unread:
            self._loop.call_soon(self._resume_reading, returned.unread)
        else:
            self._resume_reading(b"")

    def _resume_reading(self, unread: bytes) -> None:
        """Take the bytes that a borrower has read, and then those that follow them."""
        while unread and self.is_open:
            count = min(len(self.get_buffer(-1)), len(unread))
            self.get_buffer(-1)[:count] = unread[:count]
            unread = unread[count:]
            self.buffer_updated(count)
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    # --- asyncio callbacks -------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("Transport", transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._wire.reader.get_buffer(sizehint)

    def buffer_updated(self, nbytes: int) -> None:
        self._has_received = True
        self._received_bytes += nbytes
        try:
            frames = self._wire.received(nbytes)
            if len(frames) > 1 and frames[0].kind == FrameKind.SETTLED:
                frames.sort(key=_is_settled)
            for frame in frames:
                self._take(frame)
        except ProtocolError as error:
            self._reason = error
            self.abort()

    def tls_progressed(self) -> None:
        self._has_received = True

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self.recall()
        self.is_open = False
        self._transport = None
        self._stop_timer()
        if self.node:
            self.timeouts.responses.discard(self.watchdog.responses)
        if isinstance(exc, TlsError):
            self._reason = TlsError(f"TLS handshake with {self.address} failed: {exc}", reason=exc.reason)
        for quota in self.quotas.values():
            quota.held.clear()
        callbacks, self._callbacks = self._callbacks, {}
        for callback in callbacks.values():
            callback(self._failure(exc))
        self._closed()

    def _failure(self, exc: Exception | None) -> RaftqError:
        if self._reason is not None and self._wire.state != OPEN and not self.node:
            return self._reason  # The node refused the handshake and gave a reason.
        why = self._reason or exc or "the other side closed it"
        error = ConnectionFailed(f"the connection to {self.address} broke: {why}", outcome="unknown")
        error.__cause__ = self._reason or exc
        return error

    def _take(self, frame: Frame) -> None:
        kind, stream = frame.kind, frame.stream
        if kind == FrameKind.PING:
            self._write([PONG])
            self.timeouts.alerted(self._loop.time())
            self.on_alert()
        elif kind == FrameKind.ERROR:
            error = decode_error(frame.body)
            if stream:
                # Before the callback, which may send here again.
                self._is_spare |= isinstance(error, NotLeader) and len(self._callbacks) == 1
                self._end_stream(stream)(error)
            elif isinstance(error, RaftqError) and error.reason == "too_slow":
                # This process was paused, or its link was. Another connection may work.
                self._reason = ConnectionFailed(f"{self.address} closed the connection: {error}")
            elif isinstance(error, RaftqError):
                self._reason = error
        elif kind != FrameKind.PONG:
            self._end_stream(stream)(frame)
        elif len(frame.body):
            self.watchdog.reported(self._loop.time(), decode_progress(frame.body))
        elif self.is_open:
            self.watchdog.ponged(self._loop.time())
            self.on_pong(stream)

    def _ping(self) -> None:
        now = self._loop.time()
        self.watchdog.pinged(now)
        seconds = self.timeouts.slow_round_trip(now)
        self._write([ping_frame(int(min(seconds, 60) * 1_000)) if seconds else PING])

    def _write_soon(self, vectors: list[Buffer]) -> None:
        if not self._corked:
            self._loop.call_soon(self._uncork)
        self._corked += vectors

    def _uncork(self) -> None:
        if self._corked and self.is_open:
            self._write([])

    def _write(self, vectors: list[Buffer]) -> None:
        assert self._lent is None
        if self._corked:
            vectors, self._corked = self._corked + vectors, []
        if self._transport is None:
            return
        size = sum(map(len, vectors))
        self._sent_bytes += size
        if size < _JOIN_BELOW_BYTES:
            write(self._transport, b"".join(vectors))
        else:
            write_vectors(self._transport, vectors)

    def _tick(self) -> None:
        """Count silent ticks, ping the node, and disconnect after too many."""
        self.recall()
        if self.close_when_idle and not self._callbacks:
            self.close()
        if not self.is_open:
            return
        now, watchdog, has_received = self._loop.time(), self.watchdog, self._has_received
        if self._is_ticking_fast:
            watchdog.ticked(now, self._tick_seconds, late=max(now - self._tick_due, 0))
        self.is_responsive = self._has_received and self._is_ticking_fast
        self._is_probing &= not self._has_received
        self._has_received = False
        if has_received:
            watchdog.heard(now)
        elif watchdog.is_dead_after(now, self._tick_seconds):
            self.has_timed_out = True
            is_writing = not _WRITES.isdisjoint(self._wire.streams.values())
            self._reason = ConnectionFailed(watchdog.describe_silence(now, is_writing=is_writing))
            self.abort()
            return
        missing = self._wire.reader.missing_bytes
        watchdog.follow_upload(now, sent=self._sent_bytes)
        if watchdog.follow_download(now, received=self._received_bytes, missing=missing):
            self.on_slow_download(self)
        streams = self._wire.streams
        self._due.intersection_update(streams)
        is_due = self._is_probing or bool(self._due or missing)
        is_waiting = is_due or not CANCELLABLE.issuperset(streams.values())
        if not has_received or (is_waiting and watchdog.is_ping_due(now)):
            self._ping()
        self._arm(is_waiting=is_waiting)

    def _arm(self, *, is_waiting: bool) -> None:
        """Schedule the next tick, replacing a pending one so that a request does not wait for a
        long tick.
        """
        self._stop_timer()
        self._is_ticking_fast = is_waiting
        now, slot = self._loop.time(), 0.0
        if is_waiting:
            self._tick_seconds = WAITING_TICK_SECONDS
            self._tick_due = now + WAITING_TICK_SECONDS
            self._timer = self._loop.call_later(WAITING_TICK_SECONDS, self._tick)
        else:
            is_spare = self._is_spare and not (self.watchdog.silent_ticks or self.close_when_idle)
            self._tick_seconds = SPARE_TICK_SECONDS if is_spare else TICK_SECONDS
            slot = SPARE_SLOT_SECONDS if is_spare else SLOT_SECONDS
            self._timer = call_in_slot(self._tick_seconds, self._tick, slot=slot)
        self._stopwatch.timer_set(now, self._tick_seconds + slot)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class ResponseWait:
    """Waits for one response, for at most `seconds`, and gives up earlier if a retry could do better.

    It gives up once `ATTEMPT_SECONDS` pass, or more if responses have been slow, without a sign of progress: a
    transfer that advances, or the node's report that something is slow. The clock starts after `wait` seconds,
    the length of a long poll. If `is_patient` is set, `seconds` also start again while a transfer advances.
    """

    __slots__ = ("_allowed", "_began", "_connection", "_future", "_is_patient", "_loop", "_seconds", "_timer")

    def __init__(
        self,
        connection: Connection,
        future: asyncio.Future[Frame],
        seconds: float,
        *,
        wait: float = 0,
        is_patient: bool = False,
    ) -> None:
        self._connection = connection
        self._future = future
        self._is_patient = is_patient
        self._loop = future.get_loop()
        self._seconds = seconds
        now = self._loop.time()
        self._allowed = connection.timeouts.for_response(now, ATTEMPT_SECONDS, connection.watchdog.responses)
        self._start(now + wait)

    def stop_waiting(self) -> None:
        """Start the clock now, because the node was told to end the long poll."""
        if not self._future.done():
            self._timer.cancel()
            self._start(self._loop.time())

    def uncounted(self) -> float:
        """Return the seconds so far that do not count towards the limit."""
        if not self._is_patient:
            return 0.0
        return max(self._connection.watchdog.transferred_at - self._began, 0.0)

    def _start(self, began: float) -> None:
        self._began = began
        due = began + min(self._seconds, self._allowed)
        self._timer = self._loop.call_at(due, self._check, due)

    def _check(self, now: float) -> None:
        excused_at = max(self._began, self._connection.watchdog.excused_at)
        due = min(self._began + self.uncounted() + self._seconds, excused_at + self._allowed)
        if due > now:
            self._timer = self._loop.call_at(due, self._check, due)
        elif not self._future.done():
            self._future.set_exception(TimeoutError())

    async def response(self, *, is_timed: bool = True) -> Frame:
        """Return the response. With `is_timed`, the wait is a sample for the adaptive timeouts.

        Raises: TimeoutError, or the error that the future got.
        """
        try:
            return await self._future
        except RaftqError, NotLeader, Moved:
            is_timed = False
            raise
        finally:
            self._timer.cancel()
            if is_timed and self._connection.is_open:
                self._connection.watchdog.waited(self._began, self._loop.time())
