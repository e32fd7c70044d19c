"""Applies the metadata commands that change the shard map of a federation registry.

The registry can be spread over several member clusters, its shards, by a hash ring of queue names. Only the
home cluster, which first had the whole registry, changes the map; the shards install copies.

The home cluster gives each change an epoch, and lists the clusters that have yet to confirm it. A change of
the ring or a cluster's removal ends with the last confirmation, and no other can begin before that.
"""

from msgspec.structs import replace

from raftq.base.placement.federation import ClusterRecord, unknown_cluster
from raftq.base.placement.shards import MAX_SHARDS, ShardMap
from raftq.broker.metadata import commands
from raftq.broker.metadata.records import Handover, ShardRole
from raftq.broker.metadata.registry_index import RegistryChange
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy, ClusterMismatch, InvalidArgument, QueueNotEmpty

# --- At the home cluster --------------------------------------------------------------------------


def create(tables: Tables, command: commands.CreateShardMap) -> None:
    check_home(tables)
    if (role := tables.shard_role) is None:
        first = ShardMap(command.home, command.home_url, token=command.token, verifier=command.verifier)
        publish(tables, ShardRole(command.home, first), first)
    elif role.map.home_url != command.home_url:
        publish(tables, role, replace(role.map, home_url=command.home_url))


def add_shard(tables: Tables, command: commands.AddShard) -> None:
    """Put a member on the ring.

    It must have accepted an `InstallShardMap`, which shows that it can be a shard.
    """
    role, cluster = _home_role(tables), _registered(tables, command.name)
    if cluster.id in role.map.lost:
        raise InvalidArgument(
            f"cluster {cluster.name!r} was given up as lost; remove it from the federation, and add it again"
        )
    if cluster.id in role.map.shards:
        return
    if len(role.map.shards) >= MAX_SHARDS:
        raise InvalidArgument(f"a registry has at most {MAX_SHARDS} shards")
    _check_rebuilt(role.map)
    _change_ring(tables, role, [*role.map.shards, cluster.id])


def remove_shard(tables: Tables, command: commands.RemoveShard) -> None:
    role, cluster = _home_role(tables), _registered(tables, command.name)
    if cluster.id in role.map.shards:
        if cluster.id not in role.map.lost:
            _check_rebuilt(role.map)
        _change_ring(tables, role, [each for each in role.map.shards if each != cluster.id])


def mark_lost(tables: Tables, command: commands.MarkClusterLost) -> None:
    """Mark a member as gone for good.

    This cancels a removal in progress, because the lost records may involve the cluster being removed.
    """
    role, cluster = _home_role(tables), _registered(tables, command.name)
    if cluster.id == role.own:
        raise InvalidArgument(f"cluster {cluster.name!r} is the home cluster, and is not lost")
    if cluster.id not in role.map.lost:
        publish(tables, role, replace(role.map, lost=(*role.map.lost, cluster.id), leaving=""))


def _change_ring(tables: Tables, role: ShardRole, shards: list[str]) -> None:
    old = role.map
    _check_idle(old)
    new = replace(old, shards=tuple(sorted(shards)), previous=old.holders)
    publish(tables, role, replace(new, ring_epoch=old.ring_epoch + 1))


def begin_removal(tables: Tables, role: ShardRole, cluster: ClusterRecord) -> None:
    role.map.check_no_shard(cluster)
    if role.map.leaving != cluster.name:
        _check_rebuilt(role.map)
        _check_idle(role.map)
        publish(tables, role, replace(role.map, leaving=cluster.name))


def cancel_removal(tables: Tables, command: commands.CancelClusterRemoval) -> None:
    check_home(tables)
    role = tables.shard_role
    if role and role.map.epoch == command.epoch and role.map.leaving:
        publish(tables, role, replace(role.map, leaving=""))


def confirm(tables: Tables, command: commands.ConfirmShardMap) -> None:
    """Record that a cluster has the current map. The last confirmation ends a ring change or a removal."""
    role = tables.shard_role
    if not role or role.map.epoch != command.epoch or command.cluster not in role.unconfirmed:
        return
    if others := tuple(each for each in role.unconfirmed if each != command.cluster):
        tables.put_shard_role(replace(role, unconfirmed=others))
    elif role.map.leaving:
        removed = tables.federation_clusters[role.map.leaving].id
        put_cluster_row(tables, role.map.leaving, None)
        lost = tuple(each for each in role.map.lost if each != removed)
        publish(tables, role, replace(role.map, leaving="", lost=lost))
    elif role.map.previous:
        publish(tables, role, replace(role.map, previous=()))
    else:
        tables.put_shard_role(replace(role, unconfirmed=()))


def publish(tables: Tables, role: ShardRole, new: ShardMap) -> None:
    """Store `new` as the map of the next epoch, which all participants must then confirm."""
    new = replace(new, epoch=role.map.epoch + 1)
    _adopt(tables, role, ShardRole(role.own, new, _must_confirm(role, new)))


def _must_confirm(role: ShardRole, new: ShardMap) -> tuple[str, ...]:
    return tuple(sorted({*new.participants, role.own}))  # Never empty, even if all are lost.


def _check_idle(current: ShardMap) -> None:
    if current.previous or current.leaving:
        what = "a change of the shards" if current.previous else f"removing {current.leaving!r}"
        raise Busy(f"{what} has not ended; see `raftq federation status`, then retry")


