"""Simulated clusters whose nodes share hosts. Node "b2" runs on host "b"."""

import random
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace

import pytest
from support.growing_world import BODIES, Growing
from support.server_world import SHORT_LOGS

from raftq.base.limits import SECOND
from raftq.broker.metadata import CreateGroup, MoveGroup, ReplicaCreated, ReplicaLost, ReplicasPromoted
from raftq.broker.server import Address, NodeConfig
from raftq.broker.server.controller.cluster import ClusterController
from raftq.broker.server.controller.reconcile import Reconciler
from raftq.client.client import AsyncClient
from raftq.log.host import Member
from raftq.log.raft import Membership
from raftq.sim.environment.hardware import Hardware

IMPATIENT = replace(SHORT_LOGS, calm_us=3 * SECOND)
EVEN = ("a1", "a2", "b1", "b2", "c1", "c2")
UNEVEN = ("a1", "a2", "a3", "a4", "b1", "c1")


def client_address(name):
    return Address(name[0], 7400 + int(name[1]))


class SharedHosts(Growing):
    def __init__(self, *names, **options):
        super().__init__(*names, start=False, tuning=IMPATIENT, **options)
        for name in names:
            self.machines[name] = Hardware(self.loop, self.fabric, name, seed=1, host=name[0])
        self.start(*names)
        url = "raftq://" + ",".join(str(client_address(name)) for name in names)
        self.client = AsyncClient(url, outside=self.client_environment)
        self.admin = self.client.cluster
        self.call(self.client.list_queues())
        self.run(0.5)  # A queue is placed only on the groups that are active by then.
        self.call(self.client.create_queue("q", partitions=6))
        self.call(self.client.send_many("q", BODIES, keys=BODIES))

    def start(self, *names):
        members = tuple(Member(each, each[0], 7500 + int(each[1])) for each in self.names)
        for name in names:
            process, environment = self.machines[name].start()
            config = NodeConfig(name, client_address(name), members, tuning=self.tuning, **self.config)
            self.call(self._run(name, environment, config), process)

    @property
    def metadata(self):
        return self.nodes[self.leader(0)].metadata.machine

    def exposed(self):
        """The groups that the loss of one host would stop."""
        return [
            group
            for group, voters in enumerate(self.voters())
            if 2 * max(Counter(name[0] for name in voters).values()) >= len(voters)
        ]

    def wait_for_repair(self):
        for _ in range(60):
            self.run(1)
            if not self.exposed() and not self.metadata.settings.rebalancing:
                return
        raise AssertionError(self.voters())

    def check_nothing_moves(self):
        before = self.voters(), self.metadata.next_replica
        self.run(5)
        assert (self.voters(), self.metadata.next_replica) == before

    def kill_host(self, host):
        for name in [name for name in self.nodes if name[0] == host]:
            self.machines[name].power_loss()
            del self.nodes[name]

    def check_survives(self, host):
        self.kill_host(host)
        self.run(5)
        self.check_messages()
        self.call(self.client.create_queue("later"))
        assert self.failures == []


@contextmanager
def placed_blindly(names, *, auto_rebalance=True, **options):
    """A cluster as an earlier release leaves it."""
    states = ClusterController.node_states

    def without_hosts(controller, machine):
        return tuple(node._replace(host="") for node in states(controller, machine))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClusterController, "node_states", without_hosts)
        with SharedHosts(*names, **options) as world:
            world.call(world.admin.configure(auto_rebalance=auto_rebalance))
            world.run(2)
            assert world.exposed()
            patch.undo()
            yield world


@pytest.mark.parametrize(("names", "factor"), [(EVEN, 3), (EVEN, 5), (UNEVEN, 3)])
def test_a_new_cluster_is_safe_without_a_move(names, factor):
    with SharedHosts(*names, replication_factor=factor) as world:
        world.run(2)
        assert world.exposed() == []
        assert len(set(world.metadata.queue_by_name("q").groups)) == 6
        world.check_nothing_moves()
        world.check_survives("a")


