"""Checks that a simulated node's connections stay within its memory budget (`raftq.broker.server.buffers`).

The measurements come from the simulated transports, the frame readers and the peer links' send queues.
The budget's own counters serve only to count situations, and to find leaks at the end of a run.

A connection has a backlog while its write buffer holds bytes that the kernel has not taken.

Rules

1. Unsent responses stay within their half of the budget, plus the allowances of `_response_bound`.
2. Large requests, complete or not, stay within their part of the budget, unless there is only one.
3. A node does not break a connection with a backlog while the other end is reading.
4. Once the clients are gone, nothing is reserved and no request waits.
"""

# ruff: noqa: SLF001 - the measurements read private buffers on purpose.

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from raftq.base.limits import SECOND
from raftq.base.wire.frames import HEADER, HEADER_BYTES
from raftq.broker.queue.structures.message_bytes import SMALL_BATCH_BYTES
from raftq.broker.server import Node
from raftq.broker.server.buffers import BufferBudget
from raftq.broker.server.buffers.requests import SMALL_REQUEST_BYTES, is_exempt
from raftq.broker.server.buffers.responses import Reservation
from raftq.sim.checks.replication import ViolationError
from raftq.sim.environment.loop import SimLoop
from raftq.sim.environment.stream import SimTransport

WAITS: Final = "waits for memory"
LINK_WAITS: Final = "forwarded waits for memory"
REFUSALS: Final = "refusals for memory"
DISCONNECTS: Final = "stalled clients disconnected"
COUNTERS: Final = (WAITS, LINK_WAITS, REFUSALS, DISCONNECTS)

_SAMPLE_US: Final = SECOND // 20
_STALL_US: Final = 3 * SECOND
"""A client that neither reads nor sends for this long has stalled."""
_DEAF_US: Final = 10 * SECOND
"""A client that sends, but reads nothing for this long, has stalled too."""
_SLACK_US: Final = SECOND // 5
"""For the node's polls, and for the samples of this checker."""
_LINK_READS_US: Final = SECOND // 5
"""A link between nodes works if both ends have read this recently. No idle timeout of a link is as short."""
_LENGTH_BYTES: Final = 4


@dataclass(slots=True)
class _Backlog:
    """The backlog of one client connection."""

    began_at: int
    small_bytes: int = 0
    """The small responses that were written since then. They need no reservation."""


