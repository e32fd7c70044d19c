"""The `LogSource` of data directories and of a running cluster, which differ only in how a file is opened.

A running cluster's files are read through each node's client port.
"""

import secrets
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

import pyarrow as pa

from raftq.base.addresses import Address
from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import SECOND, SNAPSHOT_CHUNK_BYTES
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.client.partitions import PartitionClient
from raftq.client.thread_bridge import Bridge
from raftq.client.transport.url import parse_url
from raftq.errors import AccessDenied, AuthenticationFailed, Busy, ClusterMismatch, ConnectionFailed, RaftqError
from raftq.past.catalog import Catalog
from raftq.past.inventory import NodeFiles, data_directories, group_of, local_nodes, read_node
from raftq.past.log_events import LogEvent
from raftq.spark.cluster_connection import Connection
from raftq.spark.logs import read_plan
from raftq.spark.logs.absent_offsets import find_skipped
from raftq.spark.logs.batch_copies import choose, find_copies
from raftq.spark.logs.event_scan import EventScan
from raftq.spark.logs.log_source import BatchCopies, BatchPortion, TableTask
from raftq.spark.logs.node_spans import ReplaySpan, spans_of

_PROBE_SECONDS: Final = 5.0
"""A node that has not responded by then counts as missing."""

_READ_BYTES: Final = 8 * SNAPSHOT_CHUNK_BYTES
"""This many bytes of a file are requested at once."""

_IDLE_LOG_LEASE_SECONDS: Final = 900
"""A table's reader never learns that its query has ended, so its log lease lasts this long after a read."""
_RENEWED_LOG_LEASE_SECONDS: Final = 60
_RENEW_SECONDS: Final = 10


