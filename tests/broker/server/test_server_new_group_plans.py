"""A new group waits for a machine that is restarting, instead of crowding another."""

import pytest

from raftq.base.ids import GroupId
from raftq.base.placement.replica_planner import NodeState
from raftq.broker.metadata.table_rows import Group, Replica, Settings
from raftq.broker.server.controller.replica_plan import ClusterView, PlanStep, obstacle, plan

CROWDED = ("n1", "n1.2", "n3")


@pytest.mark.parametrize(
    ("second", "voters", "expected"),
    [
        (NodeState("n2", host="b", is_up=False), CROWDED, "n2 is down"),
        (NodeState("n2", host="b", is_up=False), ("n1", "n3", "n4"), None),
        (NodeState("n2", host="c", is_up=False), CROWDED, None),
        (NodeState("n2", host="b", is_up=False, has_failed=True), CROWDED, None),
        (NodeState("n2", host="b", is_up=False, is_draining=True), CROWDED, None),
    ],
    ids=["restarting", "spread anyway", "no further host", "failed", "leaving"],
)
def test_a_new_group_waits_only_for_a_node_that_would_spread_it(second, voters, expected):
    hosts = {"n1": "a", "n1.2": "a", "n3": "c", "n4": "d"}
    nodes = (second, *(NodeState(name, host=hosts[name]) for name in voters))
    view = ClusterView(nodes, {}, {}, Settings())
    assert obstacle(view, PlanStep("create", GroupId(4), (), voters)) == expected


@pytest.mark.parametrize(("is_given_up", "expected"), [(False, []), (True, [CROWDED])])
def test_no_new_group_gets_its_majority_on_one_host_while_another_has_failed(is_given_up, expected):
    failed = NodeState("n2", host="b", is_up=False, has_failed=True, is_draining=is_given_up)
    nodes = (failed, NodeState("n1", host="a"), NodeState("n1.2", host="a"), NodeState("n3", host="c"))
    replicas = tuple(Replica(number, name, 1, "created") for number, name in enumerate(("n1", "n2", "n3"), 1))
    groups = {number: Group(number, "active", replicas) for number in (GroupId(0), GroupId(1))}
    view = ClusterView(nodes, groups, {}, Settings(groups=2, replication_factor=3))
    assert [step.after for step in plan(view, balance=True) if step.action == "create"] == expected
