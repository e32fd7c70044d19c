"""Probes the health and utilization of a federation's clusters, and the state of its registry's shards.

The results are what `raftq federation status` shows, and decide which cluster gets a new queue.
"""

import asyncio
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Literal, TypedDict

from raftq.base.placement.federation_layout import RING_SIZE, ShardMap, ring_of
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.client.administration.queue_listings import QueueStats
from raftq.client.internal.control_requests import ControlRequests
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    Busy,
    ClusterMismatch,
    ConnectionFailed,
    InvalidArgument,
    RaftqError,
)
from raftq.federation.clusters.load_estimate import LoadEstimate, traffic_of
from raftq.federation.clusters.registry_cache import Registry

_PROBE_SECONDS: Final = 3.0
State = Literal["healthy", "degraded", "unreachable", "denied", "mismatch"]


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """One cluster as seen from here. Numbers cover the queues that the user may see.

    A degraded cluster has a node down or a partition without a leader. Without a response the
    numbers are None and `error` says why.
    """

    name: str
    id: str
    url: str
    draining: bool
    state: State = "unreachable"
    healthy: bool = False
    error: str | None = None
    nodes: int | None = None
    queues: int | None = None
    messages: int | None = None
    backlog_bytes: int | None = None
    publish_rate: float | None = None
    """Messages per second."""
    utilization: float | None = None
    """A relative score per running node: partitions + MiB of backlog + messages per second / 100."""


class ClusterRow(TypedDict):
    """A `ClusterStatus` as a dict."""

    name: str
    id: str
    url: str
    draining: bool
    state: State
    healthy: bool
    error: str | None
    nodes: int | None
    queues: int | None
    messages: int | None
    backlog_bytes: int | None
    publish_rate: float | None
    utilization: float | None


class QueueRow(TypedDict):
    """Where a federated queue is. `move` has the keys `source`, `target` and `phase`.

    `closed` names those of the `clusters` whose part takes no federated sends.
    """

    name: str
    clusters: list[str]
    closed: list[str]
    prefer: str | None
    move: dict[str, str] | None


class ConflictRow(TypedDict):
    """A name conflict: the federated queue is on `clusters`, and another of that name is on `kept_on`."""

    name: str
    clusters: list[str]
    kept_on: list[str]


class ShardRow(TypedDict):
    """A shard: a cluster that stores a share of the registry.

    `share` is its fraction of the hash ring, from 0 to 1. `lookups` counts those that its metadata leader has
    served since it started, and `handovers` the clusters with which it is exchanging records. Without a
    response those numbers are None. `error` says why, or what is delaying a change.
    """

    name: str
    id: str
    state: Literal["active", "joining", "leaving", "lost", "unreachable", "denied"]
    share: float
    records: int | None
    lookups: int | None
    handovers: int | None
    error: str | None


class FederationStatus(TypedDict):
    """The result of a federated client's `status`.

    `shards` is empty if the home cluster holds the registry. While a shard is unavailable no queue is
    listed, and `error` says why.
    """

    clusters: list[ClusterRow]
    queues: list[QueueRow]
    shards: list[ShardRow]
    conflicts: list[ConflictRow]
    error: str | None


async def probe_shards(registry: Registry) -> list[ShardRow]:
    """Query the state of each shard in the client's cached shard map."""
    if (shards := registry.shards) is None or not (shards.shards or shards.previous):
        return []
    clusters = sorted({*shards.holders, *shards.previous}, key=registry.name_of)
    return await asyncio.gather(*(_shard_row(registry, shards, each) for each in clusters))


