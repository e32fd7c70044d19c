"""A node that lost its data directory comes back as another one, and never as its old self."""

import contextlib
import random

import pytest
from any_node import begun, publish_somewhere
from support.replacing import GROUPS, ask, has_replaced, restore, wait_until_changed, wiped
from support.server_world import NAMES, ServerCluster, read_bodies

from raftq.broker.metadata import CreateGroup, ReplicaWork, encode
from raftq.broker.server.replicas.replica_manifest import moved_aside
from raftq.broker.server.replicas.replica_store import ReplicaStore
from raftq.errors import InvalidArgument
from raftq.sim.environment.sim_disk import UNLIMITED_BYTES, SimulatedCrash


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world


def machine_of(world, name):
    return world.nodes[name].metadata.machine


@pytest.mark.soak_cases("n2")
@pytest.mark.parametrize("victim", NAMES)
def test_a_wiped_node_is_replaced_catches_up_and_votes(world, victim):
    queue = begun(world)
    old = wiped(world, victim)
    for partition in range(3):
        publish_somewhere(world, queue, partition)
    assert ask(world, victim)["groups"] == list(GROUPS)
    wait_until_changed(world, victim)
    world.until(lambda: all(world.digests_agree(group) for group in GROUPS))
    node = world.nodes[victim]
    assert node.host.identity.cluster == old.cluster
    assert node.host.identity.incarnation != old.incarnation
    before = old.metadata_replicas()
    for group in GROUPS:
        known = machine_of(world, victim).group(group)
        assert node.host.groups[group].replica == known.replica_on(victim).replica
        assert node.host.groups[group].replica not in before
    # It counts now: with one of the two others gone, the group goes on.
    other = next(name for name in NAMES if name != victim)
    world.kill(other)
    for partition in range(3):
        publish_somewhere(world, queue, partition)
    kept = world.connect(victim)
    for partition in range(3):
        world.run(0.5)
        assert len(read_bodies(kept.read(queue, partition=partition))) >= 7


def test_a_node_without_room_to_join_stops_and_joins_when_it_has_some(world):
    begun(world)
    wiped(world, "n3")
    world.run(1)
    disk, node = world.machines["n3"].disk, world.nodes["n3"]
    disk.capacity_bytes = disk.used_bytes
    ask(world, "n3")
    world.until(lambda: node.stopped)
    assert isinstance(node.failure, OSError)
    assert node.host.identity.state == "empty"
    disk.capacity_bytes = UNLIMITED_BYTES
    world.kill("n3")
    world.start("n3")
    wait_until_changed(world, "n3")


def test_before_it_is_replaced_it_is_listed_as_a_candidate(world):
    begun(world)
    wiped(world, "n3")
    world.run(2)
    status = world.connect("n1").try_control(do="status")
    assert [each["replacement"] for each in status["nodes"]] == [False, False, True]
    assert status["changing"] == []
    ask(world, "n3")
    status = world.connect("n1").try_control(do="status")
    assert {each["group"] for each in status["changing"]} <= set(GROUPS)
    wait_until_changed(world, "n3")
    world.run(1)
    status = world.connect("n2").try_control(do="status")
    assert [each["replacement"] for each in status["nodes"]] == [False, False, False]
    assert [each["up"] for each in status["nodes"]] == [True, True, True]
    assert status["changing"] == []


def test_a_node_that_is_up_or_that_nobody_follows_is_not_replaced(world):
    begun(world)
    leader = world.leader(0)
    client = world.connect(leader)
    for name in NAMES:
        with pytest.raises(InvalidArgument, match="is up"):
            client.try_control(do="replace_node", name=name)
        client = world.connect(leader)
    with pytest.raises(InvalidArgument, match="no member"):
        client.try_control(do="replace_node", name="n9")
    victim = next(name for name in NAMES if name != leader)
    world.kill(victim)
    world.run(1)
    with pytest.raises(InvalidArgument, match="no replacement for node"):
        world.connect(leader).try_control(do="replace_node", name=victim)


def test_the_old_directory_is_refused_for_ever(world):
    queue = begun(world)
    victim = next(name for name in NAMES if name != world.leader(0))
    world.kill(victim)
    disk = world.machines[victim].disk
    kept = {path: disk.contents(path) for path in disk.paths()}
    world.wipe(victim)
    world.start(victim)
    ask(world, victim)
    wait_until_changed(world, victim)
    world.kill(victim)
    world.wipe(victim)
    restore(disk, kept)
    world.start(victim)
    world.run(3)
    for name in NAMES:
        if name != victim:
            assert victim not in world.nodes[name].host.links.up()
    assert not any(group.leading for group in world.nodes[victim].host.groups.values())
    del world.nodes[victim]
    for partition in range(3):
        publish_somewhere(world, queue, partition)


