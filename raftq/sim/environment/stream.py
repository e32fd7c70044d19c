"""One endpoint of a simulated TCP connection, including the kernel's part.

    write ─► pending ─► wire ─► received ─► protocol of the peer
             (process)  (both kernels)      (get_buffer, buffer_updated)

`pending` is the sender's write buffer: it counts toward get_write_buffer_size, pauses the writer,
and is lost with the process. Data that fits the window moves to the wire in chunks, each with an
arrival time, and stays in order; a blocked link stalls the wire but loses nothing. Arrived data
waits in `received` while reading is paused. The window reopens when the peer's protocol has
consumed the bytes and the reverse link is open.

On a slow link (`slow_link.py`) the window is the socket's send buffer. Data waits there, `unsent`, for
its share of the link, and the window reopens only when the acknowledgement has travelled back.

Rules

1. A protocol is called only from its own process's callbacks, so never while that is paused or
   dead.
2. Each endpoint breaks independently: when a reset or the end of the stream arrives, in wire order,
   or after either direction has been blocked for `SILENCE_US`.
"""

# ruff: noqa: SLF001 - an endpoint accesses its peer, which is of the same class.

import asyncio
import collections
import contextvars
import errno
from collections.abc import Sequence
from random import Random
from typing import Any, Final, NamedTuple, Protocol

from raftq.base.env import Buffer
from raftq.base.ids import Micros
from raftq.sim.environment.handle import SimHandle
from raftq.sim.environment.loop import SimLoop
from raftq.sim.environment.process import Process
from raftq.sim.environment.slow_link import SimSlowLink

WINDOW_BYTES = 256 * 1_024
CHUNK_BYTES_MAX = 64 * 1_024
WRITE_BUFFER_HIGH_BYTES = 256 * 1_024
WRITE_BUFFER_LOW_BYTES = WRITE_BUFFER_HIGH_BYTES // 4

SPLIT_ONE_IN = 8
"""One write in this many is split at a random byte: readers must not rely on whole frames."""

SILENCE_US = 10_000_000
SILENCE_JITTER_US = 2_000_000
"""TCP gives up on an unresponsive peer after the silence plus a random jitter."""

RETRANSMIT_US_MAX = 400_000
"""After a blocked link heals, TCP resumes at its next retransmission."""

KEEPALIVE_US_MAX = 5_000_000
"""An idle endpoint learns from its next keepalive that its peer is gone."""


class StreamEnd(NamedTuple):
    """The last item on a wire: an orderly end of stream, or a reset."""

    is_reset: bool


ORDERLY: Final = StreamEnd(is_reset=False)
RESET: Final = StreamEnd(is_reset=True)


class StreamWatcher(Protocol):
    """A checker that follows what the processes do with their endpoints."""

    def backlogged(self, end: "SimTransport", written: bytes) -> None:
        """A write has left bytes in the write buffer."""

    def aborting(self, end: "SimTransport") -> None:
        """The process is about to break the connection."""


class StreamNetwork(Protocol):
    """What a connection needs from the network; `Fabric` implements it."""

    loop: SimLoop
    random: Random
    lines: dict[tuple[str, str], SimSlowLink]
    packet_limits: dict[tuple[str, str], int]
    watcher: StreamWatcher | None

    def is_open(self, source: str, target: str) -> bool: ...
    def is_open_both_ways(self, one: str, other: str) -> bool: ...
    def latency(self) -> int: ...
    def one_in(self, many: int) -> bool: ...
    def schedule(self, length: int, free_at: int) -> tuple[int, int]: ...
    def next_serial(self) -> int: ...
    def delivered(self, end: "SimTransport", data: bytes | memoryview) -> None: ...
    def end_lost(self, end: "SimTransport") -> None: ...


