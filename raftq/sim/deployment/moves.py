"""Tells whether a simulated cluster is still moving partitions between Raft groups, by what its nodes know.

The final checks wait until it is not.
"""

from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.transit import GONE
from raftq.sim.deployment.cluster import SimCluster


def have_moves_ended(cluster: SimCluster) -> bool:
    """Whether no node knows of an unfinished move, and no replica has a partition that is leaving or arriving."""
    for server in cluster.servers.values():
        metadata = server.metadata.machine
        if metadata and not all(row.is_finished for row in metadata.partition_moves()):
            return False
        for replica in server.host.groups.values():
            transits = replica.machine.transits if isinstance(replica.machine, QueueMachine) else {}
            if any(each.phase != GONE for each in transits.values()):
                return False
    return True
