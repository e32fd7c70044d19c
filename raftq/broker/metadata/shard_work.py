"""Derives from the tables what a cluster's metadata leader has to do for a sharded federation registry: send the
shard map to the other shards, and transfer records to their new shard.

The registry lists the queues that span several clusters, and a shard is a cluster that stores some of it.
A job is a series of commands, each for some cluster's metadata group. The leader proposes them in order, and
at the first failure derives its jobs again. Jobs derived from stale tables are harmless.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from raftq.base.placement.federation import ClusterRecord
from raftq.base.placement.shards import pages
from raftq.broker.metadata import commands
from raftq.broker.metadata.records import Handover, ShardRole
from raftq.broker.metadata.tables import Tables


class ShardStep(NamedTuple):
    """One command of a job, for the metadata group of the cluster with the id `cluster`."""

    cluster: str
    command: commands.Command
    if_not_empty: commands.Command | None = None
    """For the leader's own group, if `command` is refused with QueueNotEmpty."""


class ShardJob(NamedTuple):
    """A series of commands. Only one job with the same `is_handover` and `peer` needs to run at a time."""

    is_handover: bool
    peer: str
    steps: Iterator[ShardStep]
    """Derived from the tables as they were at the first step. Each step scans for one page of records only."""


def jobs(tables: Tables) -> list[ShardJob]:
    """Return the pending jobs. They are independent, so an unreachable cluster delays only its own."""
    if (role := tables.shard_role) is None:
        return []
    outgoing = [peer for peer, row in sorted(tables.handovers.items()) if row.phase != "receiving"]
    return [
        *(ShardJob(True, peer, _hand_over(tables, peer)) for peer in outgoing),
        *(ShardJob(False, peer, _spread(tables, peer)) for peer in role.unconfirmed),
    ]


def install_command(role: ShardRole, clusters: Mapping[str, ClusterRecord], to: str) -> commands.InstallShardMap:
    return commands.InstallShardMap(to, role.map, tuple(row for _, row in sorted(clusters.items())))


def _spread(tables: Tables, peer: str) -> Iterator[ShardStep]:
    """Yield the steps that install the current map in `peer` and record its confirmation."""
    role = tables.shard_role
    assert role is not None
    install, epoch = install_command(role, tables.federation_clusters, peer), role.map.epoch
    yield ShardStep(peer, install, commands.CancelClusterRemoval(epoch))
    yield ShardStep(peer, commands.CheckShardSettled(epoch))
    yield ShardStep(role.own, commands.ConfirmShardMap(epoch, peer))


def _hand_over(tables: Tables, peer: str) -> Iterator[ShardStep]:
    """Yield the next steps of the transfer of records to `peer`.

    If `peer` is lost, the records are dropped, and later rebuilt with its others.
    """
    role, handover = tables.shard_role, tables.handovers.get(peer)
    if role is None or handover is None:
        return
    for step in _handover_steps(tables, role, handover):
        if step.cluster not in role.map.lost:
            yield step


def _handover_steps(tables: Tables, role: ShardRole, handover: Handover) -> Iterator[ShardStep]:
    own, peer, ring = role.own, handover.peer, role.map.ring_epoch
    install = ShardStep(peer, install_command(role, tables.federation_clusters, peer))
    if handover.phase == "serving":  # Writes do not pause for a receiver that is down.
        yield install
        yield ShardStep(own, commands.FreezeRecords(ring, peer))
        return
    rows, count = list(tables.federation_queues.values()), 0
    moving = pages(row for row in rows if role.map.owner(row.name) == peer)
    if handover.phase == "frozen":
        creators = dict(tables.federation_creators)
        yield install
        for page in moving:
            users = {row.name: creators[row.name].user for row in page if row.name in creators}
            yield ShardStep(peer, commands.ReceiveRecords(ring, own, page, users))
            count += len(page)
        yield ShardStep(own, commands.ReleaseRecords(ring, peer, count))
    elif handover.phase == "released":
        yield ShardStep(peer, commands.ActivateRecords(ring, own, handover.records, tables.version))
        for page in moving:
            yield ShardStep(own, commands.PruneRecords(ring, peer, tuple(row.name for row in page)))