class BufferRules:
    """Watches the `servers` of a cluster, which serve clients at `client_port`.

    It passes violations to `record`. Raised inside a node's write, they would look like a failed write.
    """

    def __init__(
        self, loop: SimLoop, servers: Mapping[str, Node], client_port: int, record: Callable[[ViolationError], None]
    ) -> None:
        self._loop = loop
        self._servers = servers
        self._client_port = client_port
        self._record = record
        self._backlogs: dict[SimTransport, _Backlog] = {}
        self._largest_response = 0
        self._budgets: dict[BufferBudget, None] = {}
        """The budget of every node process, even one that has ended."""
        self._waiting: dict[Reservation, None] = {}
        self._counters = Counter(dict.fromkeys((WAITS, LINK_WAITS), 0))

    def counters(self) -> dict[str, int]:
        return {
            **self._counters,
            REFUSALS: sum(budget.requests.refused for budget in self._budgets),
            DISCONNECTS: sum(budget.responses.disconnected for budget in self._budgets),
        }

    # --- Events of the network (`StreamWatcher`) -----------------------------------------------

    def backlogged(self, end: SimTransport, written: bytes) -> None:
        name = end.process.name
        if name not in self._servers:
            return
        if end.local[1] == self._client_port:
            if end not in self._backlogs or end.get_write_buffer_size() <= len(written):
                self._backlogs[end] = _Backlog(began_at=self._loop.now)
            for size in _frame_sizes(written):
                self._largest_response = max(self._largest_response, size)
                if size <= SMALL_REQUEST_BYTES:
                    self._backlogs[end].small_bytes += size
        self._check_responses(name)

    def aborting(self, end: SimTransport) -> None:
        server = self._servers.get(end.process.name)
        if server is None or server.context.stopped or end.peer.is_lost:
            return
        if end.local[1] == self._client_port:
            idle_us_min = _STALL_US - _SLACK_US
            idle_us = self._loop.now - end.sent_at
        else:
            idle_us_min = _LINK_READS_US
            idle_us = self._loop.now - min(end.received_at, end.peer.received_at)
        if end.get_write_buffer_size() and idle_us < idle_us_min:
            self._violated(
                f"{end.process.name} broke its busy connection to {end.remote[0]}, "
                f"which had read {idle_us / SECOND:.2f} s earlier"
            )

    def _violated(self, text: str) -> None:
        self._record(ViolationError(text))

    # --- Samples -------------------------------------------------------------------------------

    def sample(self) -> None:
        """Check every node now, and keep doing so."""
        self._backlogs = {end: backlog for end, backlog in self._backlogs.items() if end.get_write_buffer_size()}
        for name in self._servers:
            self._check_responses(name)
            self._check_requests(name)
        self.count_waits()
        self._loop.call_after(_SAMPLE_US, self.sample)

    def count_waits(self, *_commit: object) -> None:
        """Count the requests that have begun to wait for memory.

        Call it after each commit too, because most waits are for a commit and end between two samples.
        """
        waiting: dict[Reservation, None] = {}
        for server in self._servers.values():
            self._budgets[server.context.buffers] = None
            waiting.update(dict.fromkeys(server.context.buffers.responses._wait_queue.waiters))
        for reservation in waiting:
            if reservation not in self._waiting:
                self._counters[WAITS if reservation.recipient.is_client else LINK_WAITS] += 1
        self._waiting = waiting

    def _check_responses(self, name: str) -> None:
        server, unsent = self._servers[name], 0
        for end, backlog in self._backlogs.items():
            if end.process.name == name:
                unsent += max(end.get_write_buffer_size() - backlog.small_bytes, 0)
        for size in _responses_queued_for_peers(server):
            self._largest_response = max(self._largest_response, size)
            unsent += size
        bound = self._response_bound(server.context.config.buffer_bytes // 2)
        if unsent > bound:
            self._violated(f"{name} holds {unsent} bytes of unsent responses; its budget allows {bound}")

    def _response_bound(self, limit: int) -> int:
        """Return the most bytes of unsent responses that a node may have, given the budget's half `limit`.

        A request fits if it is the only one that its node serves, whatever other nodes serve for it. Forwarded
        requests take half of the pool, or what a single one needs. The reserve may admit one small response too
        many. A response may exceed its reservation by a quarter.
        """
        reserve = limit // 4
        pool = limit - reserve
        local = max(pool, self._largest_response)
        remote = max(pool // 2, self._largest_response)
        reserved = pool if 2 * self._largest_response <= pool else local + remote
        reserved += reserve + SMALL_BATCH_BYTES
        return reserved * 5 // 4

    def _check_requests(self, name: str) -> None:
        server = self._servers[name]
        sizes = list(_large_requests(server))
        bound = server.context.config.buffer_bytes // 2 * 3 // 4
        if len(sizes) > 1 and sum(sizes) > bound:
            self._violated(f"{name} holds {sum(sizes)} bytes of {len(sizes)} large requests; its budget allows {bound}")

    # --- Queries for other checkers ------------------------------------------------------------

    def is_memory_held(self) -> bool:
        """Whether a client holds memory that its node may not take from it yet. Others may have to wait."""
        now = self._loop.now - _SLACK_US
        for end, backlog in self._backlogs.items():
            read_at = max(end.sent_at, backlog.began_at)
            is_silent = now - max(read_at, end.received_at) > _STALL_US
            if not is_silent and now - read_at <= _DEAF_US:
                return True
        for server in self._servers.values():
            for connection in server.listener.connections.values():
                transport = connection._transport
                is_uploading = connection._wire.reader.unfinished() is not None
                assert isinstance(transport, SimTransport), "a listed connection is open"
                if is_uploading and now - transport.received_at <= _STALL_US:
                    return True
        return False

    def leak(self) -> str | None:
        """What a node still counts against its budget, if anything."""
        for name, server in self._servers.items():
            budget = server.context.buffers
            counts = {
                "request bytes": budget.requests.used,
                "local response bytes": budget.responses.local_bytes,
                "remote response bytes": budget.responses.remote_bytes,
                # Reserved for long polls that wait on other nodes.
                "standing response bytes": budget.responses.standing_bytes,
                "borrowed response bytes": budget.responses.reserve.used,
                "waiting requests": budget.responses.waiting,
            }
            if left := [f"{count} {what}" for what, count in counts.items() if count]:
                return f"{name} still counts {' and '.join(left)} after its clients have gone"
        return None


def _frame_sizes(written: bytes) -> Iterator[int]:
    """Yield the size of each frame in one write. A node writes only whole frames."""
    start = 0
    while start < len(written):
        size = _LENGTH_BYTES + HEADER.unpack_from(written, start)[0]
        yield size
        start += size


def _responses_queued_for_peers(server: Node) -> Iterator[int]:
    links = server.host.links
    for peer in links.up():
        for frames in links.link(peer)._lanes._lanes.values():
            for frame in frames:
                if frame.is_response and frame.size > SMALL_REQUEST_BYTES:
                    yield sum(map(len, frame.vectors))


def _large_requests(server: Node) -> Iterator[int]:
    """The bytes of each large request that is arriving or being served."""
    requests = list(server.router._forwarded.values())
    for connection in server.listener.connections.values():
        requests += connection._requests.values()
        reader = connection._wire.reader
        frame = reader.unfinished()
        # Small requests, and those that settle messages, are exempt from the budget.
        if frame is not None and not is_exempt(frame.kind, frame.body_bytes):
            yield reader._end - reader._start - HEADER_BYTES
    for request in requests:
        if not is_exempt(request.kind, len(request.body)):
            yield len(request.body)
