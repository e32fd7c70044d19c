"""The metadata log stays bounded, and everything that used to read it from the start still works."""

import asyncio
from dataclasses import replace

import pytest
from stored_levels import logs_held_at
from support.growing_world import Growing
from support.lost_majority import Offline, lose_all_but
from support.node_files import whats, written
from support.replacing import ask as ask_to_replace
from support.replacing import wiped
from support.server_world import CLIENT_PORT, SECOND, ServerCluster, read_bodies
from support.small_segments import SMALL
from support.stopped_cluster import stored_entries

from raftq.base.wire import cbor
from raftq.base.wire.frames import FrameKind
from raftq.broker.server.controller.queue_history import QueueHistoryController
from raftq.broker.server.controller.reconcile import Reconciler
from raftq.client.client import AsyncClient
from raftq.errors import QueueNotFound
from raftq.log.host import Group
from raftq.log.host.transport.repair_messages import EntriesRequest
from raftq.log.storage import snapshot_store
from raftq.log.storage.group_log import Condition
from raftq.past.catalog import read_catalog
from raftq.past.files import Files
from raftq.past.inventory import data_directories, local_nodes, scan
from raftq.past.lives import history
from raftq.past.states import queue_at
from raftq.past.verify import verify

TINY = replace(SMALL, snapshot_entries=20)


class Churning(Growing):
    """One queue group."""

    def __init__(self, *names):
        super().__init__(*names, groups=1, tuning=TINY)
        self.leader(1)

    def churn(self, rounds):
        wire = self.connect(self.leader(0))
        for _ in range(rounds):
            wire.create("scratch", audit_retention=0)
            wire.control(do="delete_queue", name="scratch", force=True)
        self.run(1.5)

    def pass_by(self, name, **config):
        """A queue gets a message and is deleted. Returns a time at which it had the message."""
        wire = self.connect(self.leader(0))
        wire.publish(wire.create(name, **config), [name.encode()])
        self.run(0.5)
        moment = self.machines["n1"].clock.wall() / SECOND
        self.run(0.5)
        wire.control(do="delete_queue", name=name, force=True)
        return moment

    def pin(self):
        """Audit retention keeps the queue group's log from being truncated."""
        wire = self.connect(self.leader(0))
        queue = wire.create("pinned")
        wire.publish(queue, [b"waiting"])
        return queue

    def unpin(self):
        self.connect(self.leader(0)).control(do="delete_queue", name="pinned", force=True)

    def restart(self):
        """One node after the other. Afterwards no truncated entry is cached in memory."""
        for name in list(self.nodes):
            self.kill(name)
            self.start(name)
            self.run(1.5)

    def base(self, name):
        return self.group(name, 0).log.compaction.base.index

    def metadata_files(self, name):
        disk = self.machines[name].disk
        return {each: len(disk.contents(each)) for each in disk.paths() if "group-0/" in each}

    def remembered(self):
        return set(self.nodes[self.leader(0)].metadata.machine.queue_history)

    def queue_names(self, name):
        reply = self.connect(name).control(do="list_queues")
        return [queue["name"] for queue in reply["queues"]]


def catalog(*paths):
    return read_catalog(scan(node, 0) for node in local_nodes(data_directories(paths)))


@pytest.fixture
def world():
    with Churning() as made:
        yield made


@pytest.fixture
def alone():
    with Churning("n1") as made:
        yield made


def test_disk_use_and_replay_stay_bounded_under_churn(alone):
    sizes = []
    for _ in range(4):
        alone.churn(60)
        log = alone.group("n1", 0).log
        sizes.append(sum(alone.metadata_files("n1").values()))
        assert log.last_index - log.first_index < 2 * TINY.snapshot_entries
        assert len(log.snapshots.good) == 2
        assert len(alone.remembered()) <= TINY.snapshot_entries
    assert max(sizes) <= min(sizes) + 2 * TINY.sizes.segment_bytes_first


