"""A replica that fills the disk of its new node goes elsewhere if it must move, and otherwise stays where it was."""

import pytest
from support.growing_world import Growing
from support.recovery_world import Disaster

from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.base.placement.replica_planner import NodeState
from raftq.broker.metadata.table_rows import Group, Replica, Settings
from raftq.broker.server.controller.replica_plan import ClusterView, plan
from raftq.errors import MoveFailed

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
        (NodeState("n3"), NodeState("n5"), ("n1", "n2", "n3")),
    ],
    ids=["drain", "rebuild", "no other node", "rebalance"],
)
def test_a_required_move_is_redirected_and_any_other_is_cancelled(third, fifth, expected):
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


def test_a_rebalance_frees_the_disk_that_it_has_filled_and_says_so():
    with Growing() as world:
        world.fill()
        for key in range(9):
            world.call(world.client.send("q", bytes(900_000), key=b"%d" % key))
        world.boot("n4")
        world.run(2)
        metadata, disk = world.nodes["n1"].metadata.machine, world.machines["n4"].disk
        capacity = disk.capacity_bytes

        def is_joining():
            return any("n4" in group.joining for group in metadata.groups())

        world.call(world.admin.rebalance())
        world.until(is_joining)
        disk.capacity_bytes = disk.used_bytes + 2_000_000
        with pytest.raises(MoveFailed, match="filled the disk of n4"):
            world.call(world.admin.wait(), seconds=40)
        disk.capacity_bytes = capacity
        replicas = metadata.next_replica
        world.run(15)  # An automatic rebalance would fill it again.
        assert (is_joining(), metadata.next_replica) == (False, replicas)
        world.grow()
        assert sum("n4" in group.planned_nodes for group in metadata.groups() if group.group) == 3


def test_a_node_without_any_space_deletes_the_replicas_that_have_left_it():
    with Growing() as world:
        world.fill().boot("n4")
        world.call(world.admin.configure(auto_rebalance=False))
        world.run(2)
        disk = world.machines["n3"].disk
        disk.capacity_bytes = disk.used_bytes
        world.call(world.admin.drain("n3"))
        world.call(world.admin.wait("n3"), seconds=30)
        world.run(3)
        assert {path.split("/")[0] for path in disk.paths() if path.startswith("group-")} == {"group-0"}
        world.check_messages()


@pytest.mark.parametrize("size", [3, 4])
def test_a_new_shared_group_leaves_an_exhausted_node_only_for_another_one(size):
    with Disaster(size) as world:
        admin = world.client.cluster
        full = next(name for name in world.names if name != world.leader(METADATA_GROUP))
        disk = world.machines[full].disk
        capacity = disk.capacity_bytes
        disk.capacity_bytes = disk.used_bytes
        world.call(admin.configure(groups=size + 2))
        world.call(admin.rebalance())
        if size == 3:
            world.run(5)
            assert [group.state for group in world.metadata.groups()[-2:]] == ["creating", "creating"]
            disk.capacity_bytes = capacity
        world.call(admin.wait(), seconds=20)
        for group in world.metadata.groups()[size + 1 :]:
            assert (group.state, len(group.nodes)) == ("active", 3)
            assert (full in group.planned_nodes) == (size == 3)
        assert len(world.metadata.groups()) == size + 3