class SimTransport(asyncio.Transport):
    """One endpoint. `Fabric.join` pairs it with its peer before anything is sent."""

    def __init__(
        self, fabric: StreamNetwork, process: Process, local: tuple[str, int], remote: tuple[str, int]
    ) -> None:
        super().__init__({"sockname": local, "peername": remote})
        self.local = local
        self.remote = remote
        self.process = process
        self.context = process.context.copy()
        self.peer: SimTransport = self
        self.is_lost = False
        self.serial = fabric.next_serial()
        self.sent_at = 0
        """When the kernel last took bytes from the write buffer."""
        self.received_at = 0
        """When the protocol last got bytes."""
        self._fabric = fabric
        self._sim_loop = fabric.loop
        self._protocol: asyncio.BufferedProtocol | None = None
        self._is_closing = False
        self._pending: collections.deque[memoryview] = collections.deque()
        self._pending_bytes = 0
        self._in_window = 0
        self._unacknowledged = 0
        self._hosts = (local[0], remote[0])
        self._unsent: collections.deque[memoryview | StreamEnd] = collections.deque()
        self._is_transmitting = False
        self._wire: collections.deque[tuple[int, bytes | StreamEnd]] = collections.deque()
        self._wire_timer: SimHandle | None = None
        self._wire_free_at = 0
        self._received: collections.deque[bytes] = collections.deque()
        self._end_received = False
        self._reading_paused = False
        self._writing_paused = False
        self._silence_timer: SimHandle | None = None

    # --- The transport, as its process sees it -------------------------------------------------

    def write(self, data: Buffer) -> None:
        if data:
            self.writelines((data,))

    def writelines(self, list_of_data: Sequence[Buffer]) -> None:  # type: ignore[override]
        if self._is_closing or self.is_lost:
            return
        data = b"".join(list_of_data)
        if not data:
            return
        self._pending.append(memoryview(data))
        self._pending_bytes += len(data)
        self._pump()
        if self._pending and self._fabric.watcher is not None:
            self._fabric.watcher.backlogged(self, data)
        if self._pending_bytes > WRITE_BUFFER_HIGH_BYTES and not self._writing_paused:
            self._writing_paused = True
            assert self._protocol is not None, "written before connection_made"
            self._protocol.pause_writing()

    def get_write_buffer_size(self) -> int:
        return self._pending_bytes

    def close(self) -> None:
        """Send what is pending, then end the stream. Nothing more is read."""
        if self._is_closing or self.is_lost:
            return
        self._is_closing = True
        self._received.clear()
        if not self._pending:
            self._finish(ORDERLY)

    def abort(self) -> None:
        if self.is_lost:
            return
        if self._fabric.watcher is not None:
            self._fabric.watcher.aborting(self)
        self._finish(RESET)

    def is_closing(self) -> bool:
        return self._is_closing or self.is_lost

    def pause_reading(self) -> None:
        self._reading_paused = True

    def resume_reading(self) -> None:
        if self._reading_paused:
            self._reading_paused = False
            self._sim_loop.call_soon(self._take, context=self.context)

    # --- Connection events from the network ----------------------------------------------------

    def begin(self, protocol: asyncio.BufferedProtocol) -> None:
        """Attach the protocol to the established connection. Runs in this endpoint's process."""
        self._protocol = protocol
        protocol.connection_made(self)
        self._take()

    def break_with(self, error: OSError | None) -> None:
        """Break this endpoint, and schedule its protocol's `connection_lost`."""
        if self.is_lost:
            return
        self.vanish()
        if self._protocol is not None:
            self._sim_loop.call_soon(self._protocol.connection_lost, error, context=self.context)

    def vanish(self) -> None:
        """Drop this endpoint without notifying its protocol. Data on the wire stays there."""
        assert not self.is_lost, "lost twice"
        self.is_lost = True
        self._is_closing = True
        self._pending.clear()
        self._pending_bytes = 0
        self._received.clear()
        if self._silence_timer is not None:
            self._silence_timer.cancel()
            self._silence_timer = None
        self._fabric.end_lost(self)
        self.peer._peer_lost()

    def power_lost(self) -> None:
        """The machine lost power, so even data that its kernel had accepted is not sent."""
        self._unsent.clear()
        self._wire.clear()
        if self._wire_timer is not None:
            self._wire_timer.cancel()
            self._wire_timer = None
        self.vanish()

    def killed(self) -> None:
        """The process was killed: its kernel ends the stream, with a reset if bytes were unread."""
        had_unread = bool(self._received)
        self.vanish()
        self._send(RESET if had_unread else ORDERLY)

    def link_changed(self) -> None:
        """A link between the two hosts was blocked or healed."""
        if self.is_lost:
            self._restart_wire()
            return
        fabric = self._fabric
        if not fabric.is_open_both_ways(self.local[0], self.remote[0]):
            if self._silence_timer is None:
                delay = SILENCE_US + fabric.random.randrange(SILENCE_JITTER_US)
                self._silence_timer = self._later(delay, self._silent_too_long)
        else:
            if self._silence_timer is not None:
                self._silence_timer.cancel()
                self._silence_timer = None
            if self.peer.is_lost and not self.peer._wire:
                self._later(fabric.random.randrange(KEEPALIVE_US_MAX), self.reset)
        if self._unacknowledged and fabric.is_open(self.remote[0], self.local[0]):
            # The withheld TCP acknowledgements now get through.
            self._in_window -= self._unacknowledged
            self._unacknowledged = 0
            self._pump()
        self._restart_wire()

    def reset(self) -> None:
        self.break_with(ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"))

    def _silent_too_long(self) -> None:
        self.break_with(TimeoutError(errno.ETIMEDOUT, "Connection timed out"))

    def _finish(self, end: StreamEnd) -> None:
        self.break_with(None)
        self._send(end)

    def _later(self, delay: int, function: Any) -> SimHandle:
        return self._sim_loop.call_after(delay, function, context=self.context)

    # --- Sending -------------------------------------------------------------------------------

    def _pump(self) -> None:
        pending, link = self._pending, self._fabric.lines.get(self._hosts)
        window = WINDOW_BYTES if link is None else link.buffer_bytes
        # A kernel fills its packets, so a large write never passes a limit as two small ones.
        may_split = self._hosts not in self._fabric.packet_limits
        while pending and (space := window - self._in_window) > 0:
            data = pending.popleft()
            length = len(data)
            limit = min(CHUNK_BYTES_MAX, space) if link is None else space
            if may_split and length > 1 and self._fabric.one_in(SPLIT_ONE_IN):
                limit = min(limit, 1 + self._fabric.random.randrange(length - 1))
            if length > limit:
                pending.appendleft(data[limit:])
                data = data[:limit]
                length = limit
            self._pending_bytes -= length
            self._in_window += length
            self.sent_at = self._sim_loop.now
            self._send(data, length)
        if self._writing_paused and self._pending_bytes <= WRITE_BUFFER_LOW_BYTES:
            self._writing_paused = False
            assert self._protocol is not None, "paused before connection_made"
            self._sim_loop.call_soon(self._protocol.resume_writing, context=self.context)
        if self._is_closing and not pending and not self.is_lost:
            self._finish(ORDERLY)

    def _send(self, chunk: memoryview | StreamEnd, length: int = 0) -> None:
        if self._hosts in self._fabric.lines:
            self._unsent.append(chunk)
            if not self._is_transmitting:
                self._transmit()
            return
        arrival, self._wire_free_at = self._fabric.schedule(length, self._wire_free_at)
        self._put_on_wire(chunk if isinstance(chunk, StreamEnd) else bytes(chunk), arrival)

    def _transmit(self) -> None:
        """Put the next segment on the link. The kernel does so even if the process has ended."""
        unsent, link, loop = self._unsent, self._fabric.lines[self._hosts], self._sim_loop
        if self.is_lost and self.peer.is_lost:
            unsent.clear()
        if unsent and self._wire_free_at <= loop.now:
            segment = _next_segment(unsent, link.segment_bytes)
            length = 0 if isinstance(segment, StreamEnd) else len(segment)
            self._wire_free_at = link.reserve(length, loop.now)
            arrival = self._wire_free_at + link.delay_us + self._fabric.latency()
            self._put_on_wire(segment, arrival)
        self._is_transmitting = bool(unsent)
        if unsent:
            when = Micros(self._wire_free_at)
            loop.call_at_us(when, self._transmit, context=contextvars.Context())

    def _put_on_wire(self, chunk: bytes | StreamEnd, arrival: int) -> None:
        wire = self._wire
        if wire and wire[-1][0] > arrival:
            arrival = wire[-1][0]
        wire.append((arrival, chunk))
        if self._wire_timer is None:
            self._set_wire_timer(arrival)

    def _set_wire_timer(self, when: int) -> None:
        # The callback runs in the receiver's process; if that endpoint is lost, in the sender's.
        owner = self if self.peer.is_lost else self.peer
        self._wire_timer = self._sim_loop.call_at_us(Micros(when), self._arrive, context=owner.context)

    def _peer_lost(self) -> None:
        if self._wire_timer is not None:
            self._wire_timer.cancel()
            self._set_wire_timer(self._wire[0][0])

    def _restart_wire(self) -> None:
        if self._wire and self._wire_timer is None:
            delay = self._fabric.random.randrange(RETRANSMIT_US_MAX)
            self._set_wire_timer(self._sim_loop.now + delay)

    def _arrive(self) -> None:
        self._wire_timer = None
        if not self._fabric.is_open(self.local[0], self.remote[0]):
            return  # Stalled until `link_changed` restarts the wire.
        wire, peer, now = self._wire, self.peer, self._sim_loop.now
        packet_limit = self._fabric.packet_limits.get(self._hosts)
        while wire and wire[0][0] <= now:
            if packet_limit is not None and _exceeds(wire[0][1], packet_limit):
                peer._take()
                return  # All that follows is stalled too, until `link_changed` restarts the wire.
            chunk = wire.popleft()[1]
            if peer.is_lost:
                # The peer's kernel responds to data with a reset, but not to an end marker.
                if not self.is_lost and not isinstance(chunk, StreamEnd):
                    self._later(self._fabric.latency(), self.reset)
            elif isinstance(chunk, StreamEnd):
                if chunk.is_reset:
                    peer.reset()
                else:
                    peer._end_received = True
            else:
                peer._received.append(chunk)
        if wire:
            self._set_wire_timer(wire[0][0])
        peer._take()

    # --- Receiving -----------------------------------------------------------------------------

    def _take(self) -> None:
        """Pass the received data to the protocol, one buffer at a time."""
        protocol, received = self._protocol, self._received
        if protocol is None:
            return
        while received and not self._reading_paused and not self.is_closing():
            buffer = memoryview(protocol.get_buffer(-1))
            space, count = len(buffer), 0
            parts = []
            while received and count < space:
                part = received.popleft()
                if len(part) > space - count:
                    received.appendleft(part[space - count :])
                    part = part[: space - count]
                parts.append(part)
                count += len(part)
            data = parts[0] if len(parts) == 1 else b"".join(parts)
            buffer[:count] = data
            buffer.release()
            self.received_at = self._sim_loop.now
            self._fabric.delivered(self, data)
            self.peer._taken(count)
            protocol.buffer_updated(count)
        if self._end_received and not received and not self.is_closing():
            self._end_received = False
            if not protocol.eof_received():
                self.close()

    def _taken(self, count: int) -> None:
        """The peer consumed `count` bytes, and its kernel acknowledges them."""
        link = self._fabric.lines.get(self._hosts)
        if link is None or not (link.delay_us or self.process.state):
            self._acknowledged(count)
        else:
            self._later(link.delay_us, lambda: self._acknowledged(count))

    def _acknowledged(self, count: int) -> None:
        """Reopen the window once the reverse link is open."""
        if self.is_lost:
            return
        if self._fabric.is_open(self.remote[0], self.local[0]):
            self._in_window -= count
            if self._pending or self._writing_paused or self._is_closing:
                self._pump()
        else:
            self._unacknowledged += count


def _exceeds(chunk: bytes | StreamEnd, limit: int) -> bool:
    return not isinstance(chunk, StreamEnd) and len(chunk) > limit


def _next_segment(unsent: collections.deque[memoryview | StreamEnd], limit: int) -> bytes | StreamEnd:
    """Remove and return up to `limit` bytes, or the end of the stream."""
    parts = []
    while unsent and limit and not isinstance(part := unsent[0], StreamEnd):
        unsent.popleft()
        if len(part) > limit:
            unsent.appendleft(part[limit:])
        parts.append(part[:limit])
        limit -= len(parts[-1])
    if parts:
        return b"".join(parts)
    end = unsent.popleft()
    assert isinstance(end, StreamEnd), "no chunk is empty"
    return end
