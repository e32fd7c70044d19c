"""The federation registry: member clusters, and the clusters that hold each federated queue.

Invariant: every part of a queue is on a registered cluster. Each command is safe to repeat.
"""

from raftq.errors import ClusterMismatch, InvalidArgument, QueueNotEmpty
from raftq.metadata import commands, shares
from raftq.metadata.registry_index import RegistryChange
from raftq.metadata.tables import Tables
from raftq.placement.federation import (
    MAX_CLUSTERS,
    MAX_QUEUES,
    ClusterRecord,
    QueueRecord,
    unknown_cluster,
)


def put_cluster(tables: Tables, command: commands.PutFederationCluster) -> None:
    clusters = tables.federation_clusters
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
    record = ClusterRecord(command.name, command.id, command.url, command.draining)
    if record != clusters.get(command.name):
        clusters[command.name] = record
        tables.registry_changes.append(RegistryChange(command.name, is_cluster=True))
    tables.version += 1


def remove_cluster(tables: Tables, command: commands.RemoveFederationCluster) -> None:
    if held := tables.federated_on.get(command.name):
        raise QueueNotEmpty(
            f"cluster {command.name!r} holds {held} of the federation's queues; drain it first"
        )
    if tables.federation_clusters.pop(command.name, None) is not None:
        tables.registry_changes.append(RegistryChange(command.name, is_cluster=True))
        tables.version += 1


def put_queue(tables: Tables, command: commands.PutFederationQueue) -> int | None:
    """Compare and swap. Returns the new revision, or None after a conflict."""
    queues, layout = tables.federation_queues, command.layout
    known = queues.get(command.name)
    revision = known.revision if known else 0
    if layout == (known.layout if known else None):
        return revision
    if command.revision != revision:
        return None
    if layout is None:
        tables.remove_federated_queue(command.name)
        return 0
    for name in layout.involved:
        if name not in tables.federation_clusters:
            raise unknown_cluster(name, tables.federation_clusters)
    if known is None and len(queues) >= MAX_QUEUES:
        raise InvalidArgument(f"a federation has at most {MAX_QUEUES} queues")
    creator = command.creator if isinstance(command.creator, str) else None
    if known is None and creator is not None:
        shares.check_federated_queue(tables, creator, free=MAX_QUEUES - len(queues))
    tables.put_federated_queue(QueueRecord(command.name, tables.version + 1, layout), creator)
    return tables.version
