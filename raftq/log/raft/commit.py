"""The leader's own log: appending entries, their timestamps (`clock.py`), and the commit index.

Rules:

1. Only entries of the leader's term are committed by counting (`index >= term_start`). The no-op
   ensures that there is one.
2. The leader counts only as far as its own disk has synced.
3. The current leader leaves a joint configuration as soon as it is committed. A leader that is not
   a voter of the committed configuration transfers leadership.
4. The leader keeps replicating to a removed member for a few seconds, so that it learns of its
   removal and stops campaigning. That member counts in no quorum.
"""

from collections.abc import Sequence
from typing import Final

from raftq.base.ids import Index, Micros
from raftq.base.limits import ELECTION_US_MAX
from raftq.log.raft import deferred, transfer
from raftq.log.raft import membership as memberships
from raftq.log.raft.entry import MEMBERSHIP, Command, build
from raftq.log.raft.membership import Membership
from raftq.log.raft.progress import FollowerProgress
from raftq.log.raft.replica import RemovedMember, Replica

DEPARTURE_US_MAX: Final = 10 * ELECTION_US_MAX
"""How long a leader keeps replicating to a removed member, which may be down."""


def log_time(leader: Replica) -> Micros:
    passed = leader.clocks.passed(leader.electorate, leader.now)
    return leader.log_clock.read(leader.now, quorum_time=passed, last=leader.log.last_log_time)


def append(leader: Replica, kind: int, commands: Sequence[Command], stamp: Micros) -> Index:
    log = leader.log
    assert stamp >= log.last_log_time
    if leader.commit_index == log.last_index:
        leader.uncommitted_since = leader.now
    leader.appended_at = leader.now
    if leader.is_idle:
        leader.wake()
    index = Index(log.last_index + 1)
    log.append(
        build(
            previous_chain=log.last_chain, index=index, term=leader.term, kind=kind, log_time=stamp, commands=commands
        )
    )
    return index


def append_membership(leader: Replica, membership: Membership, stamp: Micros) -> Index:
    """Append a configuration. It takes effect here at once, and on each follower on arrival."""
    command = Command(memberships.encode(membership))
    index = append(leader, MEMBERSHIP, (command,), stamp)
    update_progress(leader, index)
    return index


def update_progress(leader: Replica, following: Index) -> None:
    """Track new members, starting at index `following`, and mark removed ones as departing."""
    others = leader.membership_others
    until = Micros(leader.now + leader.timing.scaled(DEPARTURE_US_MAX))
    for former in leader.progress:
        if former not in others and former not in leader.departing:
            leader.departing[former] = RemovedMember(following, until)
    for member in others:
        if member not in leader.progress:
            leader.progress[member] = FollowerProgress(member, following, leader.now)


def advance_commit(leader: Replica) -> None:
    index = leader.electorate.committed(leader.matches)
    if index <= leader.commit_index or index < leader.term_start:
        return
    link = leader.log.chain(Index(index))
    assert link is not None, "the unapplied entries of a leader's term are in memory"
    leader.commit_to(Index(index), link)
    if index == leader.log.last_index:
        deferred.all_committed(leader)
    membership = leader.log.membership
    if index < leader.log.membership_index:
        return
    if membership.outgoing:
        # The joint configuration is committed: leave it for the new one.
        following = memberships.after(membership, membership.voters, membership.learners)
        append_membership(leader, following, log_time(leader))
    elif not membership.is_voter(leader.replica):
        transfer.retire(leader)
