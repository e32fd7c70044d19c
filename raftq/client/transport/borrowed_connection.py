"""Lets the threads of a blocking client borrow an idle connection, for one request at a time.

Passing a request to the event loop's thread and its response back costs more CPU than the request itself.
While a connection is borrowed, the loop does not read it. A caller writes its request to the socket, waits,
and reads the response.

Rules:

1. The loop takes the connection back before it uses it again, and at the watchdog's next tick. A request
   without a response then goes on as an ordinary one. It is not sent again.
2. A caller takes only the response that it expects. It leaves any other bytes to the loop, and so it
   does with a response that is slow. Errors, retries and timeouts thus have one implementation.
3. A signal handler can raise between any two steps of a caller. So a caller changes nothing but the
   `BorrowedConnection`. If it is interrupted while it writes or reads, bytes may be lost, and the connection
   counts as broken.
4. A caller holds the lock while it writes or reads, and not while it waits. A signal handler that runs
   under the lock may itself wait for the loop, so the loop breaks the connection if it cannot get the lock.
"""

from collections.abc import Callable
from typing import Final, Generic, NamedTuple, TypeVar

from raftq.base.env import Buffer
from raftq.base.env.lent_socket import LentSocket
from raftq.base.env.threads import new_lock
from raftq.base.wire.frames import HEADER_BYTES, encode_frame

Request = TypeVar("Request")
Result = TypeVar("Result")

RESPONSE_WAIT_SECONDS: Final = 0.05
"""How long a caller waits for its response before it leaves that to the loop (rule 2).

The watchdog does not count this time, so it is short. A slower request has little to gain."""

_LOCK_SECONDS: Final = 1.0
"""How long the loop waits for the lock (rule 4).

A caller needs microseconds, unless a signal handler or an overloaded machine holds it up."""


class ReturnedConnection(NamedTuple, Generic[Request]):
    """What has happened on a connection while it was borrowed."""

    answered: int
    """The number of requests whose responses the callers took."""
    pending: Request | None
    """The request whose response they did not take."""
    unread: bytes
    """The bytes that they read in place of that response."""
    sent_bytes: int
    received_bytes: int
    is_broken: bool


class BorrowedConnection(Generic[Request]):
    """A connection's socket while it is lent to other threads.

    Any thread may call `exchange`, and only the loop `end`. All requests use one stream.
    """

    def __init__(self, socket: LentSocket, kind: int, reply_kind: int, stream: int) -> None:
        self.stream = stream
        self.answered = 0
        self.pending: Request | None = None
        self.is_over = False
        self._socket: LentSocket | None = socket
        self._kind = kind
        self._reply_kind = reply_kind
        self._lock = new_lock()
        self._is_torn = False
        """Set before each write or read, and cleared once that is complete, to detect an interrupt (rule 3)."""
        self._unread = b""
        self._sent_bytes = self._received_bytes = 0

    def exchange(
        self, number: int, request: Request, parts: list[Buffer], accept: Callable[[memoryview], Result | None]
    ) -> Result | None:
        """Send a request if `number` is still `answered`, and return what `accept` makes of the response.

        After None, have the loop call `end`. The request was sent only if that returns it as `pending`.
        """
        socket = self._socket
        # The holder of the lock may be the call that this signal handler has interrupted.
        if socket is None or self._lock.locked():
            return None
        frame = b"".join(encode_frame(self._kind, self.stream, *parts))
        if self._write(socket, number, request, frame) and socket.wait(RESPONSE_WAIT_SECONDS):
            return self._read(socket, accept)
        return None

    def _write(self, socket: LentSocket, number: int, request: Request, frame: bytes) -> bool:
        with self._lock:
            is_free = self.pending is None and not (self.is_over or self._is_torn)
            # What has arrived without a request is a ping, or the end of the connection.
            if not is_free or number != self.answered or socket.wait(0):
                return False
            self._is_torn = True
            self.pending = request
            self._sent_bytes += len(frame)
            self._is_torn = not socket.write(frame)
            return not self._is_torn

    def _read(self, socket: LentSocket, accept: Callable[[memoryview], Result | None]) -> Result | None:
        with self._lock:
            if self.is_over:
                return None
            self._is_torn = True
            data = socket.read()
            if data is None:
                return None
            self._unread = data
            self._is_torn = False
            body = memoryview(data)[HEADER_BYTES:]
            expected_header, _ = encode_frame(self._reply_kind, self.stream, body)
            result = accept(body) if data[:HEADER_BYTES] == expected_header else None
            if result is not None:
                self._is_torn = True
                self._unread = b""
                self._received_bytes += len(data)
                self.answered += 1
                self.pending = None
                self._is_torn = False
            return result

    def end(self) -> ReturnedConnection[Request]:
        """Stop the callers, and wake the one that waits."""
        socket, self._socket = self._socket, None
        assert socket is not None
        self.is_over = True
        if self._lock.acquire(True, _LOCK_SECONDS):
            self._lock.release()
            # The loop would write its next request before it reads the end, and not learn its outcome.
            is_gone = self.pending is None and socket.has_hung_up()
            is_broken = self._is_torn or is_gone
        else:
            is_broken = True
            socket.sever()
        socket.close()
        # In this order, or a caller that still has the lock could finish unseen between the two.
        pending = self.pending
        answered = self.answered
        return ReturnedConnection(
            answered=answered,
            pending=pending,
            unread=self._unread,
            sent_bytes=self._sent_bytes,
            received_bytes=self._received_bytes,
            is_broken=is_broken,
        )

    def drop_after_fork(self) -> None:
        self.is_over = True
        if self._socket is not None:
            self._socket.drop_after_fork()
