"""Sends snapshots to followers that need compacted entries. `follower.py` receives them.

One chunk is in flight at a time. The core requests it from its shell (`raftq.log.host`), which may supply it later.

Rules:

1. Each chunk identifies its snapshot, so the receiver never mixes two.
2. A transfer keeps to its snapshot when the leader takes a newer one; otherwise a slow transfer
   would never finish. The shell retains the snapshot meanwhile.
3. If the receiver has part of another snapshot from an earlier leader, and the shell has that one too,
   its transfer resumes. Otherwise the receiver is told to start over with this leader's newest.
"""

from raftq.base.ids import Index, ReplicaId
from raftq.log.raft import membership as memberships
from raftq.log.raft.commit import advance_commit
from raftq.log.raft.messages import SnapshotChunk, SnapshotReply
from raftq.log.raft.progress import FollowerProgress, ReplicationStage
from raftq.log.raft.ready import SnapshotMeta, SnapshotRequest
from raftq.log.raft.replica import Replica, Role


def begin_snapshot(leader: Replica, progress: FollowerProgress) -> None:
    newest = leader.log.snapshot
    progress.begin_snapshot(newest.index, newest.chain)
    request_chunk(leader, progress)


def request_chunk(leader: Replica, progress: FollowerProgress) -> None:
    assert progress.stage is ReplicationStage.SNAPSHOT
    progress.chunk_requested = True
    leader.snapshot_requests.append(
        SnapshotRequest(progress.replica, progress.snapshot_index, progress.snapshot_position)
    )


def send_chunk(leader: Replica, *, to: ReplicaId, meta: SnapshotMeta, position: int, data: bytes, done: bool) -> None:
    """Send the chunk that the shell supplied, unless the request is stale."""
    progress = _receiver(leader, to, meta.index)
    if progress is None or progress.snapshot_position != position:
        return
    if progress.snapshot_chain != meta.chain:
        snapshot_gone(leader, to=to, index=meta.index)
        return
    progress.chunk_requested, progress.chunk_round = False, leader.round
    leader.send_now.append(
        SnapshotChunk(
            leader.replica,
            to,
            leader.term,
            meta.index,
            meta.term,
            meta.chain,
            meta.log_time,
            memberships.encode(meta.membership),
            position,
            data,
            done,
            progress.snapshot_restart and not position,
        )
    )


def _receiver(leader: Replica, to: ReplicaId, index: Index) -> FollowerProgress | None:
    """The progress of `to`, if it is being sent the snapshot at `index`."""
    progress = leader.progress.get(to)
    if progress is None or progress.stage is not ReplicationStage.SNAPSHOT:
        return None
    return progress if progress.snapshot_index == index else None


def snapshot_gone(leader: Replica, *, to: ReplicaId, index: Index) -> None:
    """Start over with the newest snapshot, because the shell does not have the one at `index`."""
    progress = _receiver(leader, to, index)
    if progress is None:
        return
    newest = leader.log.snapshot
    if (index, progress.snapshot_chain) == (newest.index, newest.chain):
        # The newest is unreadable. It is requested again later, or replaced by a new one.
        return
    progress.begin_snapshot(newest.index, newest.chain, restart=True)
    request_chunk(leader, progress)


def on_snapshot_reply(leader: Replica, message: SnapshotReply) -> None:
    if leader.role is not Role.LEADER or message.term != leader.term:
        return
    progress = leader.progress.get(message.sender)
    if progress is None:
        return
    progress.last_contact = leader.now
    if progress.stage is not ReplicationStage.SNAPSHOT:
        return
    snapshot = (message.index, message.chain)
    if snapshot != (progress.snapshot_index, progress.snapshot_chain):
        if message.received and not progress.snapshot_position and not progress.snapshot_restart:
            progress.begin_snapshot(*snapshot, position=message.received)
            request_chunk(leader, progress)
        return
    if message.installed:
        progress.acknowledged(message.index)
        if not progress.amnesiac:
            leader.matches[message.sender] = progress.match
            advance_commit(leader)
        progress.installed(leader.round)
        progress.begin_probe(Index(progress.match + 1))
    elif message.received != progress.snapshot_position:
        progress.snapshot_position = message.received
        request_chunk(leader, progress)
