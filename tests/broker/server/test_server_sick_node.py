"""One sick node heals or steps aside by itself, and says so if it waits for space."""

import random
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count

import pytest
from any_node import begun, publish_somewhere
from support.recovery_world import Disaster
from support.replacing import has_replaced
from support.secured_world import SecuredWorld
from support.server_world import NAMES, SECOND, ServerCluster, read_bodies

from raftq.base.limits import KIB
from raftq.broker.server.controller.starvation import LASTING_US
from raftq.broker.server.replicas.manifest import move_aside, moved_aside
from raftq.broker.server.replicas.store import ReplicaStore
from raftq.embedded.readiness import not_ready
from raftq.log.host.tuning import Tuning
from raftq.log.storage.segment import is_segment
from raftq.log.storage.sizes import Sizes
from raftq.sim.environment.disk import UNLIMITED_BYTES, SimulatedCrash
from raftq.sim.environment.throttle import CpuThrottle
from raftq.sim.faults.corruption import stored_units

SMALL = Tuning(
    sizes=Sizes(segment_bytes_first=16 * KIB, segment_bytes_max=64 * KIB, reserve_bytes=64 * KIB, pressed_bytes=0)
)
TRUNCATING = replace(SMALL, snapshot_entries=20, log_entries=60, retention_us=SECOND // 2)
"""Old messages move to kept files, and the log's first segments are deleted."""
BODIES = [b"%03d" % number + bytes(10 * KIB) for number in range(200)]


def filled(world):
    """A queue with a backlog in group 1, which n1 leads."""
    queue = world.connect().create("q", partitions=1)
    lead(world, "n1")
    wire = world.connect("n1")
    for body in BODIES:
        wire.publish(queue, [body])
        world.run(0.02)
    world.run(3)
    return queue


def lead(world, name):
    for number in list(world.nodes[name].host.groups):
        if (leader := world.leader(number)) != name:
            world.machines[leader].process.call(world.group(leader, number).transfer, name)
            world.until(lambda number=number: world.group(name, number).leading)


def files_of(disk, group=1):
    return [path for path in disk.paths() if path.startswith(f"group-{group}/")]


def segments_of(disk, group=1):
    return [path for path in files_of(disk, group) if is_segment(path.partition("/")[2])]


def cut_tail(disk, group=1, size=4 * KIB):
    newest = max(path for path in segments_of(disk, group) if any(disk.contents(path)))
    disk.truncate(newest, max(len(disk.contents(newest).rstrip(b"\0")) - size, 0))


def lose_newest_segment(disk):
    disk.lose_file(max(segments_of(disk)))


def halve_all_but_newest_segment(disk):
    newest = max(segments_of(disk))
    for path in files_of(disk):
        if path != newest:
            disk.truncate(path, len(disk.contents(path)) // 2)


def halve_small_files(disk):
    for path in files_of(disk):
        if len(disk.contents(path)) < 8 * KIB:
            disk.truncate(path, len(disk.contents(path)) // 2)


def _followers(world):
    replicas = [node.host.groups[1] for node in world.nodes.values() if 1 in node.host.groups]
    return [follower for each in replicas for follower in each.raft.status().followers]


def until_healed(world, name):
    def is_healed():
        group = world.nodes[name].host.groups.get(1)
        if group is None or group.maintenance.repair.health or not_ready(world.nodes[name]):
            return False
        return group.raft.membership.is_voter(group.replica) and all(each.keeps_up for each in _followers(world))

    world.until(is_healed, 60)


def assert_serves_all(world, name, queue):
    """It leads with the vote of only one other node, and has every message."""
    lead(world, name)
    world.kill("n1")
    wire, bodies = world.connect(name), []
    wire.publish(queue, [b"last"])
    while len(bodies) <= len(BODIES):
        bodies += read_bodies(wire.read(queue, len(bodies)))
    assert bodies == [*BODIES, b"last"]
    assert world.failures == []


@pytest.mark.parametrize("tuning", [SMALL, TRUNCATING], ids=["whole", "truncated"])
@pytest.mark.parametrize("damage", [cut_tail, lose_newest_segment])
def test_a_replica_that_lost_its_tail_heals_on_a_disk_that_is_four_fifths_full(tuning, damage):
    with ServerCluster(groups=1, tuning=tuning) as world:
        queue = filled(world)
        old = world.kill("n3").host.groups[1].replica
        for machine in map(world.machines.get, NAMES):
            machine.disk.capacity_bytes = machine.disk.used_bytes * 5 // 4
        damage(disk := world.machines["n3"].disk)
        world.start("n3")
        world.until(lambda: has_replaced(world, "n3", 1, [old]), 20)
        until_healed(world, "n3")
        assert moved_aside(disk) == []
        successor = world.kill("n3").host.groups[1].replica
        world.start("n3")
        until_healed(world, "n3")
        assert world.group("n3", 1).replica == successor
        assert_serves_all(world, "n3", queue)


def test_an_inherited_log_elects_no_leader_that_lacks_what_it_has_lost():
    with ServerCluster(groups=1, tuning=SMALL) as world:
        queue = filled(world)
        world.kill("n2")
        world.connect("n1").publish(queue, [b"on n1 and n3" + bytes(8 * KIB)])
        world.run(3)
        old = world.kill("n3").host.groups[1].replica
        cut_tail(world.machines["n3"].disk)
        world.kill("n1")
        world.start("n2", "n3")
        world.run(10)
        assert not any(world.group(name, 1).leading for name in ("n2", "n3"))
        world.start("n1")
        world.until(lambda: has_replaced(world, "n3", 1, [old]), 20)
        until_healed(world, "n3")
        [body] = read_bodies(world.connect(world.leader(1)).read(queue, len(BODIES)))
        assert body.startswith(b"on n1 and n3")


def test_the_old_id_never_votes_after_a_crash_at_any_step_of_the_inheritance(monkeypatch):
    with ServerCluster(groups=1, tuning=SMALL) as world:
        begun(world, partitions=1)
        world.run(3)
        node, old = world.nodes["n3"], world.group("n3", 1).replica
        machine = node.metadata.machine
        [work] = machine.work_for_node("n3", node.host.identity.incarnation).run
        successor, store, disk = work._replace(replica=77), node.replicas, node.environment.disk
        store.mark_state_lost(1)
        assert store.create(successor) is None
        steps = []

        def check(*step):
            steps.append(step)
            stored = type(store)(node.context, node, is_led=lambda _: True, fail=pytest.fail)
            assert stored._manifest[1].replica != old or "amnesiac" in disk.names("group-1")

        monkeypatch.setattr(disk, "cut", check)
        assert store.create(successor)
        assert ("remove", "group-1/amnesiac") in steps
        assert store.run(successor)
        assert world.group("n3", 1).raft.last_index > 0
        assert not world.group("n3", 1).raft.may_campaign


@pytest.mark.parametrize("tuning", [SMALL, TRUNCATING], ids=["whole", "truncated"])
@pytest.mark.parametrize("damage", [halve_small_files, halve_all_but_newest_segment])
def test_a_replica_whose_small_files_are_all_damaged_heals(tuning, damage):
    with ServerCluster(groups=1, tuning=tuning) as world:
        queue = filled(world)
        world.kill("n3")
        damage(disk := world.machines["n3"].disk)
        world.start("n3")
        until_healed(world, "n3")
        assert moved_aside(disk) == []
        assert_serves_all(world, "n3", queue)


@pytest.mark.parametrize("queues", [1, 60])
def test_the_metadata_replica_is_repaired_when_all_but_its_newest_segment_is_damaged(queues):
    with ServerCluster(groups=1, tuning=TRUNCATING) as world:
        wire = world.connect()
        for number in range(queues):
            wire.create(f"q{number}", partitions=1)
        world.run(3)
        world.kill("n3")
        world.start("n3")  # It begins a new segment.
        wire.create("last", partitions=1)
        world.run(3)
        world.kill("n3")
        disk = world.machines["n3"].disk
        paths = [path for path in disk.paths() if path.startswith("group-0/")]
        newest = max(path for path in paths if is_segment(path.partition("/")[2]))
        for path in paths:
            if path != newest:
                disk.truncate(path, min(len(disk.contents(path)) // 2, 20))
        world.start("n3")
        until_healed(world, "n3")
        world.until(lambda: not world.group("n3", 0).maintenance.repair.health and world.digests_agree(0), 30)
        assert world.group("n3", 0).raft.may_campaign


def test_a_log_that_loses_state_again_at_once_is_moved_aside():
    with ServerCluster(groups=1, tuning=SMALL) as world:
        begun(world, partitions=1)
        lead(world, "n1")
        for directories in (0, 1):
            replica = world.group("n3", 1)
            replica.raft.may_vote = False
            replica.wake_for_maintenance()
            world.until(lambda replica=replica: has_replaced(world, "n3", 1, [replica.replica]), 20)
            until_healed(world, "n3")
            assert len(moved_aside(world.machines["n3"].disk)) == directories


def test_a_replica_beyond_repair_is_kept_while_its_group_has_no_leader():
    with ServerCluster(groups=1, tuning=TRUNCATING) as world:
        filled(world)
        old = world.kill("n3").host.groups[1].replica
        halve_all_but_newest_segment(world.machines["n3"].disk)
        world.kill("n1")
        world.start("n3")
        world.run(20)
        assert world.group("n3", 1).quarantined
        assert world.group("n3", 1).replica == old
        world.start("n1")
        until_healed(world, "n3")


def test_a_rebuild_that_waits_for_space_says_so_on_every_node():
    with ServerCluster(groups=1, tuning=TRUNCATING) as world:
        queue = filled(world)
        world.kill("n3")
        disk = world.machines["n3"].disk
        disk.capacity_bytes = disk.used_bytes * 5 // 4
        move_aside(disk, 1, 1)
        [aside] = moved_aside(disk)
        world.start("n3")
        world.run(20)
        [reason] = [each for each in not_ready(world.nodes["n3"]) if "waits for disk space" in each]
        assert aside in reason
        for name in NAMES:
            assert reason in world.connect(name).control(do="status")["warnings"]
        disk.capacity_bytes = UNLIMITED_BYTES
        until_healed(world, "n3")
        world.until(lambda: not world.nodes["n1"].stats.space_waits())
        assert_serves_all(world, "n3", queue)


def test_a_full_disk_alone_leaves_a_node_ready_for_consumers():
    with ServerCluster(groups=1, tuning=SMALL) as world:
        begun(world, partitions=1)
        disk = world.machines["n3"].disk
        disk.capacity_bytes = disk.used_bytes + 48 * KIB
        world.until(lambda: world.group("n3", 1).log.is_full)
        world.run(3)
        assert not_ready(world.nodes["n3"]) == []


# --- The metadata group ---------------------------------------------------------------------------


def cut_all_tails(disk):
    cut_tail(disk, 0, KIB)
    cut_tail(disk, 1)


def ruin_metadata(disk):
    """Without its first unit, and with nothing but its segments, the log does not know its members."""
    first = min(segments_of(disk, 0))
    unit = next(iter(stored_units(disk, first)))
    disk.flip_bit(first, unit.header.position + 20)
    for path in sorted(set(files_of(disk, 0)) - set(segments_of(disk, 0))):
        disk.lose_file(path)


def until_replaced(world, name, old):
    """Until the node is ready, and a successor of its replica `old` of group 0 votes in that one's place."""

    def is_replaced():
        if not has_replaced(world, name, 0, [old]):
            return False
        record = world.nodes[name].metadata.machine.group(0)
        return not record.leaving and world.group(name, 0).raft.membership.voters == tuple(sorted(record.nodes))

    world.until(is_replaced, 60)
    until_healed(world, name)


@pytest.mark.parametrize("tuning", [SMALL, TRUNCATING], ids=["whole", "truncated"])
@pytest.mark.parametrize("level", [9, 10])
def test_a_node_whose_logs_all_lose_their_tails_heals_in_place_again_and_again(tuning, level):
    with ServerCluster(groups=1, tuning=tuning, max_feature_level=level) as world:
        queue = filled(world)
        for name in ("n3", "n2", "n3"):
            old = world.kill(name).host.groups[0].replica
            disk = world.machines[name].disk
            disk.capacity_bytes = disk.used_bytes * 5 // 4
            cut_all_tails(disk)
            world.start(name)
            assert not world.group(name, 0).raft.may_vote
            until_replaced(world, name, old)
            assert moved_aside(disk) == []
            world.run(3)
        successor = world.kill("n3").host.groups[0].replica
        world.start("n3")
        until_healed(world, "n3")
        assert world.group("n3", 0).replica == successor
        assert_serves_all(world, "n3", queue)
        world.connect("n3").create("later", partitions=1)


def test_a_metadata_replica_beyond_repair_is_replaced_and_the_queue_groups_stay():
    with ServerCluster(groups=1, tuning=SMALL) as world:
        queue = filled(world)
        old, kept = (group.replica for group in world.kill("n3").host.groups.values())
        ruin_metadata(disk := world.machines["n3"].disk)
        world.start("n3")
        assert world.group("n3", 0).quarantined
        until_replaced(world, "n3", old)
        assert world.group("n3", 1).replica == kept
        assert moved_aside(disk) == []
        assert_serves_all(world, "n3", queue)


def test_a_metadata_replica_is_replaced_in_a_secured_cluster():
    with SecuredWorld(groups=1, tuning=SMALL) as world:
        old = world.kill("n3").host.groups[0].replica
        ruin_metadata(world.machines["n3"].disk)
        world.start("n3")
        until_replaced(world, "n3", old)
        assert world.call(lambda client: client.whoami(), node="n3").name == "admin"


def test_the_metadata_replica_that_a_forced_recovery_has_made_is_replaced_like_any_other():
    with Disaster(3) as world:
        world.send()
        world.run(1)
        world.lose("n2", "n3")
        world.follow_runbook(["n2", "n3"])
        world.run(20)
        old = world.group("n1", 0).replica
        world.kill("n1")
        cut_tail(world.machines["n1"].disk, 0, KIB)
        world.start("n1")
        until_replaced(world, "n1", old)
        assert world.nodes["n1"].replicas.recovered() == {}
        world.check_works()


def test_a_majority_of_metadata_replicas_that_lost_state_waits_for_the_operator():
    with ServerCluster(groups=1, tuning=SMALL) as world:
        begun(world, partitions=1)
        world.run(3)
        old = {name: world.kill(name).host.groups[0].replica for name in ("n2", "n3")}
        for name in old:
            cut_tail(world.machines[name].disk, 0, KIB)
        world.start(*old)
        world.run(20)
        assert {name: world.group(name, 0).replica for name in old} == old
        assert not any(world.group(name, 0).leading for name in NAMES)
        assert not any(world.group(name, 0).raft.may_vote for name in old)


def test_a_node_keeps_its_view_of_the_metadata_while_a_new_replica_catches_up():
    with ServerCluster(groups=1, tuning=SMALL) as world:
        begun(world, partitions=1)
        lead(world, "n1")
        node = world.nodes["n3"]
        versions = [node.metadata.machine.version]
        # The second time, the log is moved aside and the successor starts empty.
        for directories in (0, 1):
            replica = world.group("n3", 0)
            replica.raft.may_vote = False

            def has_left(old=replica.replica):
                versions.append(node.metadata.machine.version)
                return old not in node.metadata.machine.group(0).nodes

            node.events.metadata_changed.listen(has_left)
            world.until(has_left, 20)
            until_replaced(world, "n3", replica.replica)
            assert len(moved_aside(world.machines["n3"].disk)) == directories
        assert versions == sorted(versions)
        assert node.metadata.machine is world.group("n3", 0).machine


@pytest.mark.parametrize("is_usable", [True, False], ids=["inherited", "moved aside"])
@pytest.mark.parametrize("is_power_lost", [False, True], ids=["killed", "power lost"])
def test_a_node_heals_after_a_crash_at_any_step_of_the_succession(is_usable, is_power_lost, monkeypatch):
    if not is_usable:
        monkeypatch.setattr(ReplicaStore, "_prepare_for_heir", lambda *_: False)
    with ServerCluster(groups=1, tuning=SMALL) as world:
        begun(world, partitions=1)
        machine = world.machines["n3"]
        for step in count(1):
            lead(world, "n1")
            world.kill("n3")
            world.start("n3")  # A process passes a log on only once.
            node, replica = world.nodes["n3"], world.group("n3", 0)
            replica.raft.may_vote = False
            world.until(lambda node=node: 0 not in node.host.groups)
            machine.disk.crash_at = machine.disk.operations + step
            with suppress(SimulatedCrash):
                world.until(partial(has_replaced, world, "n3", 0, [replica.replica]))
            machine.disk.crash_at = 0
            if 0 in node.host.groups:
                break
            world.kill("n3")
            if is_power_lost:
                machine.power_loss()
            world.start("n3")
            restarted = world.group("n3", 0)
            assert restarted.replica != replica.replica or not restarted.raft.may_vote
            until_replaced(world, "n3", replica.replica)
        assert step > 10
        assert world.failures == []


# --- Starved leaders ------------------------------------------------------------------------------


def throttle(world, name, *, share, period=1.0, after=0.0):
    """Lets the node run for this share of each period."""
    limit = CpuThrottle(world.loop, world.machines[name])
    burst = int(share * period * SECOND)
    limit.start_bursts(burst_us=burst, gap_us=int(period * SECOND) - burst, after_us=int(after * SECOND))
    return limit


def led_by(world, name):
    return [number for number, group in world.nodes[name].host.groups.items() if group.leading]


def terms(world):
    return {number: group.raft.term for number, group in world.nodes["n1"].host.groups.items()}


@pytest.mark.parametrize("period", [0.1, 0.3])
def test_a_starved_leader_hands_over_and_gets_nothing_back(period):
    with ServerCluster(groups=2) as world:
        queue = begun(world)
        lead(world, "n1")
        throttle(world, "n1", share=0.1, period=period, after=0.013)
        world.until(lambda: not led_by(world, "n1"), 20)
        world.run(2)
        before = terms(world)
        world.run(30)
        assert terms(world) == before
        publish_somewhere(world, queue)


@pytest.mark.parametrize("shares", [(0.1, 0.1, 0.1), (0.3, 0.5, 0.5)])
def test_leaders_stay_where_all_nodes_are_short_of_cpu(shares):
    with ServerCluster(groups=1) as world:
        begun(world, partitions=1)
        lead(world, "n1")
        draw = random.Random(1)
        for name, share in zip(NAMES, shares, strict=True):
            throttle(world, name, share=share, period=0.15, after=draw.random())
        before = terms(world)
        world.run(40)
        assert any(each.kind == "process" for each in world.nodes["n1"].host.slowness())
        assert terms(world) == before


def test_a_group_whose_work_starves_any_leader_does_not_go_round():
    with ServerCluster(groups=1) as world:
        begun(world, partitions=1)
        leaders = []
        for _ in range(3):
            leaders.append(leader := world.leader(1))
            limit = throttle(world, leader, share=0.1, period=0.15)
            world.run(4 * LASTING_US / SECOND)
            limit.end_bursts()
        assert len(set(leaders)) == 3
        assert world.leader(1) == leaders[-1]