def _check_rebuilt(current: ShardMap) -> None:
    if current.unrebuilt:
        raise InvalidArgument("a lost shard is not rebuilt yet; repeat `raftq federation shard remove NAME --force`")


def _home_role(tables: Tables) -> ShardRole:
    check_home(tables)
    if tables.shard_role is None:
        raise no_shards_error()
    return tables.shard_role


def no_shards_error() -> InvalidArgument:
    return InvalidArgument("the registry has no shards; see `raftq federation shard add --help`")


def _registered(tables: Tables, name: str) -> ClusterRecord:
    if name not in tables.federation_clusters:
        raise unknown_cluster(name, tables.federation_clusters)
    return tables.federation_clusters[name]


def check_home(tables: Tables) -> None:
    """Raise InvalidArgument if this cluster is a shard of another home cluster."""
    if (role := tables.shard_role) and not role.is_home:
        raise InvalidArgument(f"only the home cluster at {role.map.home_url:.400} changes the clusters and the shards")


# --- In every cluster that has the map ------------------------------------------------------------


def install(tables: Tables, command: commands.InstallShardMap) -> None:
    """Store a newer copy of the home cluster's map and list of clusters, and start any transfer of records.

    Raises: ClusterMismatch; QueueNotEmpty if a record here involves the leaving cluster.
    """
    known, new = tables.shard_role, command.map
    if known and _is_free(tables, known, command):
        known = None
    elif known is None and (tables.federation_clusters or command.to == new.home):
        raise ClusterMismatch("this cluster is the home cluster of a federation; choose another")
    if known and (known.own, known.map.home) != (command.to, new.home):
        raise ClusterMismatch("this cluster has the registry of another federation; choose another")
    if known and known.map.epoch >= new.epoch:
        return
    role = known or ShardRole(command.to, ShardMap(new.home, new.home_url))
    missed = new.ring_epoch - role.map.ring_epoch
    if is_off_the_ring(role, new):
        _drop_records(tables)
    elif missed > bool(new.previous) or (missed and tables.handovers):
        raise ClusterMismatch("this shard has missed a change of the ring, so it lacks records")
    check_unused(tables, new.leaving)
    tables.shard_roles.clear()
    clusters = {each.name: each for each in command.clusters}
    for name in sorted({*clusters, *tables.federation_clusters}):
        put_cluster_row(tables, name, clusters.get(name))
    # The home cluster gets a newer map only after it was restored, and then finishes its last change.
    unconfirmed = _must_confirm(role, new) if role.is_home else ()
    _adopt(tables, role, ShardRole(role.own, new, unconfirmed))


def _is_free(tables: Tables, known: ShardRole, command: commands.InstallShardMap) -> bool:
    """Whether the cluster may forget its map: it is a shard's relocated copy, or has left another registry."""
    if known.is_home:
        return False
    is_copy = known.own != command.to == tables.relocation
    has_left = known.own == command.to and known.own not in known.map.holders and not tables.handovers
    return is_copy or (has_left and known.map.home != command.map.home)


def is_off_the_ring(role: ShardRole, new: ShardMap) -> bool:
    """Whether a newer map shows that no record in this cluster is valid.

    A shard that was removed normally has no records left by then. A shard that was marked as lost may have
    missed any number of maps, and may even be joining again.
    """
    is_joining = new.ring_epoch > role.map.ring_epoch and new.previous
    return role.own not in new.participants or bool(is_joining and role.own not in new.previous)


def _drop_records(tables: Tables) -> None:
    tables.handovers.clear()
    for name in list(tables.federation_queues):
        tables.remove_federated_queue(name)


def relocate(tables: Tables) -> None:
    """Drop the map of a relocated home cluster that has the whole registry, as if it had never had shards."""
    role = tables.shard_role
    if role and role.is_home and not (role.map.shards or role.map.previous):
        tables.shard_roles.clear()


def check_settled(tables: Tables, command: commands.CheckShardSettled) -> None:
    """Raise Busy unless this cluster has the map of that epoch and has finished transferring records."""
    role = tables.shard_role
    if role is None or role.map.epoch < command.epoch or tables.handovers:
        raise Busy("this shard is still handing records over; retry")


def _adopt(tables: Tables, old: ShardRole, new: ShardRole) -> None:
    """Store the new map.

    If the ring has changed, start a handover with each shard that records move to or from.
    """
    tables.put_shard_role(new)
    if new.map.ring_epoch != old.map.ring_epoch and new.own not in new.map.lost:
        for sender, receiver in new.map.handovers():
            if sender == new.own:
                tables.put_handover(Handover(receiver, "serving"))
            elif receiver == new.own:
                tables.put_handover(Handover(sender, "receiving"))


def check_unused(tables: Tables, cluster: str) -> None:
    """Raise QueueNotEmpty if a registry record in this cluster involves the member named `cluster`."""
    if held := tables.federated_on.get(cluster):
        raise QueueNotEmpty(f"cluster {cluster!r} holds {held} of the federation's queues; drain it first")


def put_cluster_row(tables: Tables, name: str, record: ClusterRecord | None) -> bool:
    """Store or remove a member's record, and return whether it changed. The caller raises the version."""
    if record == tables.federation_clusters.get(name):
        return False
    if record is None:
        del tables.federation_clusters[name]
    else:
        tables.federation_clusters[name] = record
    tables.registry_changes.append(RegistryChange(name, is_cluster=True))
    return True
