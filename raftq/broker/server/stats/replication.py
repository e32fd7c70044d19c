"""Assesses the health of this node's replicas, for its metrics and its readiness check."""

from raftq.base.ids import METADATA_GROUP
from raftq.broker.server.context import NodeContext
from raftq.log.host import Group
from raftq.log.host.moves import committed_membership


def is_under_replicated(context: NodeContext, group: Group) -> bool:
    """Whether this node leads the group, and a voter is missing, down or behind."""
    metadata = context.metadata.machine
    if not group.leading or metadata is None:
        return False
    status = group.raft.status()
    voters = [each for each in status.followers if status.membership.is_voter(each.replica)]
    wanted = min(metadata.settings.replication_factor, len(context.host.identity.members))
    wanted -= wanted % 2 == 0  # The planner keeps an odd number.
    return len(voters) + 1 < wanted or not all(each.keeps_up for each in voters)


def replica_problem(context: NodeContext, group: Group) -> str | None:
    """Why this node's replica is not a working voter, as a phrase that follows "group N"."""
    if group.quarantined is not None:
        return f"is quarantined here: {group.quarantined}"
    if not group.raft.may_vote:
        return "cannot vote here: the replica lost durable state and has not been replaced yet"
    if group.leader_node is None:
        return "has no leader that this node knows"
    if group.leader_node == context.config.name and not group.leading:
        return "has just transferred its leadership to this node"
    if (progress := group.lag.progress(group)) is not None:
        return f"is catching up: {progress}"
    if _awaits_promotion(context, group):
        return "cannot vote here yet: the replica is a learner"
    return None


def _awaits_promotion(context: NodeContext, group: Group) -> bool:
    """Whether the replica is meant to vote, and no committed configuration counts it yet."""
    machine, name = context.metadata.machine, context.config.name
    record = machine.group(group.group) if machine is not None else None
    if record is None or name not in record.planned_nodes:
        return False
    is_replacing = any(each.node == name and each.state == "lost" for each in record.leaving)
    if group.group == METADATA_GROUP:
        # Nodes beyond its three or five voters stay learners.
        return is_replacing or group.replica not in record.nodes
    if is_replacing or name in record.joining:
        committed = committed_membership(group)
        return committed is None or group.replica not in committed.voters
    return not group.raft.membership.is_voter(group.replica)
