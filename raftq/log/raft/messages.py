"""The messages between the replicas of a group. `raftq.base.wire` encodes them.

Every message carries `sender`, `to` (replica ids, never reused) and `term`. The link checks the sender's
cluster and data directory, and the host its replica, so a stranger's message never reaches the core.

`wall` is the sender's wall clock in microseconds, from which the leader derives the timestamps of entries
(`clock.py`). A `chain` is the log's hash chain at an index: equal hashes mean equal logs up to there.
"""

from typing import Final, NamedTuple

from raftq.base.ids import Index, Micros, ReplicaId, Term
from raftq.log.raft.entry import Entry

NO_ROUND: Final = 0
"""The round of a `HeartbeatReply` that no heartbeat caused. It only shows that the sender is alive."""


class VoteRequest(NamedTuple):
    """RequestVote for `term`. With `pre` it is a pre-vote, and `term` is the proposed term.

    `link_lost`: the sender campaigns because its link to the leader broke.
    """

    sender: ReplicaId
    to: ReplicaId
    term: Term
    last_index: Index
    last_term: Term
    pre: bool
    link_lost: bool = False


class VoteReply(NamedTuple):
    """The response to a `VoteRequest`. `term` is the proposed term for a granted pre-vote, else the sender's."""

    sender: ReplicaId
    to: ReplicaId
    term: Term
    granted: bool
    pre: bool
    wall: Micros


class Append(NamedTuple):
    """AppendEntries after (prev_index, prev_term, prev_chain). Without entries it is a probe."""

    sender: ReplicaId
    to: ReplicaId
    term: Term
    prev_index: Index
    prev_term: Term
    prev_chain: bytes
    commit_index: Index
    entries: tuple[Entry, ...]


class AppendReply(NamedTuple):
    """The response to an `Append`.

    With `success`, the log up to `match_index` is synced and equal to the leader's.
    Otherwise the log lacks (prev_index, prev_chain). `hint_index` is the highest index at or below
    prev_index that may match, and `hint_term` its term. `refused_index` repeats prev_index, so that
    the leader can recognize a stale rejection. `last_index` is the end of the sender's log. `whole`
    means that neither its log nor its state machine is damaged.
    """

    sender: ReplicaId
    to: ReplicaId
    term: Term
    success: bool
    match_index: Index
    refused_index: Index
    hint_index: Index
    hint_term: Term
    last_index: Index
    wall: Micros
    whole: bool


class Heartbeat(NamedTuple):
    """The leader's heartbeat. Neither it nor its response waits for the disk.

    A follower moves its commit to `commit_index` only where its own chain equals `commit_chain`.
    `round` numbers the leader's heartbeats: a read waits for replies to a later round.
    `checkpoint_index`, `checkpoint_digest`: the newest state machine digest, to detect divergence.
    """

    sender: ReplicaId
    to: ReplicaId
    term: Term
    round: int
    commit_index: Index
    commit_chain: bytes
    checkpoint_index: Index
    checkpoint_digest: bytes


class HeartbeatReply(NamedTuple):
    """The response to a `Heartbeat`.

    `last_index` is the end of the sender's log, synced or not. `whole` is as in `AppendReply`.
    """

    sender: ReplicaId
    to: ReplicaId
    term: Term
    round: int
    last_index: Index
    wall: Micros
    whole: bool


class SnapshotChunk(NamedTuple):
    """A chunk of the state machine snapshot at (index, snapshot_term, chain).

    `position` is the chunk's byte offset, `done` marks the last chunk, and `membership` is the
    configuration at `index`. `restart`, at position 0, tells the follower to discard any other partial
    snapshot, because the leader cannot supply the rest of it.
    """

    sender: ReplicaId
    to: ReplicaId
    term: Term
    index: Index  # type: ignore[assignment] # Hides the unused tuple.index.
    snapshot_term: Term
    chain: bytes
    log_time: Micros
    membership: bytes
    position: int
    data: bytes
    done: bool
    restart: bool = False


class SnapshotReply(NamedTuple):
    """The follower has `received` bytes of snapshot (index, chain), or has `installed` it durably.

    If it names another snapshot than the chunk did, the follower holds part of that one and asks
    for the rest.
    """

    sender: ReplicaId
    to: ReplicaId
    term: Term
    index: Index  # type: ignore[assignment] # Hides the unused tuple.index.
    chain: bytes
    received: int
    installed: bool


class TimeoutNow(NamedTuple):
    """Tells the transferee to campaign at once, without a pre-vote."""

    sender: ReplicaId
    to: ReplicaId
    term: Term


class Amnesiac(NamedTuple):
    """A follower has lost durable state.

    From the leader: the follower reported a shorter log than it had acknowledged, and must stop voting.
    To the leader: the sender must not be counted.
    """

    sender: ReplicaId
    to: ReplicaId
    term: Term


Message = (
    VoteRequest
    | VoteReply
    | Append
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | SnapshotChunk
    | SnapshotReply
    | TimeoutNow
    | Amnesiac
)

REPLIES: Final = (AppendReply, HeartbeatReply)
"""The frequent responses. Most of them create no work for the host."""
