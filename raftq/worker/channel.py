"""The protocol between a worker and its handler processes (`processes=`): length-prefixed pickles on sockets.

Both sides run the same release (`raftq.base.installation`).

The two sides share two socket pairs. A process whose handler has the main thread sends everything on the second,
and reads its jobs from there, so that a job passes through no other thread. It sends no `Started`:
if it dies, the worker checks whether the job is still in the socket.
"""

import asyncio
import pickle
import select
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple, Self, cast

from raftq.base.env.threads import RealRLock
from raftq.base.ids import Micros, Offset, PartitionNumber
from raftq.client.internal.messages import BaseMessage, Target
from raftq.worker.control import Report
from raftq.worker.jobs import JobReport
from raftq.worker.recycling import ProcessLimits

_LENGTH: Final = struct.Struct("!I")


class Setup(NamedTuple):
    """The first item that a process gets."""

    handler: bytes
    concurrency: int
    main: dict[str, Any]
    """Tells `multiprocessing` how to import `__main__`."""
    is_tracing: bool
    has_create_spans: bool
    hooks: bytes = b""
    """Unpickled after the handler, whose module may set up what theirs need."""
    limits: ProcessLimits = ProcessLimits()
    relays_control: bool = False
    """Whether jobs' aborts and progress are relayed from and to the worker."""
    logs_to_stderr: bool = False


class HandlerLoaded(NamedTuple):
    """The process has imported the handler and run `on_start`, or says why it could not."""

    error: str | None = None


class MessageCopy(NamedTuple):
    """The picklable fields of one message, without the batch in which it was received."""

    body: bytes
    offset: Offset
    key: bytes | None
    headers: dict[str, Any]
    time_us: int
    partition: PartitionNumber
    delivery: int
    delivery_count: int
    failures: int
    log_time: Micros
    cluster: str | None
    """The cluster that has delivered the message, in a federation."""
    target: Target

    @classmethod
    def of(cls, message: BaseMessage) -> Self:
        source = message.source
        return cls(
            message.body, message.offset, message.key, message.headers,
            source.time_us(message.offset), source.partition,
            source.delivery, source.delivery_count, source.failures,
            source.log_time_us(message.offset),
            getattr(message, "cluster", None), source.target,
        )  # fmt: skip


class RunHandler(NamedTuple):
    """Tells a process to call the handler. `job` is a number by which later items refer to this call."""

    job: int
    message: MessageCopy
    name: str = ""
    status: "DeliveryStatus | None" = None


class DeliveryStatus(NamedTuple):
    """The deadline of the job's message by the machine's monotonic clock, and why it is lost, if it is."""

    job: int
    deadline_us: int
    loss: str


class Started(NamedTuple):
    """The handler is about to be called."""

    job: int


class Done(NamedTuple):
    """The handler has returned, or has failed for this reason."""

    job: int
    reason: str | None
    memory: int = 0
    """The resident bytes of the process, if they are limited."""
    report: JobReport | None = None
    """None if it is empty, which is faster to send."""
    location: str = ""
    """The source line at which the handler has failed."""


class SettleCall(NamedTuple):
    """Asks the worker to ack, nack or extend the job's message, because the handler has called that method."""

    job: int
    request: int
    method: str
    arguments: dict[str, Any]


class SettleReply(NamedTuple):
    """The response to `SettleCall`."""

    request: int
    error: Exception | None


class Reported(NamedTuple):
    """The job's latest progress."""

    job: int
    report: Report | None


class AskProgress(NamedTuple):
    """The job waits for the progress of its earlier attempts."""

    job: int


class PreviousProgress(NamedTuple):
    """The response to `AskProgress`."""

    job: int
    report: Report | None
    error: Exception | None = None


class Abort(NamedTuple):
    """Stop the job. It is repeated, because it can overtake a `RunHandler` on the other socket."""

    job: int
    is_forced: bool


class Overdue(NamedTuple):
    """The handler has exceeded its time limit: cancel it if possible."""

    job: int


class Alive(NamedTuple):
    """The response to `Overdue`. It shows that nothing holds the GIL or blocks the event loop."""

    job: int
    is_cancelled: bool


