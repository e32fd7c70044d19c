"""Applies the commands that change the federation registry in the metadata.

A federation is a set of independent clusters behind one name. Its registry lists the member clusters and, for
each federated queue, its layout: the clusters that have a part of it (an ordinary queue on each).

Invariant: every part of a queue is on a registered cluster. Each command is safe to repeat. If the registry
is sharded over several clusters, each changes only the records that `route` assigns to it.
"""

from typing import NamedTuple

from raftq.base.placement.federation import MAX_CLUSTERS, MAX_QUEUES, ClusterRecord, QueueRecord, unknown_cluster
from raftq.broker.metadata import commands, shard_map, shares
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy, ClusterMismatch, InvalidArgument


class RecordRoute(NamedTuple):
    """Which cluster serves a queue's registry record, as far as this cluster knows."""

    elsewhere: str | None = None
    """The id of the cluster to ask instead of this one."""
    is_frozen: bool = False
    """This cluster serves only reads."""


def route(tables: Tables, name: str) -> RecordRoute:
    """Return who serves the record of the queue `name`, taking a transfer between shards into account."""
    if (role := tables.shard_role) is None:
        return RecordRoute()
    if role.own in role.map.lost:
        return RecordRoute(role.map.home)
    before, after = role.map.previous_owner(name), role.map.owner(name)
    if role.own == after:
        return RecordRoute(before if before in tables.handovers else None)
    handover = tables.handovers.get(after) if role.own == before else None
    if handover is None or handover.phase == "released":
        return RecordRoute(after)
    return RecordRoute(is_frozen=handover.phase == "frozen")


def put_cluster(tables: Tables, command: commands.PutFederationCluster) -> None:
    """Register a member cluster, or change its URL or draining flag."""
    shard_map.check_home(tables)
    clusters, role = tables.federation_clusters, tables.shard_role
    for known in clusters.values():
        if known.name == command.name and known.id != command.id:
            raise ClusterMismatch(
                f"cluster {known.name!r} is registered with id {known.id}, but this URL leads to "
                f"{command.id}; use another name, or remove the registered cluster first"
            )
        if known.name != command.name and known.id == command.id:
            raise InvalidArgument(f"this cluster is already registered as {known.name!r}")
    if command.name not in clusters and len(clusters) >= MAX_CLUSTERS:
        raise InvalidArgument(f"a federation has at most {MAX_CLUSTERS} clusters")
    _check_staying(tables, [command.name])
    record = ClusterRecord(command.name, command.id, command.url, command.draining)
    if shard_map.put_cluster_row(tables, command.name, record) and role:
        shard_map.publish(tables, role, role.map)
    tables.version += 1


def remove_cluster(tables: Tables, command: commands.RemoveFederationCluster) -> None:
    """Unregister a cluster. With a shard map this only begins the removal, which a shard can still cancel."""
    shard_map.check_home(tables)
    shard_map.check_unused(tables, command.name)
    if (cluster := tables.federation_clusters.get(command.name)) is None:
        return
    if role := tables.shard_role:
        shard_map.begin_removal(tables, role, cluster)
    else:
        shard_map.put_cluster_row(tables, command.name, None)
        tables.version += 1


def put_queue(tables: Tables, command: commands.PutFederationQueue) -> int | None:
    """Replace or remove a queue's layout by compare-and-swap. Return the new revision, or None on a conflict."""
    if route(tables, command.name) != RecordRoute():
        raise Busy(f"the record of queue {command.name!r} is in another shard, or moving; retry")
    queues, layout = tables.federation_queues, command.layout
    known = queues.get(command.name)
    revision = known.revision if known else 0
    if layout == (known.layout if known else None):
        return revision
    if command.revision != revision:
        return None
    if layout is None:
        tables.remove_federated_queue(command.name)
        tables.end_policy(command.name)
        return 0
    for name in layout.involved:
        if name not in tables.federation_clusters:
            raise unknown_cluster(name, tables.federation_clusters)
    _check_staying(tables, layout.involved)
    if known is None and len(queues) >= MAX_QUEUES:
        raise InvalidArgument(f"a federation has at most {MAX_QUEUES} queues")
    creator = command.creator if isinstance(command.creator, str) else None
    if known is None and creator is not None:
        shares.check_federated_queue(tables, creator, free=MAX_QUEUES - len(queues))
    tables.put_federated_queue(QueueRecord(command.name, tables.version + 1, layout), creator)
    return tables.version


def _check_staying(tables: Tables, clusters: list[str]) -> None:
    if (role := tables.shard_role) and role.map.leaving in clusters:
        raise Busy(f"cluster {role.map.leaving!r} is being removed; choose another, or retry")
