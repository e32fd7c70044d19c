"""Reads the true state of a simulated cluster's machines and links, whatever its nodes believe.

`checks/majority.py` decides from it whether a call has to succeed in time.
"""

import itertools
from typing import Final

from raftq.log.host.copies.guard import STRAGGLER_SECONDS
from raftq.sim.checks.majority import ClusterSituation, Hosts
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.environment.clock import RATE_ONE
from raftq.sim.environment.hardware import RATE_ERROR_MAX
from raftq.sim.environment.loop import MICROS

MEMORY_SECONDS: Final = 30
"""A node counts as slow for this long after its disk or the network was. A freeze does not count."""
HOLD_SECONDS: Final = 0.1
"""A backup or mirror defers a group's acks while it captures all partitions at one instant. If that takes
longer than this, it has met a fault, and acks wait whatever majority exists.
"""


class HealthSampler:
    """Samples the cluster's state. Call it often, because it sees only the faults that are present."""

    def __init__(self, cluster: SimCluster, client: str) -> None:
        self._cluster = cluster
        self._client = client
        self._slow_until: dict[str, float] = {}
        self._stalled: dict[str, int] = {}
        self._starts: dict[str, int] = {}
        self._undeferred_at = 0.0

    def sample(self) -> ClusterSituation:
        cluster, client = self._cluster, self._client
        nodes = [node for node in cluster.nodes if node not in cluster.removed]
        pairs = itertools.combinations((*nodes, client), 2)
        faults = {Hosts(pair) for pair in pairs if not cluster.fabric.is_intact(*pair)}
        faults |= {Hosts([node]) for node in nodes if not self._is_healthy(node)}
        if self._are_acks_deferred() or not self._runs(client):
            faults.add(Hosts([client]))
        return ClusterSituation(Hosts(nodes), client, self._voters(), frozenset(faults))

    def _are_acks_deferred(self) -> bool:
        cluster, now = self._cluster, self._cluster.loop.time()
        nodes = cluster.serving() if cluster.is_copied else ()
        replicas = (each for node in nodes for each in cluster.servers[node].host.groups.values())
        if not any(each.leading and each.proposals.deferred.owners for each in replicas):
            self._undeferred_at = now
        return now - self._undeferred_at > HOLD_SECONDS

    def _voters(self) -> frozenset[Hosts]:
        """Return each group's voters, by its most advanced replica. One whose data is lost has no node's name."""
        found = set()
        for group in self._cluster.monitor.highest_term:
            replicas = self._cluster.replicas(group)
            if not replicas:
                return frozenset([Hosts()])
            names = {each.replica: node for node, each in replicas.items()}
            members = max(replicas.values(), key=lambda each: each.applied_index).raft.membership
            for voters in (members.voters, members.outgoing or members.voters):
                found.add(Hosts(names.get(each, str(each)) for each in voters))
        return frozenset(found)

    def _runs(self, host: str) -> bool:
        process = self._cluster.machine(host).process
        return process is not None and not process.is_paused

    def _is_healthy(self, node: str) -> bool:
        cluster, now = self._cluster, self._cluster.loop.time()
        machine, server = cluster.machine(node), cluster.servers.get(node)
        stall = machine.disk.stalled_us - self._stalled.get(node, 0)
        self._stalled[node] = machine.disk.stalled_us
        if stall or cluster.fabric.is_slow:
            self._slow_until[node] = now + stall / MICROS + MEMORY_SECONDS
        if self._starts.get(node, machine.starts) != machine.starts:
            # It waits for absent members, which might know that its directory is an old copy.
            self._slow_until[node] = max(self._slow_until.get(node, 0), now + STRAGGLER_SECONDS)
        self._starts[node] = machine.starts
        return (
            self._runs(node)
            and server is not None
            and server.host.identity.state == "active"
            and now >= self._slow_until.get(node, 0)
            and abs(machine.clock.rate - RATE_ONE) <= RATE_ERROR_MAX
            and not cluster.has_failing_syncs(node)
            and not cluster.has_failing_reads(node)
            and not cluster.has_full_disk(node)
            and all(each.raft.may_vote and not each.maintenance.repair.health for each in server.host.groups.values())
        )
