"""Moves a group's replicas as the controller has planned, by one Raft membership change at a time.

New replicas become learners, then voters; only then are others removed.

Rules:

1. The change that promotes the new replicas also demotes those that they relieve. Otherwise a move within
   a host or a rack would give it two of four voters, and its failure would stop the group.
2. Those are demoted and not removed, because the move can still be cancelled, and no id can join twice.
3. A replica that must go before it ever joined is added first all the same: that uses up its id, so no
   leader with stale metadata can add it after its node has deleted it.
"""

from collections.abc import Collection
from typing import NamedTuple

from raftq.base.ids import ReplicaId
from raftq.log.host.changes import propose
from raftq.log.host.group import Group
from raftq.log.raft import Membership


class MembershipGoal(NamedTuple):
    """The planned changes to a group's replicas. Those not named stay as they are."""

    admit: Collection[ReplicaId] = ()
    promote: Collection[ReplicaId] = ()
    demote: Collection[ReplicaId] = ()
    remove: Collection[ReplicaId] = ()
    relieve: Collection[ReplicaId] = ()
    """The voters that become learners in the same change that promotes others."""


def highest_id(membership: Membership) -> ReplicaId:
    """No replica at or below this id can be added."""
    return max(*membership.members(), membership.retired)


def next_step(present: Membership, goal: MembershipGoal, caught_up: Collection[ReplicaId]) -> Membership | None:
    """The configuration to propose now, or None to wait. `caught_up` includes the leader."""
    voters, learners, healthy = set(present.voters), set(present.learners), set(caught_up)
    promote, remove = set(goal.promote) - voters, set(goal.remove)
    highest = highest_id(present)

    def can_spare(replicas: set[ReplicaId]) -> bool:
        return 2 * len((voters - replicas) & healthy) > len(voters - replicas)

    demote = set(sorted(voters & set(goal.demote), key=lambda r: (r in healthy, r))[:1])
    if new := {replica for replica in (*goal.admit, *remove) if replica > highest}:
        learners |= new
    elif remove & learners:
        learners -= remove
    elif promote and promote <= learners & healthy:
        voters, learners = voters | promote, learners - promote
        relieved = voters & set(goal.relieve)
        # A replica that votes before and after the change has to lead it.
        possible_leaders = (set(present.voters) - relieved) & healthy
        if possible_leaders and can_spare(relieved):
            voters -= relieved
            learners |= relieved
    elif remove & voters and can_spare(remove):
        voters -= remove
    elif demote and not promote and can_spare(demote):
        voters, learners = voters - demote, learners | demote
    else:
        return None
    return Membership(tuple(sorted(voters)), tuple(sorted(learners)))


def caught_up(group: Group) -> list[ReplicaId]:
    """The replicas with a complete, current log, as their leader sees them."""
    own = [] if group.maintenance.repair.health else [group.replica]
    return own + [each.replica for each in group.raft.status().followers if each.keeps_up]


def committed_membership(group: Group) -> Membership | None:
    """The group's configuration, unless it is being changed."""
    raft = group.raft
    is_stable = raft.commit_index >= raft.log.membership_index and not raft.membership.outgoing
    return raft.membership if is_stable else None


def pursue(group: Group, goal: MembershipGoal) -> bool:
    """Take the next step as the leader; returns whether the configuration is changing."""
    present, healthy = committed_membership(group), caught_up(group)
    if present is None:
        return True
    following = next_step(present, goal, healthy)
    if following is None:
        return False
    if group.replica in following.voters:
        propose(group, following)
    else:
        staying = [r for r in following.voters if r in healthy and r not in goal.demote]
        group.leadership.transfer.begin(reachable=[n for r, n in group.nodes.items() if r in staying])
    return True
