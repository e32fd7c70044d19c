"""A replica's status, for operators and for the host."""

from typing import NamedTuple

from raftq.base.ids import Index, ReplicaId, Term
from raftq.log.raft.changes import has_caught_up, keeps_up
from raftq.log.raft.membership import Membership
from raftq.log.raft.replica import Replica, Role


class FollowerStatus(NamedTuple):
    """The leader's view of another member, or of a recently removed one."""

    replica: ReplicaId
    match_index: Index
    next_index: Index
    stage: str
    amnesiac: bool
    """It has lost durable state, and counts in no quorum."""
    damaged: bool
    """Its log or state machine is damaged, or it has not yet reported otherwise."""
    silent: int
    """Microseconds since its last response."""
    caught_up: bool
    """Whether it lags by no more than an election timeout."""
    keeps_up: bool
    """Whether it could become a voter now, if it is a learner. A slow one may lag steadily."""


class RaftStatus(NamedTuple):
    """The state of one replica."""

    replica: ReplicaId
    role: Role
    term: Term
    leader: ReplicaId
    last_index: Index
    durable_index: Index
    commit_index: Index
    applied_index: Index
    membership: Membership
    membership_index: Index
    """The index of the membership's entry, which may be uncommitted."""
    removed: bool
    may_vote: bool
    diverged: str | None
    damaged_index: Index
    corrupt_messages: int
    transfer_to: ReplicaId
    followers: tuple[FollowerStatus, ...]


def describe(replica: Replica) -> RaftStatus:
    log = replica.log
    return RaftStatus(
        replica.replica,
        replica.role,
        replica.term,
        replica.leader,
        log.last_index,
        replica.persistence.index,
        replica.commit_index,
        replica.applied_index,
        log.membership,
        log.membership_index,
        replica.removed,
        replica.may_vote,
        replica.diverged,
        log.damaged,
        replica.corrupt_messages,
        replica.transfer_to,
        tuple(
            FollowerStatus(
                progress.replica,
                progress.match,
                progress.next,
                progress.stage.value,
                progress.amnesiac,
                progress.damaged,
                replica.now - progress.last_contact,
                has_caught_up(replica, progress),
                keeps_up(replica, progress),
            )
            for progress in replica.progress.values()
        ),
    )