@pytest.mark.parametrize("lost_counts", [0, 4])
def test_the_first_groups_are_completed_if_their_commands_are_lost(monkeypatch, lost_counts):
    report, lost = Reconciler._report, []

    def lossy(reconciler, key, command):
        if key == "groups" and len(lost) < lost_counts:
            lost.append(command)
        elif not isinstance(command, CreateGroup) or command.group < 3:
            report(reconciler, key, command)

    monkeypatch.setattr(Reconciler, "_report", lossy)
    with SharedHosts(*EVEN) as world:
        world.run(7)
        assert (len(world.voters()), world.exposed()) == (7, [])


def test_new_groups_and_removals_respect_hosts_without_automatic_rebalancing():
    with SharedHosts(*EVEN) as world:
        world.call(world.admin.configure(auto_rebalance=False))
        world.call(world.client.create_queue("own", partitions=3, dedicated=True))
        world.call(world.client.update_queue("own", partitions=5))
        assert (len(world.voters()), world.exposed()) == (12, [])
        world.remove("b1")
        assert world.exposed() == []


@pytest.mark.parametrize(("names", "seed"), [(EVEN, 1), (UNEVEN, 2)])
def test_an_existing_cluster_repairs_itself_through_crashes(names, seed):
    draw = random.Random(seed)
    with placed_blindly(names, seed=seed) as world:
        world.until(lambda: world.nodes["a1"].metadata.machine.settings.rebalancing, 30)
        for name in (world.leader(0), *draw.sample(names, 2)):
            world.kill(name)
            world.run(draw.random())
            world.start(name)
            world.run(draw.random())
        world.wait_for_repair()
        world.check_nothing_moves()
        world.check_survives("a")


def test_without_automatic_rebalancing_only_a_request_repairs():
    with placed_blindly(UNEVEN, auto_rebalance=False) as world:
        world.check_nothing_moves()
        assert 0 in world.exposed()
        world.grow()
        assert world.exposed() == []
        world.check_nothing_moves()


def test_a_replaced_node_takes_the_place_of_the_lost_one():
    with SharedHosts(*UNEVEN) as world:
        world.run(2)
        world.kill("b1")
        world.wipe("b1")
        world.start("b1")
        world.run(2)
        world.call(world.client.replace_node("b1"))
        world.run(6)
        world.wait_for_repair()
        world.check_survives("a")


@pytest.mark.parametrize("names", [EVEN, UNEVEN])
def test_one_host_acknowledges_nothing_after_a_long_outage_of_another(names):
    with SharedHosts(*names, groups=2) as world:
        world.call(world.admin.configure(down_timeout=3))
        world.kill_host("c")
        world.run(8)
        assert world.exposed() == []
        world.call(world.client.send("q", b"on two hosts"))
        world.kill_host("b")
        world.run(3)
        assert not any(group.leading for node in world.nodes.values() for group in node.host.groups.values())


def test_replicas_return_to_a_host_that_was_drained_while_it_was_down():
    with SharedHosts(*UNEVEN) as world:
        world.kill("c1")
        world.run(2)
        world.call(world.admin.drain("c1"))
        world.call(world.admin.wait("c1"))
        assert all("c1" not in voters for voters in world.voters())
        world.start("c1")
        world.call(world.admin.drain("c1", cancel=True))
        world.wait_for_repair()
        world.check_survives("a")


@pytest.mark.parametrize("is_drain", [False, True])
def test_a_move_to_a_host_that_fails_does_not_wait_for_it(is_drain):
    with SharedHosts(*EVEN, "a3", "b3", groups=1) as world:
        world.call(world.admin.configure(down_timeout=3, auto_rebalance=False))
        world.run(2)
        before = world.metadata.group(1).planned_nodes
        world.kill_host("c")
        world.run(1)
        moved = tuple(sorted({*before} ^ {"c1", "c2"}))
        world.nodes["a1"].reconciler._report("move", MoveGroup(group=1, nodes=moved))
        world.until(lambda: world.nodes["a1"].metadata.machine.group(1).target == moved)
        if is_drain:
            world.call(world.admin.drain(before[-1]))
        world.run(8)
        assert not world.metadata.group(1).is_changing
        assert (world.voters()[1] == before) is not is_drain
        world.check_messages()


