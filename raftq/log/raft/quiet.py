"""Quiesces the replicas of idle groups, so that a node with many groups does not send heartbeats for each.

For a *quiet* replica, one shared heartbeat per link between two nodes (a *beat*) replaces the group's own
heartbeats and responses. The host exchanges the beats and decides when a replica is quiet
(`raftq/log/host/quiet.py`). Rules:

1. Only an idle leader and a follower that has a leader can be quiet. Each depends on its `peers`.
2. A quiet leader sends a heartbeat about once a second, for the clocks and digests. A quiet follower
   has no deadline, so the host must call `end` before a silence can reach the election timeout.
3. A beat counts as contact, like a heartbeat or a response at that time. So election timeouts, pre-votes
   and CheckQuorum follow their usual rules. It confirms no read and commits nothing, so safety does not
   depend on it. A read sends its own heartbeat round at once.
4. A change of term, leader or role, an entry, a transfer, a change of a link or a jump of the clock wakes
   the replica without the host's help (`Replica.wake`).
"""

from raftq.base.ids import NOBODY, Micros, ReplicaId
from raftq.log.raft.replica import Replica, Role
from raftq.log.raft.timing import next_heartbeat


def peers(replica: Replica) -> tuple[ReplicaId, ...] | None:
    if replica.role is Role.LEADER:
        return tuple(replica.progress) if replica.is_idle else None
    has_leader = replica.leader != NOBODY and replica.leader_link_active
    return (replica.leader,) if has_leader else None


def begin(replica: Replica) -> None:
    assert peers(replica) is not None
    replica.is_quiet = True
    if replica.role is Role.LEADER:
        replica.heartbeat_at = next_heartbeat(replica.now, replica.timing.quiet_heartbeat)


def end(replica: Replica) -> None:
    if replica.is_quiet and replica.role is Role.LEADER:
        replica.heartbeat_at = replica.now
    replica.is_quiet = False


def heard(replica: Replica, peer: ReplicaId, at: Micros) -> None:
    if replica.role is Role.LEADER:
        progress = replica.progress[peer]
        progress.last_contact = max(progress.last_contact, at)
    elif at > replica.contact:
        replica.contact = at
        replica.election_deadline = Micros(at + replica.election_timeout)
