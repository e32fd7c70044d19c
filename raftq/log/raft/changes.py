"""Validates and proposes membership changes.

The caller names the target voters and learners, and the core chooses the steps:

    learners and at most one voter differ   one entry: (voters', learners')
    more voters differ                      a joint entry: (voters', learners', outgoing = voters);
                                            once it is committed, the leader appends the target

Rules:

1. One change at a time: the previous change and the leader's no-op must be committed. Before the
   no-op, a change from an earlier term may be pending, and the two could have disjoint majorities.
2. A new voter must be a learner that keeps up: it has synced what the log held an election timeout
   ago, or lags only by what its hardware needs. It must report no damage to its log or state machine.
   A voter with an empty log would delay commits, and one with lost entries could not lead.
3. A quorum of the new voters must be active, or the group would stall at once.
4. Replica ids ascend and are never reused. A replica that came back empty under its old id would be
   believed to hold what it had acknowledged.
"""

from enum import Enum

from raftq.base.ids import NOBODY, Index
from raftq.base.limits import STEADY_LAG_US_MAX
from raftq.log.raft import commit
from raftq.log.raft.membership import Membership, after
from raftq.log.raft.progress import FollowerProgress
from raftq.log.raft.replica import Replica
from raftq.log.raft.replication import has_active_quorum


class RefusalReason(Enum):
    """Why a change is refused."""

    NO_OP_PENDING = "this leader has not committed anything in its term yet"
    IN_PROGRESS = "another membership change is not finished"
    TRANSFERRING = "a leadership transfer is in progress"
    NOT_CAUGHT_UP = "a new voter has not caught up"
    NO_QUORUM = "too few of the new voters are active"
    ID_USED = "replica ids ascend and are never reused"
    NOT_A_LEARNER = "a new voter must be a learner first"
    INVALID = "invalid configuration"


_TEMPORARY = frozenset(
    {
        RefusalReason.NO_OP_PENDING,
        RefusalReason.IN_PROGRESS,
        RefusalReason.TRANSFERRING,
        RefusalReason.NOT_CAUGHT_UP,
        RefusalReason.NO_QUORUM,
    }
)


class ChangeRefused(Exception):
    """The change was refused and had no effect."""

    def __init__(self, reason: RefusalReason, details: str) -> None:
        super().__init__(f"{reason.value}: {details}" if details else reason.value)
        self.reason = reason

    @property
    def may_succeed_later(self) -> bool:
        """Whether the same change may be accepted later."""
        return self.reason in _TEMPORARY


def propose(leader: Replica, wanted: Membership) -> Index:
    """Append the first step towards `wanted`. Raises: ChangeRefused."""
    _check_can_change(leader)
    following = first_step(leader.log.membership, wanted)
    _check_voters(leader, following)
    return commit.append_membership(leader, following, commit.log_time(leader))


def _is_noop_pending(leader: Replica) -> bool:
    return leader.commit_index < leader.term_start


def _is_change_pending(leader: Replica) -> bool:
    return leader.log.membership_index > leader.commit_index


def _check_can_change(leader: Replica) -> None:
    """Raise ChangeRefused during a leadership transfer, before the no-op commits, or during another change."""
    log = leader.log
    if leader.transfer_to != NOBODY:
        raise ChangeRefused(RefusalReason.TRANSFERRING, f"to replica {leader.transfer_to}")
    if _is_noop_pending(leader):
        raise ChangeRefused(RefusalReason.NO_OP_PENDING, f"term {leader.term}")
    if _is_change_pending(leader) or log.membership.outgoing or not log.membership.is_voter(leader.replica):
        raise ChangeRefused(RefusalReason.IN_PROGRESS, f"at index {log.membership_index}")


def first_step(present: Membership, wanted: Membership) -> Membership:
    """The next configuration on the way from `present` to `wanted`. Raises: ChangeRefused."""
    voters, learners, outgoing, _ = wanted
    for ids in (voters, learners, outgoing):
        if list(ids) != sorted(set(ids)):
            raise ChangeRefused(RefusalReason.INVALID, "replica ids must be sorted and distinct")
    if not voters:
        raise ChangeRefused(RefusalReason.INVALID, "a group needs a voter")
    if set(learners) & set(voters):
        raise ChangeRefused(RefusalReason.INVALID, "a learner is not a voter")
    if outgoing and outgoing != present.voters:
        raise ChangeRefused(RefusalReason.INVALID, "the outgoing voters are the present ones")
    members = present.members()
    newest = max(*members, present.retired)
    if used := [new for new in (*voters, *learners) if new not in members and new <= newest]:
        raise ChangeRefused(RefusalReason.ID_USED, f"{used}, and {newest} is taken")
    if non_members := [voter for voter in voters if voter not in members]:
        raise ChangeRefused(RefusalReason.NOT_A_LEARNER, str(non_members))
    if not outgoing and len(set(voters) ^ set(present.voters)) <= 1:
        return after(present, voters, learners)
    return after(present, voters, learners, present.voters)


def _check_voters(leader: Replica, following: Membership) -> None:
    """Raise ChangeRefused unless the new voters have caught up and a quorum of them is active."""
    behind = [
        voter
        for voter in following.voters
        if voter not in leader.log.membership.voters and not keeps_up(leader, leader.progress[voter])
    ]
    if behind:
        raise ChangeRefused(RefusalReason.NOT_CAUGHT_UP, str(behind))
    if not has_active_quorum(leader, following):
        raise ChangeRefused(RefusalReason.NO_QUORUM, str(following.voters))


def has_caught_up(leader: Replica, progress: FollowerProgress) -> bool:
    """Whether a member lags by no more than an election timeout, and reports no damage."""
    return _is_working(leader, progress) and progress.match >= leader.recent_ends[0]


def keeps_up(leader: Replica, progress: FollowerProgress) -> bool:
    """Whether a member has caught up, or lags only by what its disk and link need.

    Under a steady load, a slow member is never within an election timeout of the leader. While it works
    off a backlog, each entry takes less time than the one before. When that stops, it is as close as it gets.
    """
    if has_caught_up(leader, progress):
        return True
    lag = progress.lag
    if len(lag.recent) < 2 or not _is_working(leader, progress):
        return False
    before, last = lag.recent[-2], lag.recent[-1]
    waited = 0 if lag.since is None else leader.now - lag.since
    return before <= 2 * last and waited <= 2 * last and last <= STEADY_LAG_US_MAX


def _is_working(leader: Replica, progress: FollowerProgress) -> bool:
    return not progress.amnesiac and not progress.damaged and leader.is_responding(progress)
