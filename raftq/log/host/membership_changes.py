"""Replaces a group's lost replicas, or moves its replicas, by proposing one Raft membership change at a time.

In a replacement, each joining replica replaces the leaving replicas of the same node. The step depends only on the
current configuration, so a new leader resumes where the previous one stopped:

    a joining replica is not a member   add it as a learner, and remove leaving learners
    such a learner has caught up        promote it, and remove the leaving voters of its node
    neither                             done, or wait

Rules:
1. A leaving voter stays until its replacement is a voter.
2. `ChangeResult.left` names only replicas whose replacement is a voter in a committed configuration. Ids
   ascend, so from then on no leader with stale metadata can add them again.

A move follows the controller's plan, a `MembershipGoal`. `next_move_step` has its rules.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from raftq.base.ids import ReplicaId
from raftq.base.observability.logs import logger
from raftq.log.host.group import Group
from raftq.log.raft import ChangeRefused, Membership, NotLeader

_log = logger("raftq.host")

ReplicaNodes = Mapping[ReplicaId, str]


class ChangeResult(NamedTuple):
    """The result of a change. Both fields are empty while it is in progress."""

    left: tuple[ReplicaId, ...]
    """Permanently removed."""
    unusable: tuple[ReplicaId, ...]
    """Cannot join, because the group has already had a higher id."""


def route(group: Group, nodes: ReplicaNodes, up: list[str]) -> None:
    """Record the nodes of these replicas, and tell Raft which of the new ones are reachable.

    Nothing is removed before a restart, because a leader still sends to removed members for a while.
    """
    new = {node for replica, node in nodes.items() if replica not in group.nodes}
    group.nodes.update(nodes)
    if new:
        group.delays_changed()
    for node in sorted(new):
        if node in up:
            group.link_changed(node, is_up=True)


def propose(group: Group, following: Membership) -> None:
    """Begin a configuration change, unless the core refuses it for now."""
    try:
        group.raft.propose_membership(following)
    except ChangeRefused as refused:
        if not refused.may_succeed_later:
            _log.error("membership change refused", group=group.group, reason=str(refused))
    except NotLeader:
        pass
    else:
        _log.info("membership change proposed", group=group.group, voters=following.voters, learners=following.learners)
        group.wake_for_maintenance()


def advance(group: Group, *, joining: ReplicaNodes, leaving: ReplicaNodes) -> ChangeResult:
    """Propose the next step if this replica leads, and return the progress so far."""
    raft = group.raft
    status = raft.status()
    present = status.membership
    caught_up = [each.replica for each in status.followers if each.keeps_up]
    following = next_replacement_step(present, caught_up, joining=joining, leaving=leaving)
    if following is not None:
        propose(group, following)
    is_committed = status.commit_index >= status.membership_index and not present.outgoing
    return ChangeResult(
        replaced_replicas(present, joining, leaving) if is_committed else (), unusable(present, joining)
    )


def unusable(present: Membership, joining: ReplicaNodes) -> tuple[ReplicaId, ...]:
    """Return the joining replicas that can never be added, because the group has had a higher id."""
    members = present.members()
    newest = max(*members, present.retired)
    return tuple(r for r in sorted(joining) if r not in members and r <= newest)


def replaced_replicas(present: Membership, joining: ReplicaNodes, leaving: ReplicaNodes) -> tuple[ReplicaId, ...]:
    """Return the leaving replicas that are no longer members, and whose replacement is a voter."""
    taken = [node for replica, node in joining.items() if replica in present.voters]
    members = present.members()
    return tuple(r for r in sorted(leaving) if r not in members and leaving[r] in taken)


def next_replacement_step(
    present: Membership, caught_up: list[ReplicaId], *, joining: ReplicaNodes, leaving: ReplicaNodes
) -> Membership | None:
    """The voters and learners to propose now; None if there is nothing to do but wait."""
    staying = [learner for learner in present.learners if learner not in leaving]
    refused = unusable(present, joining)
    new = [r for r in joining if r not in present.members() and r not in refused]
    if new:
        return Membership(present.voters, tuple(sorted((*staying, *new))))
    ready = [learner for learner in staying if learner in joining and learner in caught_up]
    taken = [joining[r] for r in joining if r in present.voters or r in ready]
    voters = [v for v in present.voters if v not in leaving or leaving[v] not in taken]
    wanted = Membership(tuple(sorted((*voters, *ready))), tuple(r for r in staying if r not in ready))
    if (wanted.voters, wanted.learners) == (present.voters, present.learners):
        return None
    return wanted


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


def next_move_step(present: Membership, goal: MembershipGoal, caught_up: Collection[ReplicaId]) -> Membership | None:
    """The configuration to propose now, or None to wait. `caught_up` includes the leader.

    New replicas become learners, then voters; only then are others removed.

    Rules:

    1. The change that promotes the new replicas also demotes those that they relieve. Otherwise a move within
       a host or a rack would give it two of four voters, and its failure would stop the group.
    2. Those are demoted and not removed, because the move can still be cancelled, and no id can join twice.
    3. A replica that must go before it ever joined is added first all the same: that uses up its id, so no
       leader with stale metadata can add it after its node has deleted it.
    """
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
    following = next_move_step(present, goal, healthy)
    if following is None:
        return False
    if group.replica in following.voters:
        propose(group, following)
    else:
        staying = [r for r in following.voters if r in healthy and r not in goal.demote]
        group.leadership.transfer.begin(reachable=[n for r, n in group.nodes.items() if r in staying])
    return True
