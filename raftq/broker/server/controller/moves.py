"""Moves a group's replicas to other nodes: its leader changes the Raft configuration and reports each stage.

The controller has recorded the target nodes in the metadata, and the reconciler calls these functions until
the configuration matches. Moves of partitions between groups are something else (`partition_moves.py`).
"""

from raftq.broker.metadata import MetadataMachine, ReplicasLeft, ReplicasPromoted
from raftq.broker.server.controller.members import Report
from raftq.broker.server.controller.planning import ClusterView
from raftq.broker.server.routing.leaders import voter_nodes
from raftq.log.host import Group
from raftq.log.host.moves import MembershipGoal, caught_up, committed_membership, highest_id, pursue


def advance_move(machine: MetadataMachine, group: Group, report: Report) -> bool:
    """Take the next step for a queue group; returns whether it is moving."""
    record = machine.group(group.group)
    if record is None:
        return False
    departing = [each.replica for each in record.leaving if record.replica_on(each.node) is None]
    # A leader with stale metadata may have demoted a replica for a move that was already cancelled.
    if not (record.target or departing or group.raft.membership.learners):
        return False
    target = tuple(each.replica for each in record.replicas if each.node in record.target)
    # The successor of a lost replica is promoted in exchange for that one, by `host.changes`.
    replacing = {each.node for each in record.leaving}
    planned = [each for each in record.replicas if each.node in record.planned_nodes]
    goal = MembershipGoal(
        admit=[each.replica for each in record.replicas],
        promote=[each.replica for each in planned if each.node not in replacing],
        remove=departing,
    )
    # A successor votes only later. Demoting the old voters now would leave too few until then.
    if replacing.isdisjoint(record.planned_nodes):
        unplanned = [each.replica for each in record.replicas if each not in planned]
        goal = goal._replace(relieve=unplanned + departing)
    if (present := committed_membership(group)) is not None:
        is_healthy = 2 * len(set(target) & set(caught_up(group))) > len(target)
        if is_healthy and set(target) <= set(present.voters):
            report(("promoted", target), ReplicasPromoted(group=group.group, voters=target))
        members, highest = present.members(), highest_id(present)
        if left := tuple(r for r in departing if r not in members and r <= highest):
            report(("left", group.group, left), ReplicasLeft(group=group.group, replicas=left))
    pursue(group, goal)
    return True


def advance_metadata_group(machine: MetadataMachine, group: Group, view: ClusterView) -> bool:
    """Keep every member a learner or voter of the metadata group; returns whether that is changing."""
    record = machine.group(group.group)
    if record is None or group.replica not in record.nodes:
        return False
    hosts = record.nodes
    voters = [name for name in voter_nodes(group) if name in hosts.values()]
    wanted = view.wanted_voters(voters)
    # A replacement ends only once its new replica is seen as a voter. Demoted earlier, that replica
    # would be promoted again by `host.changes`, without end.
    successors = [each.replica for each in machine.work_for_members(group.group).joining]
    goal = MembershipGoal(
        admit=[each.replica for each in record.replicas],
        promote=[r.replica for r in record.replicas if r.node in wanted and r.node not in voters],
        demote=[r for r, name in hosts.items() if name not in wanted and r not in successors],
        remove=[replica for replica in group.raft.membership.members() if replica not in hosts],
    )
    goal = goal._replace(relieve=goal.demote)
    return pursue(group, goal) or list(wanted) != voters
