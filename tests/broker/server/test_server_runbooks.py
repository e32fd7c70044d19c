"""Every recovery ends in a working cluster that has what its best survivors had."""

import random
from contextlib import suppress
from functools import partial

import pytest
from support.growing_world import Growing
from support.recovery_world import Disaster
from support.replacing import restore

from raftq import AsyncClient
from raftq.broker.server.replicas import recover, replica_manifest
from raftq.errors import InvalidArgument
from raftq.log.storage import small_file
from raftq.log.storage.group_log import GroupLog
from raftq.sim.environment.sim_disk import SimulatedCrash
from raftq.sim.operators import recovery_runbooks


def held_by(world, name):
    """The bodies in a running node's logs."""
    found = set()
    for partition, group in enumerate(world.groups_of_q):
        replica = world.nodes[name].host.groups.get(group)
        end = replica.machine.next_offset(1, partition) if replica else 0
        found.update([body for body, where in world.sent.items() if where == partition][:end])
    return found


def lose_random_disks(seed, size):
    """A node misses some messages, then a random set of disks is lost."""
    choose = random.Random(seed)
    with Disaster(size, seed=seed) as world:
        world.send()
        world.run(1)
        stale = choose.choice(world.names)
        held = {stale: held_by(world, stale)}
        if size > 2:
            world.kill(stale)
            world.send()
            world.run(1)
        held |= {name: held_by(world, name) for name in world.nodes}
        lost = choose.sample(world.names, choose.randrange(min(size - 1, 1), size))
        world.lose(*lost)
        outcome = world.follow_runbook(lost, replace_first=choose.random() < 0.5)
        kept = set().union(*(held[name] for name in world.names if name not in lost))
        gone = {row["partition"] for group in outcome.abandoned for row in group["partitions"]}
        assert gone == set(range(size)) - {world.sent[body] for body in kept}
        world.check_works(without=set(world.sent) - kept)


@pytest.mark.parametrize(("seed", "size"), [(1, 2), (2, 3), (3, 4), pytest.param(4, 5, marks=pytest.mark.soak)])
def test_the_runbook_keeps_every_message_that_a_survivor_had(seed, size):
    lose_random_disks(seed, size)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(100, 220))
def test_the_runbook_at_any_size(seed):
    lose_random_disks(seed, 2 + seed % 6)


def test_a_single_node_is_recovered_from_itself():
    with Disaster(1) as world:
        world.send()
        world.recover("n1", [0, 1])
        world.new_client()
        world.check_works()


def one_group_stops(world):
    """Lose two disks of group 1; returns their nodes, and the survivor of each stopped group."""
    world.send()
    world.run(1)
    lost = world.hosts(1)[:2]
    left = {group: set(world.hosts(group)) - set(lost) for group in world.groups_of_q}
    world.lose(*lost)
    return lost, {group: min(names) for group, names in left.items() if len(names) == 1}


@pytest.mark.parametrize(
    "order",
    [
        "replace, recover",
        pytest.param("recover, remove", marks=pytest.mark.soak),
        pytest.param("recover, replace", marks=pytest.mark.soak),
    ],
)
def test_one_group_is_recovered_whenever_the_lost_nodes_are_dealt_with(order):
    with Disaster(5) as world:
        lost, survivors = one_group_stops(world)
        for step in order.split(", "):
            if step == "recover":
                for group, name in survivors.items():
                    world.recover(name, [group])
                    assert world.leader(group) == name
            elif step == "replace":
                world.replace(*lost)
            else:
                for name in lost:
                    world.call(world.client.cluster.remove(name))
                world.until(lambda: len(world.metadata.nodes()) == 3, 60)
            world.run(2)
        world.check_works()


def test_one_group_is_recovered_after_its_lost_nodes_were_removed():
    with Disaster(5) as world:
        lost, survivors = one_group_stops(world)
        world.run(2)
        for name in lost:
            world.call(world.client.cluster.remove(name))
        for group, name in survivors.items():
            world.recover(name, [group])
        world.until(lambda: len(world.metadata.nodes()) == 3, 60)
        world.check_works()


def test_recovering_a_stale_replica_recovers_the_newer_one_instead():
    with Disaster(3) as world:
        world.send()
        world.run(1)
        world.kill("n1")
        world.send()
        world.run(1)
        for name in ("n2", "n3"):
            world.kill(name)
            disk = world.machines[name].disk
            world.offline(name, lambda _, disk=disk: mark_amnesiac(disk, 1))
        world.start("n2", "n3")
        world.recover("n1", [1])
        assert world.leader(1) != "n1"
        world.check_works()


def mark_amnesiac(disk, group):
    small_file.save(disk, replica_manifest.amnesia_path(group), b"amnesiac")


def test_recovering_a_group_that_works_loses_nothing():
    with Disaster(3) as world:
        world.kill("n1")
        world.send()
        world.recover("n1", [1])
        world.check_works()
        assert world.nodes["n1"].replicas.voided == {1}
        assert len(replica_manifest.moved_aside(world.machines["n1"].disk)) == 1


def test_a_survivor_that_missed_the_creation_of_a_queue_gets_its_partition():
    with Disaster(3) as world:
        world.send()
        world.run(1)
        world.kill("n1")
        world.call(world.client.create_queue("late", partitions=3))
        for name in ("n2", "n3"):
            world.kill(name)
            world.wipe(name, below="group-1/")
        world.start("n2", "n3")
        world.recover("n1", [1])
        world.check_works()
        for partition in range(3):
            world.call(world.client.send("late", b"x", key=world.key(partition)))


