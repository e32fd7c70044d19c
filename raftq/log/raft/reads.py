"""Linearizable reads with ReadIndex, which needs no clocks.

A read gets the leader's commit index from after the request. It is confirmed once a quorum has
responded to a heartbeat round that began after the request: then no newer leader can have
committed anything before the read began. A new leader may not know the commit index, so its reads
wait until its no-op is committed.
"""

from raftq.log.raft.replica import Replica


def round_begins(leader: Replica) -> None:
    """Assign all reads requested so far to the heartbeat round that is about to be sent."""
    if leader.reads_requested and leader.commit_index >= leader.term_start:
        for context in leader.reads_requested:
            leader.reads_waiting.append((leader.round, leader.commit_index, context))
        leader.reads_requested = []


def confirm(leader: Replica) -> None:
    """Confirm the reads whose round a quorum has responded to."""
    waiting = leader.reads_waiting
    if not waiting:
        return
    acked = {progress.replica: progress.round_acked for progress in leader.progress.values() if not progress.amnesiac}
    acked[leader.replica] = leader.round
    confirmed = leader.electorate.committed(acked)
    while waiting and waiting[0][0] <= confirmed:
        _, index, context = waiting.popleft()
        leader.confirmed_reads.append((context, index))
