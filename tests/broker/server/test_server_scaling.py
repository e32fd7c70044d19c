"""Joining, draining and removing nodes, on simulated machines."""

import asyncio
from collections import Counter
from math import ceil

import pytest
from support.growing_world import Growing
from support.server_world import CLIENT_PORT, SECOND
from support.small_segments import SMALL

from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.server import Address
from raftq.broker.server.routing.router import LeaderDirectory
from raftq.client.client import AsyncClient
from raftq.errors import ClusterMismatch, InvalidArgument, UnsupportedVersion


@pytest.fixture
def three():
    with Growing() as world:
        yield world.fill()


@pytest.mark.end_to_end
def test_one_three_six_three_under_load_without_error_or_gap():
    with Growing("n1") as world:
        world.fill()
        times = []

        async def publish():
            await world.client.create_queue("load")
            while True:
                await world.client.send("load", b"x")
                times.append(world.loop.now)
                await asyncio.sleep(0.1)

        load = world.client_process.spawn(publish())
        world.grow("n2")
        assert world.voters() == [("n1",)] * 2
        world.grow("n3")
        assert world.voters() == [("n1", "n2", "n3")] * 4
        world.grow("n4", "n5", "a6")
        metadata, *groups = world.voters()
        assert len(metadata) == 5
        assert Counter(name for names in groups for name in names) == dict.fromkeys(world.nodes, 3)
        assert len({world.leader(group) for group in range(1, 7)}) == 6
        world.remove("n1", "n2", "n3")
        assert world.voters() == [("a6", "n4", "n5")] * 7
        assert [type(error) for error in world.failures] == [ClusterMismatch] * 3
        assert [n for n in world.machines["n1"].disk.names("") if "group" in n] == ["group-0"]
        world.until(lambda: all(row.facts for row in world.nodes["n4"].stats.rows().values()), 20)
        assert list(world.nodes["n4"].stats.rows()) == ["a6", "n4", "n5"]
        assert not load.done()
        assert max(b - a for a, b in zip(times, [*times[1:], world.loop.now], strict=True)) < 1e6
        world.check_messages()


def test_an_idle_client_outlives_the_only_node_it_was_given():
    with Growing("n1") as world:
        world.fill()
        world.boot("n2")
        world.connect("n1").control(do="remove_node", name="n1")
        world.until(lambda: world.nodes["n1"].stopped, 30)
        world.check_messages()


def test_a_new_client_removes_the_node_that_it_is_connected_to(three):
    three.grow("n4")
    three.run(6)
    admin = AsyncClient(f"raftq://n4:{CLIENT_PORT}", outside=three.client_environment).cluster
    three.call(admin.remove("n4"))
    three.call(admin.wait("n4"))
    assert set(three.voters()) == {("n1", "n2", "n3")}


def test_refused_joins_change_nothing(three):
    with pytest.raises(ClusterMismatch, match="already has a node named 'n2'"):
        three.boot("twin", name="n2")
    with pytest.raises(UnsupportedVersion, match=f"needs feature level {FEATURE_LEVEL}"):
        three.boot("old", max_feature_level=FEATURE_LEVEL - 1)
    three.boot("other", join=None)
    three.run(1)
    three.kill("other")
    before = three.files("other")
    with pytest.raises(ClusterMismatch, match="belongs to another cluster"):
        three.boot("other")
    assert three.files("other") == before
    assert len(three.call(three.client.status())["nodes"]) == 3
    three.check_messages()


def test_a_node_removed_while_down_is_refused_and_its_name_can_be_reused(three):
    three.grow("n4")
    three.kill("n4")
    three.remove("n4")
    before = three.files("n4")
    with pytest.raises(ClusterMismatch, match="'n4' was removed"):
        three.boot("n4")
    assert three.files("n4") == before
    three.boot("n4", join=None)
    three.until(lambda: three.failures)
    three.kill("n4")
    with pytest.raises(ClusterMismatch, match="was removed"):
        three.boot("n4", join=None)
    three.wipe("n4")
    three.grow("n4")
    assert sum("n4" in names for names in three.voters()[1:]) == 3
    three.check_messages()


def test_unsafe_changes_are_refused(three):
    admin = three.admin
    for change, text in (
        (admin.remove("n3"), "2 node.s. would remain for 3"),
        (admin.drain("n9"), "no member"),
        (admin.configure(replication_factor=5), "need 5 nodes"),
        (admin.configure(replication_factor=2), "1, 3 or 5"),
        (admin.configure(groups=1), "cannot be removed"),
        (admin.transfer(1, "n9"), "does not vote"),
    ):
        with pytest.raises(InvalidArgument, match=text):
            three.call(change)
    assert three.call(admin.what_if("n2"))["safe"]
    three.boot("n4")
    three.kill("n4")
    three.kill("n3")
    three.run(1)
    found = three.call(admin.what_if("n2"))
    assert (found["safe"], found["down"], found["queues"]) == (False, ["n3", "n4"], ["q"])
    with pytest.raises(InvalidArgument, match="no node can take over"):
        three.call(admin.drain("n2"))


def test_a_group_tolerates_a_failure_while_its_new_replica_lags():
    with Growing(groups=1) as world:
        world.fill()
        world.call(world.admin.configure(auto_rebalance=False))
        world.boot("n4")
        world.run(2)
        world.call(world.admin.remove("n3"))
        world.until(lambda: 1 in world.nodes["n4"].host.groups)
        world.machines["n4"].disk.stall(600 * SECOND, times=1_000, path_contains="group-1/")
        world.run(5)
        world.kill("n2")
        sending = world.client_process.spawn(world.client.send("q", b"on n1 and n3"))
        world.run(5)
        assert sending.done(), "the old replica has left before the new one caught up"
        sending.result()


