"""Buffers the responses of a client connection, and writes them to its socket.

The responses of one event loop iteration share one write, but its first delivery is written at once,
ahead of other connections' responses. A client that does not read is disconnected, because its
responses would fill the node's memory.
"""

from asyncio import AbstractEventLoop

from raftq.base.env import Buffer, Transport
from raftq.base.env.streams import write_vectors
from raftq.base.limits import CONNECTION_WRITE_BUFFER_MAX
from raftq.base.observability.logs import logger
from raftq.broker.server.buffers.requests import SMALL_REQUEST_BYTES
from raftq.broker.server.buffers.responses import ResponseMemory, ResponseRecipient

_log = logger("raftq.server")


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
    """The output of one connection."""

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
