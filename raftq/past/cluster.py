"""Fetches the logs of a running cluster from the Raft groups' leaders, for replays and for the log archiver.

Nodes serve chunks within their bandwidth limit for catching up, so a long replay delays no other requests.

Replicas compact independently, and a new one lacks the entries before its first snapshot. So entries that a
leader lacks are fetched from another replica.

The chunks of one replay may come from different nodes. Each entry is therefore verified against the
running (chain) hash of the one before it, back to the snapshot or the beginning of the log. Otherwise a
damaged entry, or one of another history, would silently lead to a wrong state. A snapshot has its own checksum.
"""

from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Any, Final, Protocol, Self

from raftq.base.addresses import Address
from raftq.base.ids import METADATA_GROUP, GroupId, Index, Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import FEATURE_LEVEL, SNAPSHOT_CHUNK_BYTES
from raftq.base.wire import operations as ops
from raftq.broker.metadata.table_rows import PastMove
from raftq.client.client import DEFAULT_TIMEOUT
from raftq.client.environment import Outside, real_outside
from raftq.client.transport.client_tls import Trust, network_for
from raftq.client.transport.router_cache import QueueInfo
from raftq.client.transport.routing import Router
from raftq.client.transport.url import parse_url
from raftq.errors import Corrupted, MomentOutOfRange, ProtocolError, RaftqError
from raftq.log.host import identity as identities
from raftq.log.host.identity import Identity
from raftq.log.raft.entry import Entry, parse, verify
from raftq.log.storage import small_file
from raftq.log.storage.snapshot_store import body_slices
from raftq.past.location import MemoryFile
from raftq.past.reader_log_lease import LogLease
from raftq.past.recorded_log import RecordedLog, ReplayableRange, Start

__all__ = ["Cluster", "Identity", "LiveLog", "parse_entries"]

_CLIENT_NAME = "raftq-past"
_CONNECT_SECONDS: Final = 2.0
"""A node that is down delays the search for a replica by this much."""


class LiveLog(RecordedLog, Protocol):
    """A group's log in a running cluster."""

    async def chain_at(self, index: Index) -> bytes:
        """The chain hash of an entry. Raises: MomentOutOfRange."""
        ...


class Cluster:
    """A running cluster as the source for `queue_at` and `history`. Use it with `async with`.

    Args:
        url: `raftq://HOST:PORT[,HOST:PORT...]`, or `raftqs://` for TLS; by default RAFTQ_URL.
        timeout: Seconds that a call may take, in addition to any `wait`.
        outside: Replaces the clock, network and randomness, for the simulator.
        tls_ca: The path of the CA file; by default RAFTQ_TLS_CA, or else the system's authorities.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        timeout: float = DEFAULT_TIMEOUT,
        outside: Outside | None = None,
        tls_ca: Trust | None = None,
    ) -> None:
        self._timeout_seconds = timeout
        if outside is None:
            outside = real_outside()
        servers = parse_url(url)
        self._servers = servers
        network = network_for(outside.network, servers, tls_ca)
        self._router = Router(outside, servers, _CLIENT_NAME, network=network)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._router.close()

    def rereads_credentials(self) -> bool:
        """Internal: whether each login reads a token file, so that a refused one may succeed later."""
        return self._servers.with_login().provider is not None

    async def queue(self, name: str, moment: Micros | None) -> QueueInfo:
        """Internal: the queue that has this name now. A running cluster knows no earlier ones."""
        del moment
        await self._router.locate(name, self._timeout_seconds)
        return await self._router.queue(name, self._timeout_seconds)

    async def moves(self, queue: QueueId) -> Sequence[PastMove]:
        """Internal: the past moves of the queue's partitions."""
        reply = await self._router.call(ops.LOG_MOVES(queue=queue), self._timeout_seconds)
        return [
            PastMove(move=move, partition=partition, source=source, target=target, decided_at=decided_at, note=note)
            for move, partition, source, target, decided_at, note, *_ in reply["moves"]
        ]

    async def identity(self) -> Identity:
        """Internal: the identity of any node, which has the cluster's ids and initial members."""
        # This waits until the cluster has formed. Before that, a node's identity has no cluster id.
        await self.record(METADATA_GROUP).extent()
        request = ops.LOG_READ(file=identities.PATH, position=0, length=SNAPSHOT_CHUNK_BYTES)
        reply = await self._router.call(request, self._timeout_seconds, group=METADATA_GROUP)
        return identities.decode(small_file.decode(bytes(reply["data"]), identities.PATH))

    async def has_archive(self, destination: int) -> bool:
        """Internal: whether the cluster knows of a log archive at the destination with this hash."""
        reply = await self._router.call(ops.FIND_ARCHIVE(destination=destination), self._timeout_seconds)
        return reply["is_known"]

    async def note_archive(self, destination: int) -> None:
        """Internal: make the cluster remember a log archive."""
        await self._router.call(ops.NOTE_ARCHIVE(destination=destination), self._timeout_seconds)

    def lease(self, holder: str, **options: Any) -> LogLease:
        """Internal: a log lease, with the options of `LogLease`."""
        return LogLease(self._router, holder, **options)

    def record(self, group: GroupId) -> LiveLog:
        """Internal: the log of a group."""
        return _LeaderLog(self._router, self._timeout_seconds, group)