class SoftLimitExpired(NamedTuple):
    """A handler is about to be interrupted, while the process has these subprocesses."""

    subprocesses: set[int]


class Lost(NamedTuple):
    """Asks a process to report the trace span of a message whose own handler process has died."""

    message: MessageCopy
    started_ns: int
    error_type: str
    reason: str


class DroppedLines(NamedTuple):
    """The process has dropped this many lines of output since it last said so."""

    lines: int


class Retire(NamedTuple):
    """The process got a stop signal, and wants no more messages."""


class Exit(NamedTuple):
    """Cancel the running handlers and exit."""


def encode(item: object) -> bytes:
    """Frame one item. Per-job items become plain tuples, because pickle imports each class that it meets."""
    match item:
        case RunHandler(job, copy, name, status):
            item = "run", job, name, copy[:-1], tuple(copy.target), *(status or ())
        case Done(job, reason, memory, None, location):
            item = "done", job, reason, memory, location
        case Done(job, reason, memory, JobReport(is_rejected, retry_delay, details), location):
            item = "done", job, reason, memory, location, is_rejected, retry_delay, details
        case Started(job):
            item = "started", job
    data = pickle.dumps(item)
    return _LENGTH.pack(len(data)) + data


def _decode(data: bytes | bytearray) -> Any:
    item = pickle.loads(data)  # noqa: S301 - a private socket.
    if type(item) is tuple:
        match item:
            case "run", job, name, fields, target, *status:
                copy = MessageCopy._make((*fields, Target._make(target)))
                return RunHandler(job, copy, name, DeliveryStatus(*status) if status else None)
            case "done", job, reason, memory, location, *report:
                return Done(job, reason, memory, JobReport(*report) if report else None, location)
            case "started", job:
                return Started(job)
    return item


def receive_blocking(connection: socket.socket) -> Any:
    """Read one item, and nothing of the next. Raises: EOFError."""
    return _decode(_read(connection, *_LENGTH.unpack(_read(connection, _LENGTH.size))))


def _read(connection: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        if not (more := connection.recv(count - len(data), socket.MSG_WAITALL)):
            raise EOFError
        data += more
    return data


class DirectChannel:
    """A process's end of the second pair. The main thread reads it, and any thread may send."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._readable = select.poll()
        self._readable.register(connection, select.POLLIN)
        self._sending = RealRLock()

    def send(self, item: object) -> None:
        with self._sending, suppress(ConnectionError):
            self._connection.sendall(encode(item))

    def wait(self) -> None:
        """Wait for an item or the end. An interrupted call consumes nothing.

        Linux would wake a thread that waits in `recv` whenever the worker reads what it has sent.
        """
        self._readable.poll()

    def receive(self) -> Any:
        """Read one item, or return None once the connection has ended."""
        try:
            return receive_blocking(self._connection)
        except EOFError, ConnectionError:
            return None

    def stop_reading(self) -> None:
        with suppress(OSError):
            self._connection.shutdown(socket.SHUT_RD)


class ProcessChannel(asyncio.Protocol):
    """One end of a socket pair. It passes each item on in the loop iteration that reads it."""

    def __init__(self, receive: Callable[[Any], None]) -> None:
        self.ended = asyncio.Event()
        self._receive = receive
        self._buffer = bytearray()
        self._transport: asyncio.Transport | None = None

    async def open(self, connection: socket.socket) -> None:
        await asyncio.get_running_loop().create_unix_connection(lambda: self, sock=connection)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        while len(buffer) >= _LENGTH.size:
            end = _LENGTH.size + _LENGTH.unpack_from(buffer)[0]
            if len(buffer) < end:
                return
            item = _decode(buffer[_LENGTH.size : end])
            del buffer[:end]
            self._receive(item)

    def connection_lost(self, exc: Exception | None) -> None:
        del exc
        self._transport = None
        self.ended.set()

    def send(self, item: object) -> None:
        """Send an item, or drop it if either end is closed."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(encode(item))

    def has_unsent(self) -> bool:
        return self._transport is not None and self._transport.get_write_buffer_size() > 0

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()
