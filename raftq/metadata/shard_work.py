"""What a cluster's metadata leader has to do for a sharded registry, derived from its tables alone.

A job is a series of commands, each for some cluster's metadata group. The leader proposes them in order,
and at the first failure derives its jobs again. An old copy of the tables gives harmless jobs.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from raftq.metadata import commands
from raftq.metadata.records import Handover, ShardRole
from raftq.metadata.tables import Tables
from raftq.placement.federation import ClusterRecord
from raftq.placement.shards import pages


class Step(NamedTuple):
    """`command` is for the cluster with the id `cluster`."""

    cluster: str
    command: commands.Command
    if_not_empty: commands.Command | None = None
    """For the leader's own group, if `command` is refused with QueueNotEmpty."""


class Job(NamedTuple):
    """Only one job with the same `is_handover` and `peer` needs to run at a time."""

    is_handover: bool
    peer: str
    steps: Iterator[Step]
    """From the tables as they were when the first step was taken. Each scans for one page only."""


def jobs(tables: Tables) -> list[Job]:
    """They are independent, so an unreachable cluster holds up only its own."""
    if (role := tables.shard_role) is None:
        return []
    outgoing = [peer for peer, row in sorted(tables.handovers.items()) if row.phase != "receiving"]
    return [
        *(Job(True, peer, _hand_over(tables, peer)) for peer in outgoing),
        *(Job(False, peer, _spread(tables, peer)) for peer in role.unconfirmed),
    ]


def install_command(
    role: ShardRole, clusters: Mapping[str, ClusterRecord], to: str
) -> commands.InstallShardMap:
    return commands.InstallShardMap(to, role.map, tuple(row for _, row in sorted(clusters.items())))


def _spread(tables: Tables, peer: str) -> Iterator[Step]:
    role = tables.shard_role
    assert role is not None
    install, epoch = install_command(role, tables.federation_clusters, peer), role.map.epoch
    yield Step(peer, install, commands.CancelClusterRemoval(epoch))
    yield Step(peer, commands.CheckShardSettled(epoch))
    yield Step(role.own, commands.ConfirmShardMap(epoch, peer))


def _hand_over(tables: Tables, peer: str) -> Iterator[Step]:
    """Records for a lost gainer are dropped. They are rebuilt with its others."""
    role, handover = tables.shard_role, tables.handovers.get(peer)
    if role is None or handover is None:
        return
    for step in _handover_steps(tables, role, handover):
        if step.cluster not in role.map.lost:
            yield step


def _handover_steps(tables: Tables, role: ShardRole, handover: Handover) -> Iterator[Step]:
    own, peer, ring = role.own, handover.peer, role.map.ring_epoch
    install = Step(peer, install_command(role, tables.federation_clusters, peer))
    if handover.phase == "serving":  # Writes do not pause for a gainer that is down.
        yield install
        yield Step(own, commands.FreezeRecords(ring, peer))
        return
    rows, count = list(tables.federation_queues.values()), 0
    moving = pages(row for row in rows if role.map.owner(row.name) == peer)
    if handover.phase == "frozen":
        creators = dict(tables.federation_creators)
        yield install
        for page in moving:
            users = {row.name: creators[row.name].user for row in page if row.name in creators}
            yield Step(peer, commands.ReceiveRecords(ring, own, page, users))
            count += len(page)
        yield Step(own, commands.ReleaseRecords(ring, peer, count))
    elif handover.phase == "released":
        yield Step(peer, commands.ActivateRecords(ring, own, handover.records, tables.version))
        for page in moving:
            yield Step(own, commands.PruneRecords(ring, peer, tuple(row.name for row in page)))