class _LeaderLog:
    """One group's log, fetched from its leader."""

    def __init__(self, router: Router, timeout_seconds: float, group: GroupId) -> None:
        self._router = router
        self._timeout_seconds = timeout_seconds
        self._group = group

    async def _request(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        return await self._router.call(request, self._timeout_seconds, group=self._group)

    async def extent(self) -> ReplayableRange:
        reply = await self._request(ops.LOG_EXTENT(group=self._group, level=FEATURE_LEVEL))
        # A replay can begin at the start of the log, or at a snapshot.
        starts = tuple(Start(index=index, log_time=log_time, chain=chain) for index, log_time, chain in reply["starts"])
        return ReplayableRange(
            self._group,
            starts,
            since=reply["since"],
            last=reply["last"],
            until=reply["until"],
            level=reply.get("level", 0),
        )

    async def snapshot(self, start: Start) -> Iterator[bytes]:
        body = bytearray()
        done = False
        while not done:
            reply = await self._request(ops.LOG_SNAPSHOT(group=self._group, index=start.index, position=len(body)))
            body += reply["data"]
            done = reply["done"]
        file = MemoryFile(bytes(body), f"snapshot {start.index} of group {self._group}")
        return body_slices(file, 0)

    async def entries(self, start: Start, stop: Index) -> AsyncGenerator[Entry]:
        index = start.index
        chain = start.chain
        replica: Address | None = None
        while index < stop:
            reply, replica = await self._chunk(Index(index + 1), replica)
            if not reply["entries"]:  # Without this check, the loop would never end.
                raise ProtocolError(f"the node sent neither entry {index + 1} nor an error")
            for entry in parse_entries(reply["entries"]):
                if index == stop:
                    return
                if entry.index != index + 1 or not verify(entry, chain):
                    raise Corrupted(f"entry {index + 1} of group {self._group} breaks the chain")
                yield entry
                index = entry.index
                chain = entry.chain

    async def _chunk(self, first: Index, replica: Address | None) -> tuple[ops.Entries, Address | None]:
        """Entries from `first` on, and the node that had them, or None for the leader. `replica` is asked first."""
        if replica is not None:
            with suppress(RaftqError):
                return await self._chunk_of_replica(first, replica), replica
        try:
            return await self._request(ops.LOG_ENTRIES(group=self._group, first=first)), None
        except MomentOutOfRange:
            for address in self._router.node_addresses():
                with suppress(RaftqError):
                    return await self._chunk_of_replica(first, address), address
            raise

    async def _chunk_of_replica(self, first: Index, address: Address) -> ops.Entries:
        connection = await self._router.to_address(address, self._router.allow_network(_CONNECT_SECONDS))
        request = ops.LOG_REPLICA_ENTRIES(group=self._group, first=first)
        return await connection.control(request, self._timeout_seconds)

    async def chain_at(self, index: Index) -> bytes:
        reply = await self._request(ops.LOG_ENTRIES(group=self._group, first=index))
        if not reply["entries"]:
            raise ProtocolError(f"the node sent neither entry {index} nor an error")
        return bytes(next(parse_entries(reply["entries"])).chain)

    async def find(self, queue: QueueId, partition: PartitionNumber, offset: Offset) -> Entry | None:
        reply = await self._request(ops.LOG_FIND(group=self._group, queue=queue, partition=partition, offset=offset))
        return next(parse_entries(reply["entry"]), None)


def parse_entries(data: bytes) -> Iterator[Entry]:
    """Internal: the entries in `data`, not yet verified."""
    view = memoryview(data)
    position = 0
    while position < len(view):
        entry = parse(view, position)
        position += entry.size
        yield entry