def test_all_nodes_may_be_replaced_one_after_the_other(world):
    queue = begun(world)
    for victim in NAMES:
        wiped(world, victim)
        ask(world, victim)
        wait_until_changed(world, victim)
    for name in NAMES:
        world.machines[name].power_loss()
        del world.nodes[name]
    world.start()
    for partition in range(3):
        publish_somewhere(world, queue, partition)
    client = world.connect("n1")
    for partition in range(3):
        world.run(0.5)
        assert len(read_bodies(client.read(queue, partition=partition))) >= 6


def test_a_node_that_was_away_meanwhile_learns_of_it(world):
    """It has to accept the new directory's link although its own file names the old one."""
    queue = begun(world)
    wiped(world, "n3")
    ask(world, "n3")
    wait_until_changed(world, "n3")
    world.kill("n2")
    world.wipe("n2")
    world.start("n2")
    ask(world, "n2")
    wait_until_changed(world, "n2")
    world.kill("n1")
    publish_somewhere(world, queue)
    world.start("n1")
    world.until(lambda: all(world.digests_agree(group) for group in GROUPS))
    assert sorted(world.nodes["n1"].host.links.up()) == ["n2", "n3"]


@pytest.mark.soak_cases("2")
@pytest.mark.parametrize("group", [1, 2, 3])
def test_a_lost_replica_comes_back_under_a_new_id(world, group):
    queue = begun(world)
    victim = "n3"
    old = world.group(victim, group).replica
    world.kill(victim)
    world.wipe(victim, below=f"group-{group}/")
    world.start(victim)
    world.until(lambda: has_replaced(world, victim, group, [old]), 20)
    wait_until_changed(world, victim)
    world.until(lambda: world.digests_agree(group))
    assert world.group(victim, group).replica > old
    assert world.connect(victim).try_control(do="status")["lost"] == []
    world.kill("n2")
    for partition in range(3):
        publish_somewhere(world, queue, partition)


def test_a_replica_whose_directory_is_lost_elects_no_leader_that_lacks_its_messages():
    """All nodes restart, so no leader remembers what the replica had acknowledged."""
    with ServerCluster(groups=1) as world:
        queue = begun(world, partitions=1)
        world.run(1)
        world.kill("n2")
        publish_somewhere(world, queue)
        world.kill("n1")
        world.kill("n3")
        world.wipe("n3", below="group-1/")
        world.start("n2", "n3")
        world.run(5)
        world.start("n1")
        world.run(5)
        stored = read_bodies(world.connect(world.leader(1)).read(queue))
        assert stored == [b"0"] * 5 + [b"more"], "an acknowledged message is lost"


def test_a_replica_that_forgot_comes_back_under_a_new_id(world):
    queue = begun(world)
    group = queue["partitions"][0]["group"]
    victim = next(name for name in NAMES if name != world.leader(group))
    replica = world.group(victim, group)
    replica.raft.may_vote = False
    replica.wake_for_maintenance()
    world.run(0.2)
    assert world.machines[victim].disk.names(f"group-{group}").count("amnesiac") <= 1
    world.until(lambda: has_replaced(world, victim, group, [replica.replica]), 20)
    wait_until_changed(world, victim)
    world.until(lambda: world.digests_agree(group))
    assert world.group(victim, group).raft.may_vote
    assert world.group(victim, group).replica > replica.replica
    world.kill(victim)
    world.start(victim)
    world.until(lambda: world.digests_agree(group))
    assert world.group(victim, group).raft.may_vote
    assert moved_aside(world.machines[victim].disk) == [], "its successor has inherited the log"


def test_a_replica_that_forgot_is_kept_as_long_as_nobody_leads(world):
    """It is a copy: without a majority of the others it may be what somebody has to look into."""
    queue = begun(world)
    group = queue["partitions"][0]["group"]
    replica = world.group("n3", group)
    for name in ("n1", "n2"):
        world.kill(name)
    world.run(2)
    replica.raft.may_vote = False
    replica.wake_for_maintenance()
    world.run(3)
    assert world.group("n3", group) is replica
    world.start("n1")
    world.run(3)
    assert world.group("n3", group) is replica, "the others need it, or n2: it does not vote"
    world.start("n2")
    world.until(lambda: world.nodes["n3"].host.groups.get(group) not in {None, replica}, 20)
    wait_until_changed(world, "n3")


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(8))
def test_kills_at_any_moment_of_a_replacement_are_harmless(seed):
    """Whoever dies, the leader of group 0, a group's, or the new node: it goes on when it is back."""
    choose = random.Random(seed)
    with ServerCluster(seed=seed + 100) as world:
        queue = begun(world)
        victim = choose.choice(NAMES)
        wiped(world, victim)
        ask(world, victim)
        for _ in range(4):
            world.run(choose.random() * 0.5)
            name = choose.choice(list(world.nodes))
            if choose.random() < 0.5:
                world.kill(name)
            else:
                world.machines[name].power_loss()
                del world.nodes[name]
            world.run(choose.random() * 0.6)
            world.start(name)
        wait_until_changed(world, victim, 40)
        for partition in range(3):
            publish_somewhere(world, queue, partition)
        world.until(lambda: all(world.digests_agree(group) for group in GROUPS))
        client = world.connect(victim)
        for partition in range(3):
            world.run(0.5)
            assert len(read_bodies(client.read(queue, partition=partition))) >= 6


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(4))
def test_a_new_directory_that_is_lost_too_is_replaced_again(seed):
    choose = random.Random(seed)
    with ServerCluster(seed=seed + 200) as world:
        queue = begun(world)
        wiped(world, "n3")
        ask(world, "n3")
        world.run(choose.random() * 0.8)
        wiped(world, "n3")
        incarnation = world.nodes["n3"].host.identity.incarnation
        while machine_of(world, "n1").node("n3").incarnation != incarnation:
            ask(world, "n3")
            world.run(0.1)
        wait_until_changed(world, "n3")
        world.kill("n1")
        publish_somewhere(world, queue)