def test_a_new_group_starts_without_a_host_that_fails():
    with SharedHosts(*EVEN, groups=1) as world:
        world.call(world.admin.configure(down_timeout=3))
        world.kill_host("c")
        world.run(1)
        world.nodes["a1"].reconciler._report("new", CreateGroup(nodes=("a1", "b1", "c1"), group=2))
        world.run(8)
        assert world.metadata.group(2).state == "active"


@pytest.mark.parametrize("number", [0, 1])
def test_a_host_may_fail_while_a_vote_moves_within_it(number):
    with SharedHosts(*EVEN, "a3", "b3", groups=1) as world:
        world.run(2)
        voters = world.voters()[number]
        hosts = Counter(name[0] for name in voters)
        host = max("ab", key=hosts.get)
        source = next(name for name in voters if name[0] == host)
        witness = next(name for name in voters if name[0] != host)
        raft = world.nodes[witness].host.groups[number].raft
        before = raft.membership.voters
        world.client_process.spawn(world.admin.drain(source))
        world.until(lambda: raft.membership.voters != before)
        assert number not in world.exposed()
        world.check_survives(host)


@pytest.mark.parametrize("number", [0, 1])
def test_a_joint_change_demotes_a_voter(number):
    with SharedHosts(*EVEN, groups=1) as world:
        world.run(2)
        source, *_, witness = world.voters()[number]
        raft = world.nodes[witness].host.groups[number].raft
        before = raft.membership.voters
        world.client_process.spawn(world.admin.drain(source))
        world.until(lambda: raft.membership.voters != before)
        demoted = set(raft.membership.learners) & set(raft.membership.outgoing)
        assert demoted


def test_a_move_can_be_cancelled_after_the_vote_has_moved(monkeypatch):
    report = Reconciler._report

    def without_promotions(reconciler, key, command):
        if not isinstance(command, ReplicasPromoted):
            report(reconciler, key, command)

    with SharedHosts(*EVEN, groups=1) as world:
        world.run(2)
        before = world.metadata.group(1)
        reconciler = world.nodes["a1"].reconciler
        moved = tuple(sorted({*before.planned_nodes} ^ {"a1", "a2"}))
        monkeypatch.setattr(Reconciler, "_report", without_promotions)
        reconciler._report("move", MoveGroup(group=1, nodes=moved))
        world.run(2)
        assert tuple(world.voters()[1]) == moved
        reconciler._report("cancel", MoveGroup(group=1, nodes=before.planned_nodes))
        world.run(1)
        monkeypatch.undo()
        world.run(2)
        assert world.metadata.group(1).nodes == before.nodes
        assert tuple(world.voters()[1]) == before.planned_nodes
        world.check_messages()


def test_a_replica_that_a_stale_leader_has_demoted_votes_again():
    with SharedHosts(*EVEN, groups=1) as world:
        world.run(2)
        group = world.nodes[world.leader(1)].host.groups[1]
        before = group.raft.membership
        demoted = next(each for each in before.voters if each != group.replica)
        others = tuple(each for each in before.voters if each != demoted)
        group.raft.propose_membership(Membership(others, (demoted,)))
        world.run(3)
        assert group.raft.membership == before


def test_a_move_keeps_its_voters_while_a_new_replica_is_replaced():
    with SharedHosts(*EVEN, groups=1) as world:
        world.call(world.admin.configure(auto_rebalance=False))
        world.run(2)
        before = world.metadata.group(1).planned_nodes
        moved = tuple(sorted({*before} ^ {"a1", "a2", "b1", "b2"}))
        world.kill(moved[0])
        reconciler = world.nodes["c1"].reconciler
        world.run(2)
        reconciler._report("move", MoveGroup(group=1, nodes=moved))
        world.run(1)
        lost = world.metadata.group(1).replica_on(moved[0])
        for kind in (ReplicaCreated, ReplicaLost):
            command = kind(group=1, replica=lost.replica, incarnation=lost.incarnation)
            reconciler._report(kind, command)
            world.run(1)
        assert moved[1] in world.voters()[1]
        assert set(world.voters()[1]) >= set(before)
        world.start(moved[0])
        world.run(3)
        assert world.voters()[1] == moved