def test_dry_runs_change_nothing_and_moves_are_throttled(three):
    three.call(three.admin.configure(auto_rebalance=False, max_moves=1))
    three.boot("n4")
    three.run(2)
    machine = three.nodes[three.leader(0)].metadata.machine
    version = machine.version
    steps = three.call(three.admin.rebalance(dry_run=True))["steps"]
    assert [step["action"] for step in steps] == ["move", "move", "create"]
    assert len(three.call(three.admin.remove("n1", dry_run=True))["steps"]) == 4
    three.run(11)
    assert machine.version == version
    three.call(three.admin.configure(auto_rebalance=True))

    def is_done():
        assert sum(group.is_changing for group in machine.groups()) <= 1
        return len(machine.groups()) == 5 and not machine.settings.rebalancing

    three.until(is_done, 30)
    assert all(three.voters()[step["group"]] == tuple(step["after"]) for step in steps)


def test_replicas_of_a_node_that_stays_down_are_rebuilt(three):
    three.grow("n4")
    three.call(three.admin.configure(down_timeout=4, auto_rebalance=False))
    before = three.voters()
    three.kill("n2")
    three.run(3)
    assert three.voters() == before
    three.run(8)
    assert three.voters() == [("n1", "n3", "n4")] * 5
    three.start("n2")
    three.run(4)
    assert list(three.nodes["n2"].host.groups) == [0]
    three.check_messages()


@pytest.mark.parametrize("stage", ["moving", "creating"])
def test_a_new_node_that_dies_half_way_can_be_removed(three, stage):
    three.boot("n4")
    three.run(1)
    machine = three.nodes[three.leader(0)].metadata.machine
    three.call(three.admin.rebalance())
    three.until(lambda: any(g.target if stage == "moving" else g.state == stage for g in machine.groups()))
    three.kill("n4")
    three.run(1)
    three.remove("n4")
    three.call(three.admin.wait())
    assert set(three.voters()) == {("n1", "n2", "n3")}
    three.check_messages()


def test_the_replication_factor_changes_and_racks_are_respected():
    with Growing("n1", start=False) as world:
        world.boot("n1", join=None, replication_factor=1, labels={"rack": "a"})
        world.fill()
        racks = {"n1": "a", "n2": "a", "n3": "b", "n4": "b", "n5": "c"}
        for name in list(racks)[1:]:
            world.boot(name, labels={"rack": racks[name]})
        world.grow()
        assert sorted(world.voters()[1:]) == [(name,) for name in racks]
        for factor in (5, 3, 1):
            world.call(world.admin.configure(replication_factor=factor))
            world.call(world.admin.wait())
            for names in world.voters()[1:]:
                assert len(names) == factor
                assert len({racks[name] for name in names}) == min(factor, 3)
        world.check_messages()


def test_every_peer_address_changes_in_turn(three):
    for name, join in (("n3", None), ("n2", "n1"), ("n1", None)):
        three.kill(name)
        three.run(0.1)
        three.boot(name, join=join, new_peer_address=Address(name, 8))
        three.run(4)
    for name in three.names:
        assert {member.port for member in three.kill(name).host.identity.members} == {8}
    three.start()
    three.check_messages()


def test_a_node_that_missed_a_join_learns_of_the_new_leader(three):
    three.kill("n3")
    three.boot("n4")
    three.boot("n5")
    three.run(3)
    three.call(three.admin.transfer(0, "n5"))
    three.start("n3")
    three.until(lambda: three.group("n3", 0).leader_node == "n5")


@pytest.mark.parametrize("late_term", [2, 3, 4])
def test_a_withdrawn_announcement_does_not_hide_another_leader(late_term):
    leaders = LeaderDirectory(None)
    for node, groups in (("n3", [[6, 3, []]]), ("n5", [[6, late_term, []]]), ("n5", [])):
        leaders.replace(node, groups)
    assert leaders.announced(6).node == "n3"


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_fifty_nodes_converge(three):
    three.call(three.admin.configure(max_moves=16))
    three.grow(*(f"n{number}" for number in range(4, 50)))
    before = three.voters()[1:]
    three.grow("n50")
    metadata, *groups = three.voters()
    assert len(metadata) == 5
    assert Counter(name for names in groups for name in names) == dict.fromkeys(three.nodes, 3)
    moved = sum(len(set(new) - set(old)) for old, new in zip(before, groups, strict=False))
    assert moved <= ceil(1.3 * 3 * len(before) / 50)
    three.check_messages()


def test_the_only_replica_moves_with_messages_from_before_its_snapshot():
    async def churn(client):
        await client.create_queue("churn", audit_retention=0)
        for _ in range(60):
            await client.send("churn", bytes(20_000))
            await client.ack(await client.receive("churn"))
            await asyncio.sleep(0.2)

    with Growing("n1", tuning=SMALL) as world:
        world.fill()
        world.call(world.admin.configure(replication_factor=1))
        world.call(churn(world.client))
        world.until(lambda: world.group("n1", 1).log.first_index > 1, 60)
        world.boot("n2")
        world.remove("n1")
        world.check_messages()