def test_two_nodes_are_replaced_at_once_and_the_slower_one_gets_another_id():
    """Ids ascend within a group: one that comes too late for its own is given the next."""
    names = ("n1", "n2", "n3", "n4", "n5")
    with ServerCluster(*names, groups=1) as world:
        world.connect("n1").create("q")
        leader = world.leader(0)
        world.connect(leader).control(do="configure_cluster", replication_factor=5)
        world.run(3)
        header = encode(CreateGroup(nodes=names))
        propose = world.group(leader, 0).propose
        world.machines[leader].process.call(propose, header, b"", lambda *_: None, reserve=True)
        world.until(lambda: all(2 in node.host.groups for node in world.nodes.values()))
        world.leader(2)
        slow, quick = [name for name in names if name not in {leader, world.leader(2)}][:2]
        for victim in (slow, quick):
            world.kill(victim)
            world.wipe(victim)
        machine = machine_of(world, leader)
        world.start(slow)
        ask(world, slow, through=leader)
        world.kill(slow)
        planned = machine.group(2).replica_on(slow)
        assert planned.state == "pending"
        world.start(quick)
        ask(world, quick, through=leader)
        world.until(lambda: machine.group(2).replica_on(quick).state == "created")
        taken_in = machine.group(2).replica_on(quick).replica
        lead = world.group(world.leader(2), 2)
        world.until(lambda: taken_in in lead.raft.membership.voters)
        world.start(slow)
        world.until(lambda: not machine.group(2).leaving and not machine.group(0).leaving, 30)
        replica = machine.group(2).replica_on(slow)
        assert replica.replica > taken_in > planned.replica
        assert {replica.replica, taken_in} < set(lead.raft.membership.voters)
        assert len(world.group(leader, 0).raft.membership.voters) == 5


def test_no_replica_is_created_from_outdated_metadata(world):
    """A restarted node reads its log again from the beginning, and with it what was true then."""
    begun(world)
    node = world.nodes["n1"]
    old = machine_of(world, "n1").group(1).replica_on("n1").replica
    places = {**world.group("n1", 1).nodes, 77: "n1"}
    newer, older = (ReplicaWork(1, replica, places, joins=True) for replica in (77, old))
    assert node.replicas.create(newer) is None, "first the running one is stopped"
    assert 1 not in node.host.groups
    assert node.replicas.create(newer)
    contents = sorted(node.environment.disk.names("group-1"))
    assert node.replicas.create(older) is None
    assert node.replicas.run(older)
    assert 1 not in node.host.groups, "an empty directory never runs under an id that was another's"
    assert sorted(node.environment.disk.names("group-1")) == contents
    again = ReplicaStore(node.context, node, is_led=lambda _: True, fail=pytest.fail)
    assert again.create(older) is None
    assert again.create(newer)


@pytest.mark.parametrize("count", range(1, 14))
def test_a_directory_whose_making_was_cut_never_runs_under_the_old_id(world, count):
    """The process dies at each step of the way from the one replica to the next."""
    begun(world)
    node = world.nodes["n1"]
    disk = node.environment.disk
    old = machine_of(world, "n1").group(1).replica_on("n1").replica
    places = {**world.group("n1", 1).nodes, 77: "n1"}
    newer, older = (ReplicaWork(1, replica, places, joins=True) for replica in (77, old))
    assert node.replicas.create(newer) is None
    steps = iter(range(count))
    cut = disk.cut

    def crash(*step):
        if next(steps, None) is None:
            raise SimulatedCrash
        cut(*step)

    disk.cut = crash
    with contextlib.suppress(SimulatedCrash):
        node.replicas.create(newer)
    disk.cut = cut
    again = ReplicaStore(node.context, node, is_led=lambda _: True, fail=pytest.fail)
    if again._manifest[1].replica == 77:
        assert again.run(older)
        assert 1 not in node.host.groups
    else:
        is_aside = bool(moved_aside(disk))
        assert again.exists(1) != is_aside, "it is whole, here or aside"
    assert again.create(newer)
    assert again.run(newer)
    assert node.host.groups[1].raft.membership == ((), (), (), 0)
    assert node.host.groups[1].raft.last_index == 0