async def _shard_row(registry: Registry, shards: ShardMap, cluster: str) -> ShardRow:
    row: ShardRow = {
        "name": registry.name_of(cluster),
        "id": cluster,
        "state": "active",
        "share": round(ring_of(shards.holders).arcs().get(cluster, 0) / RING_SIZE, 4),
        "records": None,
        "lookups": None,
        "handovers": None,
        "error": None,
    }
    if cluster in shards.lost:
        row["state"] = "lost"
        command = raftq_command("federation shard remove", row["name"], options=["--force"])
        row["error"] = f"repeat `{command}`"
        return row
    client = registry.client_of(cluster)
    try:
        seconds = min(client.allow(_PROBE_SECONDS), registry.timeout)
        found = await client.call_within(ops.SHARD_STATE(), seconds)
    except RaftqError as error:
        is_denied = isinstance(error, (AuthenticationFailed, AccessDenied))
        row["state"], row["error"] = "denied" if is_denied else "unreachable", str(error)
        return row
    if cluster not in shards.holders:
        row["state"] = "leaving"
    elif shards.previous and cluster not in shards.previous:
        row["state"] = "joining"
    row["records"], row["lookups"] = found["records"], found["lookups"]
    row["handovers"], row["error"] = len(found["handovers"]), found["problem"]
    return row


async def probe_clusters(registry: Registry, names: Iterable[str]) -> list[ClusterStatus]:
    return await asyncio.gather(*(_status(registry, name) for name in names))


async def _status(registry: Registry, name: str, *, is_brief: bool = False) -> ClusterStatus:
    """Probe one cluster. With `is_brief`, only `error`, `healthy` and an estimated `utilization` are set."""
    record, member = registry.cluster(name), registry.member(name)
    row = ClusterStatus(name, record.id, record.url, record.draining)
    try:
        await member.probe(min(member.allow(_PROBE_SECONDS), registry.timeout))
        member.problem = None
        status = await member.status()
        nodes = status["nodes"]
        running = sum(node["up"] for node in nodes)
        if is_brief:
            send = partial(member.call_within, seconds=registry.timeout, no_retry=(Busy,))
            estimate = registry.estimates.setdefault(record.id, LoadEstimate())
            load = await estimate.load(status, registry.now, send, ControlRequests(member).known_stats)
            healthy = running == len(nodes) and estimate.is_available
            return replace(row, healthy=healthy, utilization=round(load / max(running, 1), 4))
        queues: list[QueueStats] = await ControlRequests(member).known_stats()
    except (AuthenticationFailed, AccessDenied) as error:
        return replace(row, state="denied", error=str(error))
    except ClusterMismatch:
        return replace(row, state="mismatch", error="another cluster responds at this URL")
    except RaftqError as error:
        return replace(row, error=str(error))
    queues = [queue for queue in queues if not queue.name.startswith("__")]
    healthy = running == len(nodes) and not any(each.unavailable_partitions for each in queues)
    backlog, rate = sum(q.backlog_bytes for q in queues), sum(q.publish_rate for q in queues)
    load = sum(queue.partitions for queue in queues) + traffic_of(queues)
    return replace(
        row,
        state="healthy" if healthy else "degraded",
        healthy=healthy,
        nodes=running,
        queues=len(queues),
        messages=sum(
            max((each.depth + each.dead for each in queue.subscriptions.values()), default=0) for queue in queues
        ),
        backlog_bytes=backlog,
        publish_rate=round(rate, 1),
        utilization=round(load / max(running, 1), 4),
    )


async def least_utilized(registry: Registry, avoid: Iterable[str] = (), never: Collection[str] = ()) -> str:
    """Return the best cluster for a new queue. Those in `avoid` are the last resort, and those in `never` none."""
    names = [name for name, each in (await registry.list_clusters()).items() if not each.draining]
    names = [name for name in names if name not in never]
    if not names:
        raise InvalidArgument("no cluster accepts queues; add one with `raftq federation add NAME CLUSTER_URL`")
    rows = await asyncio.gather(*(_status(registry, name, is_brief=True) for name in names))
    avoided = list(avoid)
    working = [row for row in rows if row.error is None]
    if not working:
        raise ConnectionFailed(f"no cluster is available; {rows[0].name!r}: {rows[0].error}")
    return min(working, key=lambda r: (r.name in avoided, not r.healthy, r.utilization)).name