def test_a_node_without_group_0_rejoins_with_the_only_copies():
    with Disaster(3, replication_factor=1) as world:
        world.send()
        world.kill("n2")
        world.wipe("n2", below="group-0/")
        groups = list(world.offline("n2", recovery_runbooks.report).positions)
        world.recover("n2", groups, rejoins=True)
        world.replace("n2")
        world.check_works()
        assert recover.FORMER_IDENTITY_PATH not in world.machines["n2"].disk.names("")


def test_a_rejoining_directory_never_founds_a_cluster():
    with Disaster(1) as world:
        world.send()
        world.recover("n1", [1], rejoins=True)
        world.run(3)
        assert world.nodes["n1"].host.identity.state == "empty"


def test_a_directory_that_was_moved_aside_can_be_recovered():
    with Disaster(3, replication_factor=1) as world:
        world.send()
        (group,) = [each for each in world.groups_of_q if world.hosts(each) == ["n2"]]
        world.recover("n2", [], rejoins=True)
        world.replace("n2")
        world.run(1)
        _, name = replica_manifest.moved_aside(world.machines["n2"].disk)
        with pytest.raises(InvalidArgument, match=f"--group {group} --from {name}"):
            world.call(world.client.cluster.abandon(all_lost=True))

        def from_aside(environment):
            identity, _ = recover.examine(environment)
            held = [recover.examine_aside(environment, group, name)]
            recover.check(identity, held, [group])
            recover.decide(environment, identity, held, [group], source=name)

        world.kill("n2")
        world.offline("n2", from_aside)
        world.start("n2")
        world.check_works()


@pytest.mark.parametrize("step", [5, pytest.param(1, marks=pytest.mark.soak)])
def test_a_crash_anywhere_in_a_rejoin_leaves_old_or_new(step):
    with Disaster(2) as world:
        world.send()
        world.kill("n1", "n2")
        disk = world.machines["n2"].disk
        saved = {path: disk.contents(path) for path in disk.paths()}

        def rejoins(environment):
            recovery_runbooks.recover_groups(environment, [1], rejoins=True)

        def state(environment):
            recover.finish(environment)
            identity, _ = recover.examine(environment)
            rows = replica_manifest.load(disk)
            log = GroupLog.open(
                disk,
                environment.clock,
                "group-1",
                incarnation=rows[1].incarnation or identity.incarnation,
                boot=environment.boot,
            )
            log.close()
            assert log.last_index
            assert not log.is_amnesiac
            return identity.state, len(rows), len(replica_manifest.moved_aside(disk))

        start = disk.operations
        world.offline("n2", rejoins)
        seen = set()
        for cut in range(1, disk.operations - start, step):
            disk.lose_all()
            restore(disk, saved)
            disk.crash_at = disk.operations + cut
            with suppress(SimulatedCrash):
                world.offline("n2", rejoins)
            world.machines["n2"].power_loss()
            seen.add(world.offline("n2", state))
        assert seen == {("active", 2, 0), ("empty", 1, 2)}


@pytest.mark.soak
@pytest.mark.parametrize("survivor", ["n1", "n2", "n3", "n4"])
def test_any_node_of_four_is_enough_even_the_learner_of_group_0(survivor):
    with Disaster(4) as world:
        world.send()
        world.run(3)
        assert len(world.group(survivor, 0).raft.membership.learners) == 1
        kept = held_by(world, survivor)
        lost = [name for name in world.names if name != survivor]
        world.lose(*lost)
        assert len(world.follow_runbook(lost).abandoned) == 1
        world.check_works(without=set(world.sent) - kept)


@pytest.mark.soak
def test_lost_nodes_are_removed_after_the_whole_cluster_was_recovered():
    with Disaster(3) as world:
        world.send()
        world.run(1)
        world.lose("n2", "n3")
        world.recover("n1", [0, 1, 2, 3])
        world.new_client()
        world.call(world.client.cluster.configure(replication_factor=1))
        for name in ("n2", "n3"):
            world.call(world.client.cluster.remove(name))
            world.call(world.client.cluster.wait(name))
        world.check_works()


@pytest.mark.soak
def test_a_survivor_that_missed_a_move_is_recovered_once_the_newer_members_are_removed():
    with Disaster(7) as world:
        world.send()
        world.run(3)
        survivor, drained, other = world.hosts(1)
        world.kill(survivor)
        world.call(world.client.cluster.configure(max_moves=10, auto_rebalance=False))
        world.call(world.client.cluster.drain(drained))
        world.until(lambda: drained not in world.metadata.group(1).nodes.values(), 30)
        (newer,) = set(world.hosts(1)) - {survivor, other}
        world.call(world.client.cluster.drain(drained, cancel=True))
        world.lose(newer, other)
        world.recover(survivor, [1])
        world.until(lambda: 1 in world.nodes[survivor].replicas.void, 20)
        world.call(world.client.cluster.remove(newer))
        assert world.leader(1) == survivor


@pytest.mark.soak
@pytest.mark.parametrize(("first", "second"), [("n1", "n2"), ("n2", "n1")])
def test_the_founder_and_a_joined_node_of_a_grown_cluster_survive(first, second):
    with Growing("n1") as world:
        world.fill().grow("n2", "n3")
        world.run(1)
        for name in list(world.nodes):
            world.kill(name)
        for name, groups in ((first, [0, 1]), (second, [2, 3])):
            work = partial(recovery_runbooks.recover_groups, groups=groups, rejoins=name == second)
            world.call(recovery_runbooks.offline(world.machines[name], work))
        for name in (first, second):
            world.boot(name, join=None if name == "n1" else "n1")
        world.run(5)
        world.client = AsyncClient(f"raftq://{first}:70", outside=world.client_environment)
        world.call(world.client.replace_node(second))
        assert [world.leader(group) for group in (2, 3)] == [second] * 2
        world.call(world.client.create_queue("all", partitions=3))
        world.check_messages()
