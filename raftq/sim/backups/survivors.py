"""Simulates `raftq cluster recover` on a copy of one node's disk, as if all other nodes had just been lost.

The node must have applied all that any replica has committed, and have no entry beyond that. Otherwise the
recovery may commit entries that the original cluster never does, and nothing says what the result must
contain. `raftq.sim.operators.mistakes` recovers from replicas that lag.
"""

from dataclasses import replace

from raftq.base.env import Environment
from raftq.base.limits import FEATURE_LEVEL
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.operators.recovering import offline, recover_groups, report
from raftq.sim.operators.site import CommandLine, SimSite


def survivor_of(cluster: SimCluster) -> str | None:
    """A node whose disk has the whole cluster as it is now, if there is one."""
    found = (node for node in cluster.serving() if _has_everything(cluster, node))
    return next(found, None)


def _has_everything(cluster: SimCluster, node: str) -> bool:
    server, monitor = cluster.servers[node], cluster.monitor
    metadata, replicas = server.metadata.machine, server.host.groups
    is_sound = not (node in monitor.kept.corrupted or cluster.has_failing_syncs(node))
    is_member = server.host.identity.state == "active" and not server.config.is_joining
    if metadata is None or not (is_sound and is_member and cluster.is_upgraded):
        return False
    if any(each.is_changing or each.group not in replicas for each in metadata.groups()):
        return False
    return all(
        each.raft.may_vote
        and not each.maintenance.repair.health
        and each.applied_index == monitor.applied_index.get(group)
        and each.applied_index == each.raft.last_index == each.log.last_index
        and not each.log.pending  # A stalled disk lacks entries that the node has already applied.
        for group, each in replicas.items()
    )


async def recover(cluster: SimCluster, node: str, site: SimSite) -> None:
    """Copy the node's disk at once, run `raftq cluster recover --all` on the copy, and start it."""
    disk = cluster.machine(node).disk
    site.nodes = (node,)
    site.restore(node, {path: disk.contents(path) for path in disk.paths()})
    config = replace(cluster.servers[node].config, hooks=None, max_feature_level=FEATURE_LEVEL)
    site.commands[node] = CommandLine(config)
    await offline(site.machine(node), _recover_all)
    site.start(node)


def _recover_all(environment: Environment) -> None:
    recover_groups(environment, sorted(report(environment).positions), rejoins=False)