def test_snapshots_are_rarer_with_many_queues_and_still_truncate_the_log(alone, monkeypatch):
    monkeypatch.setattr("raftq.broker.metadata.machine._SPACING_QUEUES", 2)
    for name in "abcd":
        alone.connect().create(name)
    alone.churn(60)
    log, interval = alone.group("n1", 0).log, 4 * TINY.snapshot_entries
    newest = log.last_index - log.last_index % interval
    assert [meta.index for meta in log.snapshots.good] == [newest - interval, newest]
    assert alone.base("n1") == newest - interval


def test_a_deleted_queue_is_known_exactly_while_a_queue_log_refers_to_it(world, tmp_path):
    world.pin()
    first = world.pass_by("jobs", delivery_limit=7)
    second = world.pass_by("jobs", partitions=1)
    world.churn(20)
    assert all(world.base(name) > 40 for name in world.names)
    kept = written(world, tmp_path / "kept")
    assert verify([kept]).verdict(allow_partial=False) == "passed"
    found = catalog(kept)
    assert found.queue_id("jobs") == 3
    assert (found.queues[2].config["delivery_limit"], found.queues[2].groups) == (7, (1,))
    files = Files(kept)
    for moment, number in ((first, 2), (second, 3)):
        assert asyncio.run(files.queue("jobs", int(moment * SECOND))).id == number
        assert asyncio.run(queue_at(files, "jobs", time=moment))[0].next_offset == 1
    with pytest.raises(QueueNotFound, match="at that time"):
        asyncio.run(queue_at(files, "jobs", time=second + 0.7))
    assert whats(asyncio.run(history(files, "jobs", 0))) == ["published", "unsubscribed"]

    world.unpin()
    world.churn(25)
    assert not {2, 3} & world.remembered()
    world.churn(12)
    assert "jobs" not in catalog(written(world, tmp_path / "later")).names.values()


def test_an_earlier_time_shows_the_partitions_of_that_time(alone, tmp_path):
    alone.pin()
    before = alone.machines["n1"].clock.wall() / SECOND
    alone.run(1)
    alone.connect().control(do="update_queue", name="pinned", config={"partitions": 3})
    alone.run(1)
    after = alone.machines["n1"].clock.wall() / SECOND
    alone.churn(15)
    assert alone.base("n1") > 20
    files = Files(written(alone, tmp_path))
    found = [len(asyncio.run(queue_at(files, "pinned", time=each))) for each in (before, after)]
    assert found == [1, 3]


def test_a_follower_far_behind_catches_up_and_its_files_keep_their_names(world, tmp_path):
    away = next(name for name in world.names if name != world.leader(0))
    world.pass_by("early")
    world.run(1)
    world.kill(away)
    world.leader(1)
    world.churn(35)
    assert 1 not in world.remembered()
    assert catalog(written(world, tmp_path)).names[1] == "early"
    queue = world.pin()
    world.restart()
    world.start(away)
    world.until(lambda: world.digests_agree(0))
    assert world.base(away) > 40
    assert world.nodes[away].metadata.group_of(queue["id"], 0) == 1
    world.churn(30)
    leader = world.metadata_files(world.leader(0))
    assert len(world.metadata_files(away)) <= len(leader) + 2


def test_an_idle_leader_survives_a_request_for_truncated_entries(world):
    world.churn(30)
    name = world.leader(0)
    leader = world.group(name, 0)
    assert leader.log.first_index > 2
    world.until(lambda: leader.raft.log_time() - leader.raft.log.last_log_time > SECOND, 30)
    peer = next(replica for replica in leader.nodes if replica != leader.replica)
    request = EntriesRequest(sender=peer, to=leader.replica, number=1, first=1, last=1)
    world.machines[name].process.call(leader.maintenance.repair.step, request)
    world.run(1)
    assert leader.quarantined is None
    assert leader.leading


