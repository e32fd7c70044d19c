"""The Raft consensus core: messages and time in, `Ready` out. It does no I/O.

A `Raft` is one replica of one group. It owns the role, term, vote, follower progress and the recent
part of the log. As in etcd, a *shell* (`raftq.log.host`) owns sockets, files, clocks and randomness. The
shell calls `tick` before it passes on messages, because they are processed at the time of the last
tick. After any call it takes `ready()` until no work is left.

Layout
------
Imports go downwards only.

    core                   `Raft`: the public methods, message dispatch, `Ready`
    election, follower     campaigns and votes; appends, heartbeats and snapshots from a leader
    status, changes        a replica's status; validation of membership changes
    replication            the leader's appends and heartbeats, and their responses
    snapshots, deferred    sending snapshots; followers that get entries later, in bulk
    commit, reads          the leader's own log and commit index; linearizable reads
    transfer, quiet        leadership transfer; quiescing idle groups
    replica                the state that the modules above work on
    log, persistence       the log in memory; which part of it is durable
    progress, clock        the leader's record of a follower; the timestamps of entries
    ready                  the contract with the shell
    messages, entry, membership, timing   plain values

Rules
-----
1.  A message that promises durable state is sent only after that state is synced: append responses,
    vote requests and vote responses. The same holds for a replica's vote for itself. A leader sends
    appends at once, and counts itself only after its own sync.
2.  Sync completions are matched by write sequence number, never by index.
3.  A follower discards its tail only on conflict, and never at or below the commit index. A conflict
    there is a safety violation: the core stops and reports divergence.
4.  A leader commits by counting replicas only in its own term. A new leader appends a no-op.
5.  A heartbeat advances a follower's commit index only if both logs' running hashes are equal there.
    A mismatch above the follower's commit index is a conflict; at or below it, divergence.
6.  Append responses count only for their term and sender, and the match index never falls within a
    term. The exception is a follower that reports a shorter log than it acknowledged in that term.
    It has lost durable state (it is *amnesiac*): the leader stops counting it and notifies it.
7.  PreVote and CheckQuorum are always on. A voter grants a pre-vote only after the minimum election
    timeout without contact with a leader (counted from its start after a restart), or after losing
    the leader's link. A real vote depends only on term, vote and log. A leader steps down after an
    election timeout without contact with a quorum.
8.  Each voter's vote counts once. A replica neither campaigns nor grants a pre-vote while its term
    and vote are not durable, so a stalled disk costs one term instead of one per timeout.
9.  Fast failover: a follower that loses the leader's link campaigns within tens of milliseconds,
    with a pre-vote. Any message from the current leader cancels that. See `election.py`.
10. A read gets the commit index of a leader that has committed in its term, once a quorum has
    responded to a heartbeat round that began after the request. There are no leader leases.
11. A follower that needs entries which the leader no longer has in full gets a snapshot, in chunks.
    Only chunks of the same snapshot are joined, even from different leaders. A snapshot at or below
    the receiver's commit index is acknowledged, not installed. Catch-up of a follower that the
    quorum does not need is throttled (`ready.CatchUpAllowance`).
12. A leader accepts no proposal before its no-op is applied. It accepts no membership change before
    the no-op and the previous change are committed, or during a leadership transfer.
13. An amnesiac replica never campaigns or votes; it responds to appends but is not counted. A
    non-voter does not campaign, unless its removal is still uncommitted. It does vote, because an
    entry that it lacks may have made it a voter.
14. A configuration takes effect when its entry is appended, and is undone if that is discarded. A
    snapshot carries the configuration at its index. All quorums (votes, commits, reads, clocks,
    CheckQuorum) use `Replica.electorate`, and need both majorities during a joint change.
15. Learners get all entries and count in no quorum. A learner is promoted only when it has what the
    log held an election timeout ago, or lags steadily by a few seconds at most, and reports no
    damage. A transferee must report no damage too.
    A change is refused unless a quorum of the new voters is active.
16. A change of one voter takes one entry. Larger ones go through a joint configuration, which the
    current leader leaves once it is committed. Replica ids ascend and are never reused: the
    configuration records the highest removed id.
17. A leader that removes itself keeps leading, without counting itself, until that is committed. It
    then transfers leadership to the most up-to-date voter, and steps down after an election timeout
    at the latest. A removed member is still replicated to for a few seconds, so that it stops
    campaigning. If it never learns of its removal, PreVote and its shorter log keep it harmless.
18. New entries go at once to as many followers as a quorum needs, and to the others slightly later
    (`deferred.py`).
19. The configured timeouts are minimums. They grow with the delays that the shell measures
    (`timing.MeasuredDelays`), and time in which a peer's data is still arriving is no silence. Neither
    affects safety: only responses commit entries and confirm reads.
20. An idle group can go *quiet*: one shared heartbeat per link (a *beat*) then replaces the group's own.
    A beat counts as contact with the peer, and as nothing else (`quiet.py`).

`docs/decisions/raft-divergence.md` explains where and why this departs from the paper.
"""

from raftq.log.raft.changes import ChangeRefused, RefusalReason
from raftq.log.raft.core import NotLeader, Raft, RaftStatus, Role
from raftq.log.raft.entry import Command, Entry
from raftq.log.raft.membership import Membership
from raftq.log.raft.messages import Message
from raftq.log.raft.ready import HardState, LogReader, Ready, SnapshotMeta, Write

__all__ = [
    "ChangeRefused",
    "Command",
    "Entry",
    "HardState",
    "LogReader",
    "Membership",
    "Message",
    "NotLeader",
    "Raft",
    "RaftStatus",
    "Ready",
    "RefusalReason",
    "Role",
    "SnapshotMeta",
    "Write",
]