class _SharedClient:
    """One client for all directories of a cluster in a process, open while any of them is in use."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._lock = threading.RLock()
        self._users = 0
        self._closing = ExitStack()

    def __reduce__(self) -> tuple[Any, ...]:
        return _SharedClient, (self.connection,)

    @contextmanager
    def use(self) -> Iterator[tuple[Bridge, PartitionClient]]:
        with self._lock:
            if not self._users:
                self._open = self._closing.enter_context(self.connection.on_thread())
            self._users += 1
        try:
            yield self._open
        finally:
            with self._lock:
                self._users -= 1
                if not self._users:
                    self._closing.close()


@dataclass
class NodeDirectory:
    """A node's data directory, or a replica in it. Implements `RemoteDirectory`.

    `NodeDirectory` lets the code that scans local files scan remote ones.

    A failed transfer raises Busy and never an OSError, which a segment scan would take for damage.
    A reader takes a log lease, under which a node keeps each replica's files as they were first listed.
    """

    shared: _SharedClient
    node: str
    incarnation: int  # This identifies the node's data directory.
    address: Address
    group: int | None = None
    tail: tuple[str, int] | None = None
    """The segment being written and its length at the last listing. Later bytes are not read."""
    lease: int | None = None
    """The id of the log lease, or None if the node did not grant one."""

    def __repr__(self) -> str:
        return f"{self.address}" if self.group is None else f"{self.address}/group-{self.group}"

    def __truediv__(self, name: str) -> "NodeDirectory":
        return replace(self, group=group_of(name))

    def names(self) -> list[str]:
        names: list[str] = []
        while True:
            (reply,) = self.call([ops.LOG_FILES(after=names[-1] if names else "")])
            names += reply["names"]
            if not reply["more"]:
                self.tail = reply["tail"]
                return names

    def open(self, name: str) -> "_RemoteFile":
        return _RemoteFile(self, name)

    @contextmanager
    def connected(self) -> Iterator[tuple[Bridge, PartitionClient]]:
        try:
            with self.shared.use() as opened:
                yield opened
        except OSError as error:
            raise Busy(f"node {self.node} ({self.address}) stopped responding: {error}") from error

    def call(self, requests: list[ops.Call[ops.Reply]]) -> list[ops.Reply]:
        for request in requests:
            if self.group is not None:
                request["group"] = self.group
            if self.lease is not None:
                request["lease"] = self.lease
        with self.connected() as (thread, client):
            replies = thread.run(together(client.call_node(self.address, each, client.timeout) for each in requests))
        if any(reply["incarnation"] != self.incarnation for reply in replies):
            raise Busy(f"{self.address} no longer leads to node {self.node}; each node needs its own address")
        return replies


class _RemoteFile:
    def __init__(self, directory: NodeDirectory, name: str) -> None:
        self.path = f"{directory}/{name}"
        self._directory = directory
        self._name = name
        self._size = directory.tail[1] if directory.tail and directory.tail[0] == name else None
        self._closing = ExitStack()
        self._closing.enter_context(directory.connected())

    def size(self) -> int:
        if self._size is None:
            self._size = self._fetch([(0, 0)])[0]["size"] or 0
        return self._size

    def read(self, position: int, length: int) -> bytes:
        end = min(position + length, self.size())
        parts = []
        for start in range(position, end, _READ_BYTES):
            chunks = range(start, min(start + _READ_BYTES, end), SNAPSHOT_CHUNK_BYTES)
            parts += self._fetch([(at, min(SNAPSHOT_CHUNK_BYTES, end - at)) for at in chunks])
        return b"".join(part["data"] for part in parts)

    def _fetch(self, ranges: list[tuple[int, int]]) -> list[ops.FileChunk]:
        replies = self._directory.call(
            [ops.LOG_READ(file=self._name, position=at, length=length) for at, length in ranges]
        )
        if any(reply["size"] is None for reply in replies):
            raise Busy(
                f"{self.path} was compacted while it was being read, because the node holds no "
                "lease: it may have restarted or be short of disk space, an "
                "administrator may have ended the log lease, or this user has too many; try again"
            )
        return replies

    def close(self) -> None:
        self._closing.close()


def remote_nodes(connection: Connection) -> list[NodeFiles]:
    """Every member of the cluster. One that does not serve its files has a `problem`.

    Raises: ConnectionFailed, AuthenticationFailed, AccessDenied, ClusterMismatch.
    """
    shared = _SharedClient(connection)
    with shared.use() as (thread, client):
        members = thread.run(client.status())["nodes"]
        advertised = {member["name"]: _address(member["client"]) for member in members if member["client"]}
        # The URL's addresses come second: they may be load balancers, or the only way to a node.
        addresses = list(dict.fromkeys((*advertised.values(), *parse_url(connection.url).addresses)))
        probes = thread.run(together(_probe(client, address) for address in addresses))
        replies = dict(zip(addresses, probes, strict=True))
        nodes: dict[str, NodeFiles] = {}
        # The number is the same on every node, so that an administrator sees and ends one log lease.
        lease = secrets.randbits(63)
        for address, reply in replies.items():
            if isinstance(reply, dict) and (name := reply["node"]) not in nodes:
                directory = NodeDirectory(shared, name, reply["incarnation"], address)
                if thread.run(_set_log_lease(client, address, lease, ops.SPARK_HOLDER, _IDLE_LOG_LEASE_SECONDS)):
                    directory.lease = lease
                nodes[name] = read_node(name, directory, running=True)
    if not nodes:
        raise ConnectionFailed(f"no node serves its log files: {probes[0]}")
    for name, address in advertised.items():
        if name not in nodes:
            reason = replies[address] if isinstance(replies[address], str) else "another node responds at its address"
            nodes[name] = NodeFiles(
                name,
                NodeDirectory(shared, name, 0, address),
                (),
                running=False,
                identity=None,
                created={},
                problem=f"(node {name}) did not serve its log files: {reason}",
            )
    return [nodes[name] for name in sorted(nodes)]


@contextmanager
def renewing_log_leases(nodes: Iterable[NodeFiles]) -> Iterator[None]:
    """Renew the log leases on remote nodes until the block ends, and then end them."""
    remote = [node.directory for node in nodes if isinstance(node.directory, NodeDirectory)]
    leases = {each.address: each.lease for each in remote if each.lease is not None}
    if not leases:
        yield
        return
    ended = threading.Event()

    def send(seconds: int) -> None:
        with suppress(RaftqError):
            thread.run(together(_set_log_lease(client, *each, "audit", seconds) for each in leases.items()))

    def renew() -> None:
        send(_RENEWED_LOG_LEASE_SECONDS)
        while not ended.wait(_RENEW_SECONDS):
            send(_RENEWED_LOG_LEASE_SECONDS)
        send(0)

    with remote[0].connected() as (thread, client):
        renewer = threading.Thread(target=renew, name="raftq-lease", daemon=True)
        renewer.start()
        try:
            yield
        finally:
            ended.set()
            renewer.join()


async def _set_log_lease(client: PartitionClient, address: Address, lease: int, holder: str, seconds: int) -> bool:
    request = ops.LOG_LEASE(lease=lease, holder=holder, ttl_us=seconds * SECOND)
    try:
        reply = await client.call_node(address, request, min(client.timeout, _PROBE_SECONDS))
    except RaftqError:
        return False
    return reply["refused"] is None


def _address(text: str) -> Address:
    host, _, port = text.rpartition(":")
    return Address(host.strip("[]"), int(port))


async def _probe(client: PartitionClient, address: Address) -> ops.FileNames | str:
    try:
        return await client.call_node(address, ops.LOG_FILES(), min(client.timeout, _PROBE_SECONDS))
    except AccessDenied, AuthenticationFailed, ClusterMismatch:
        raise
    except RaftqError as error:
        return str(error)


def open_nodes(
    place: Connection | Iterable[str | Path], log_leases: ExitStack | None = None, *, keep_empty: bool = False
) -> list[NodeFiles]:
    """The nodes of a cluster, or those in some directories. `keep_empty` is that of `data_directories`.

    A cluster keeps the files until `log_leases` closes, or else until nobody has read them for a while.

    Raises: InvalidArgument, OSError, and what a client raises.
    """
    if not isinstance(place, Connection):
        return local_nodes(data_directories(place, keep_empty=keep_empty))
    nodes = remote_nodes(place)
    if log_leases is not None:
        log_leases.enter_context(renewing_log_leases(nodes))
    return nodes


@dataclass
class NodeSource:
    """The scanned replicas of the groups that hold some queues."""

    catalog: Catalog
    queues: frozenset[int] | None
    planned: Sequence[read_plan.PlannedReplica]
    once: bool = True
    """Whether `portions` has each entry from one replica only."""
    unselected: Sequence[read_plan.PlannedReplica] = ()
    """Further replicas of these groups. They are not read, but help to tell what is committed."""

    @cached_property
    def groups(self) -> dict[int, list[read_plan.PlannedReplica]]:
        return read_plan.by_group(self.planned)

    @cached_property
    def copies(self) -> BatchCopies:
        found = find_copies(self.planned, self.catalog)
        choice = choose(found)
        return BatchCopies(found, choice, absent=find_skipped(self.planned, choice))

    def names(self) -> Mapping[int, str]:
        return self.catalog.names

    def intervals(self) -> dict[int, list[ReplaySpan]]:
        """One for each group, so that the replay knows when each of its messages was published."""
        return {group: spans_of(members) for group, members in self.groups.items() if group != METADATA_GROUP}

    def event_tasks(self, scan: EventScan) -> list[TableTask]:
        return [partial(_read_events, scan, span) for [span] in self.intervals().values()]

    def chunks(self, group: int) -> list[read_plan.SegmentChunk]:
        return list(read_plan.distinct_chunks(self.groups[group]))

    def portions(self) -> list[BatchPortion]:
        _, choice, absent = self.copies
        packed = read_plan.portions(self.planned, once=self.once)
        return [BatchPortion(chunks, choice, absent) for chunks in packed]


def _read_events(scan: EventScan, span: ReplaySpan) -> Iterator[pa.RecordBatch]:
    def events() -> Iterator[LogEvent]:
        # This is lazy, so that `convert` also gets the error of a damaged snapshot.
        yield from scan.events_of(*span.replay())

    return scan.convert(events(), group=span.group, mark=span.mark)