def test_a_snapshot_without_entries_after_it_reaches_the_routing_tables(world):
    away = next(name for name in world.names if name != world.leader(0))
    world.kill(away)
    world.leader(1)
    world.churn(15)
    queue = world.pin()
    world.restart()
    wire, log = world.connect(world.leader(0)), world.group(world.leader(0), 0).log
    while log.last_index % TINY.snapshot_entries:
        wire.control(do="configure_cluster", max_moves=log.last_index)
    world.run(0.5)
    for _ in ("installed from the leader", "loaded from the disk"):
        world.start(away)
        world.run(2)
        assert world.group(away, 0).log.snapshot.index == log.last_index
        assert world.nodes[away].metadata.group_of(queue["id"], 0) == 1
        world.kill(away)


def test_nodes_join_and_are_replaced_after_truncation(world):
    world.pin()
    world.churn(20)
    world.restart()
    world.admin = AsyncClient(f"raftq://n1:{CLIENT_PORT}", outside=world.client_environment).cluster
    wiped(world, "n3")
    ask_to_replace(world, "n3")
    world.until(lambda: len(world.nodes["n3"].host.groups) == 2 and world.digests_agree(1), 20)
    world.grow("n4")
    world.run(1)
    assert len({world.group(name, 0).machine.digest() for name in world.nodes}) == 1
    for name in ("n3", "n4"):
        assert world.base(name) > 40
        assert world.queue_names(name) == ["pinned"]


@pytest.mark.parametrize("lost", ["snapshots", "entries"])
def test_a_truncated_replica_is_repaired(world, lost):
    world.pin()
    world.churn(30)
    victim = next(name for name in world.names if name != world.leader(0))
    log = world.group(victim, 0).log
    target = b"".join(log.entries(log.first_index + 2, log.last_index, 1)[0].vectors)
    world.kill(victim)
    disk = world.machines[victim].disk
    for path in world.metadata_files(victim):
        if lost == "snapshots" and "snapshot" in path:
            disk.flip_bit(path, len(disk.contents(path)) - 20)
        elif lost == "entries" and (position := disk.contents(path).find(target)) >= 0:
            disk.flip_bit(path, position + len(target) - 1)
    world.start(victim)
    replica = world.group(victim, 0)
    replica.maintenance.repair.scrubber.begin(world.machines[victim].clock.monotonic())
    world.until(lambda: replica.log.condition is Condition.DAMAGED)
    world.until(lambda: replica.log.condition is Condition.OK and world.digests_agree(0), 30)
    assert world.nodes[victim].metadata.group_of(1, 0) == 1


@pytest.mark.parametrize("snapshots", ["has none", "has one"])
def test_an_idle_follower_gets_past_a_hole_that_its_peers_have_truncated(world, snapshots, monkeypatch):
    victim = next(name for name in world.names if name != world.leader(0))
    replica, machine = world.group(victim, 0), world.machines[victim]
    log = replica.log
    with monkeypatch.context() as patch:
        patch.setattr(replica.snapshotter, "_begin", lambda *_: None)  # As on a full disk.
        world.churn(15)
    if snapshots == "has one":
        machine.process.call(replica.snapshotter.take_now)
        world.run(0.5)
    assert world.base(victim) < 10 < world.base(world.leader(0))
    stored = stored_entries(machine.disk, "group-0")
    path, position, entry = next(each for each in stored if each[2].index == 10)
    machine.disk.flip_bit(path, position + entry.size - 1)
    machine.process.call(log.record_damage, 10, 10, "a flipped bit")
    assert log.holes
    world.until(lambda: log.condition is Condition.OK and not replica.raft.log.damaged)
    world.kill(victim)
    world.start(victim)
    assert world.group(victim, 0).log.condition is Condition.OK
    world.churn(15)
    world.until(lambda: world.digests_agree(0))


