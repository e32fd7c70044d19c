"""A replica that must move goes elsewhere if it fills the disk of its new node."""

import pytest
from support.growing_world import Growing

from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.base.placement.plan import NodeState
from raftq.broker.metadata.records import Group, Replica, Settings
from raftq.broker.server.controller.planning import ClusterView, plan

TO_N4 = ("n1", "n2", "n4")
TO_N5 = ("n1", "n2", "n5")


def planned_nodes(third, fifth):
    """Where a plan puts a group that is moving from n3 to n4, whose disk is full."""
    replicas = tuple(Replica(number, f"n{number}", number, "created") for number in range(1, 5))
    moving = Group(GroupId(1), "active", replicas, target=TO_N4, joining=("n4",))
    groups = {METADATA_GROUP: Group(METADATA_GROUP, "active", replicas[:3]), moving.group: moving}
    nodes = (NodeState("n1"), NodeState("n2"), third, NodeState("n4", is_full=True), fifth)
    (step,) = (each for each in plan(ClusterView(nodes, groups, {}, Settings()), balance=False) if each.group)
    return step.after


@pytest.mark.parametrize(
    ("third", "fifth", "expected"),
    [
        (NodeState("n3", is_draining=True), NodeState("n5"), TO_N5),
        (NodeState("n3", is_up=False, has_failed=True), NodeState("n5"), TO_N5),
        (NodeState("n3", is_draining=True), NodeState("n5", is_full=True), TO_N4),
        (NodeState("n3"), NodeState("n5"), TO_N4),
    ],
    ids=["drain", "rebuild", "no other node", "rebalance"],
)
def test_only_a_required_move_is_redirected_and_none_is_cancelled(third, fifth, expected):
    assert planned_nodes(third, fifth) == expected


def test_a_drain_ends_although_a_new_node_fills_up():
    with Growing() as world:
        world.fill()
        world.call(world.admin.configure(auto_rebalance=False))
        for key in range(9):
            world.call(world.client.send("q", bytes(900_000), key=b"%d" % key))
        world.boot("n4")
        world.boot("n5")
        world.run(2)
        metadata, disk = world.nodes["n1"].metadata.machine, world.machines["n4"].disk
        world.call(world.admin.drain("n3"))
        world.until(lambda: any("n4" in group.joining for group in metadata.groups()))
        disk.capacity_bytes = disk.used_bytes + 2_000_000
        world.call(world.admin.wait("n3"), seconds=30)
        assert all("n3" not in group.nodes.values() for group in metadata.groups() if group.group)