def test_a_cluster_is_recovered_from_a_truncated_log(world, tmp_path):
    queue = world.pin()
    world.pass_by("jobs")
    world.churn(20)
    assert world.base("n1") > 40
    lose_all_but(world, "n1")
    offline = Offline(world, "n1")
    offline.decide([0, 1])
    offline.finish()
    world.start("n1")
    assert world.leader(1) == "n1"
    assert read_bodies(world.connect().read(queue)) == [b"waiting"]
    for name in ("n2", "n3"):
        world.start(name)
        ask_to_replace(world, name)
    world.until(lambda: all(len(node.host.groups) == 2 for node in world.nodes.values()), 20)
    world.churn(12)
    world.until(lambda: world.digests_agree(0) and world.digests_agree(1))
    assert catalog(written(world, tmp_path) / "n3").names[2] == "jobs"


def test_queues_deleted_before_an_upgrade_are_kept_and_then_forgotten(tmp_path, monkeypatch):
    with logs_held_at(2, groups={0}), monkeypatch.context() as patch:
        patch.setattr(Reconciler, "_with_index", lambda _self, report, _group: report)
        patch.setattr(QueueHistoryController, "_round", lambda *_: asyncio.sleep(0))
        world = Churning()
        world.pin()
        moment = world.pass_by("jobs", delivery_limit=7)
        world.churn(20)
    with world:
        assert not any(map(world.base, world.names))
        assert not world.remembered()
        world.restart()
        world.until(lambda: all(world.base(name) > 40 for name in world.names))
        world.run(2)
        kept = written(world, tmp_path)
        assert catalog(kept).queues[2].config["delivery_limit"] == 7
        assert asyncio.run(queue_at(Files(kept), "jobs", time=moment))[0].next_offset == 1
        world.unpin()
        world.churn(25)
        assert not set(range(2, 23)) & world.remembered()


def create_at_once(world, names):
    """The commands share a few entries."""
    wire = world.connect(world.leader(0))
    requests = [{"do": "create_queue", "name": name, "config": {"partitions": 1}} for name in names]
    for heard in [wire.ask(FrameKind.CONTROL, cbor.encode(each)) for each in requests]:
        wire.reply(heard)


def test_few_entries_with_many_commands_are_not_replayed(alone):
    create_at_once(alone, [f"q{number}" for number in range(60)])
    alone.run(0.5)
    group = alone.group("n1", 0)
    assert 0 < group.log.snapshot.index <= group.applied_index < TINY.snapshot_entries


def test_the_log_is_truncated_although_only_the_newest_snapshots_are_kept(alone, monkeypatch):
    monkeypatch.setattr(snapshot_store, "OLD_SNAPSHOTS_BYTES", 0)
    for turn in range(25):
        create_at_once(alone, [f"q{turn}-{number}" for number in range(12)])
    alone.run(1.5)
    assert alone.base("n1") >= alone.group("n1", 0).applied_index - 2 * TINY.snapshot_entries > 0
    alone.restart()
    assert len(alone.queue_names("n1")) == 300


def test_a_replica_catches_up_in_steps_but_replays_its_own_log_at_once(monkeypatch):
    def most_entries_per_iteration():
        applied.clear()
        world.start("n3")
        world.run(2)
        return max(applied)

    def counted(group):
        before = group.applied_index
        iterate(group)
        if group.group == 0 and group.nodes[group.replica] == "n3":
            applied.append(group.applied_index - before)

    applied, iterate = [], Group.iterate
    monkeypatch.setattr(Group, "iterate", counted)
    monkeypatch.setattr("raftq.log.host.ready_steps._APPLY_ENTRIES", 4)
    with ServerCluster(groups=1) as world:
        world.leader(1)
        world.run(2)
        world.kill("n3")
        world.run(2)
        wire = world.connect(world.leader(0))
        for number in range(20):
            wire.create(f"q{number}", partitions=1)
        before = world.group(world.leader(0), 0).applied_index - 40
        assert most_entries_per_iteration() <= before
        world.kill("n3")
        assert most_entries_per_iteration() >= 40


def test_a_deleted_queue_leaves_nothing_in_the_index_of_work(alone):
    alone.churn(3)
    assert alone.nodes["n1"].metadata.machine._index.waiting_for(1) == []
