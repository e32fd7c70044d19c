"""What is settled goes, what is not stays: on the disks of three nodes, and for one that was away."""

from dataclasses import replace

import pytest
from support.server_world import ServerCluster, read_bodies
from support.small_segments import COUNT, FILLING, KIB, SMALL, body, come_and_go, consume, publish

from raftq.log.storage.group_log import Condition


@pytest.fixture
def world():
    with ServerCluster(groups=1, tuning=SMALL) as made:
        made.leader(1)
        yield made


def log_bytes(world, name):
    disk = world.machines[name].disk
    return sum(
        len(disk.contents(path))
        for path in disk.paths()
        if path.startswith("group-1/") and path.endswith(".log") and "spare" not in path
    )


def test_one_old_message_pins_itself_and_not_what_came_after_it(world):
    wire = world.connect()
    queue = wire.create("jobs", audit_retention=0)
    session = wire.open_session(1)
    publish(wire, queue, range(COUNT))
    before = log_bytes(world, "n1")
    assert before > COUNT * len(FILLING)
    consume(wire, session, queue, keep={0})
    come_and_go(world, wire, session, queue)
    for name in world.names:
        after = log_bytes(world, name)
        assert after < before / 4, (name, before, after)
        assert world.group(name, 1).log.condition is Condition.OK
        assert world.group(name, 1).machine.released[0] > COUNT
    assert read_bodies(wire.read(queue, 0, max_bytes=1)) == [body(0)]
    wire.control(do="purge_queue", name="jobs")
    world.until(lambda: world.digests_agree(1))


def test_a_follower_with_little_room_frees_space_that_its_leader_keeps():
    sizes = replace(SMALL.sizes, pressed_bytes=8 * KIB * KIB)
    with ServerCluster(groups=1, tuning=replace(SMALL, sizes=sizes)) as world:
        leader = world.leader(1)
        wire = world.connect()
        queue = wire.create("jobs")
        session = wire.open_session(1)
        publish(wire, queue, range(COUNT))
        consume(wire, session, queue)
        before = log_bytes(world, leader)
        follower = next(name for name in world.names if name != leader)
        disk = world.machines[follower].disk
        disk.capacity_bytes = disk.used_bytes + 4 * KIB * KIB
        come_and_go(world, wire, session, queue)
        world.until(lambda: log_bytes(world, follower) < before / 4)
        assert world.leader(1) == leader
        assert log_bytes(world, leader) >= before


def test_settled_messages_are_compacted_and_the_first_offset_advances(world):
    wire = world.connect()
    queue = wire.create("jobs", audit_retention=0)
    session = wire.open_session(1)
    publish(wire, queue, range(COUNT))
    consume(wire, session, queue)
    come_and_go(world, wire, session, queue)
    for name in world.names:
        group = world.group(name, 1)
        released, chain = group.machine.released
        assert group.log.compaction.base.index == released > COUNT
        assert group.log.compaction.base.chain == chain
        assert log_bytes(world, name) < 100 * len(FILLING)
    found = wire.control(do="describe_queue", name="jobs")["partitions"][0]
    assert found["first_offset"] >= COUNT
    reply = wire.read(queue, 0)
    assert reply.first_offset >= COUNT


def test_a_node_that_was_away_gets_the_snapshot_and_what_is_live_before_it(world):
    wire = world.connect(world.leader(1))
    queue = wire.create("jobs", audit_retention=0)
    session = wire.open_session(1)
    publish(wire, queue, range(10))
    away = next(name for name in world.names if name != world.leader(1))
    world.kill(away)
    publish(wire, queue, range(10, COUNT))
    live = {3, 50, 51, 200}
    consume(wire, session, queue, keep=live)
    come_and_go(world, wire, session, queue)
    log = world.group(world.leader(1), 1).log
    packed = log.first_index - 1
    assert packed > 20, "what it missed is not whole any more"
    for name in world.nodes:  # A leader would send the entries that it still has in memory.
        core = world.group(name, 1).raft
        core.log._bytes += 1 << 30
        core.log.evict(core.applied_index)
        core.log._bytes -= 1 << 30
    world.start(away)
    late = world.group(away, 1)
    world.until(lambda: world.digests_agree(1) and not late.maintenance.repair.health, 30)
    assert late.log.first_index > packed, "it began again with a snapshot"
    compaction = late.log.compaction
    world.until(lambda: compaction.base.index == min(late.machine.released[0], compaction.bound))
    assert late.log.holes == []
    for offset in live:
        (stored,) = late.log.batches(queue["id"], 0, offset, offset + 1, 1)
        assert bytes(stored.data).endswith(body(offset))
    world.until(lambda: late.log.condition is Condition.OK)
    world.run(1)  # Until it has stored that its old messages are complete.
    world.kill(world.leader(1))
    world.leader(1)
    world.kill(away)
    world.start(away)
    late = world.group(away, 1)
    assert late.log.condition is Condition.OK
    assert late.log.holes == []


def test_a_log_forgets_what_is_too_much(world):
    wire = world.connect()
    queue = wire.create("events", retain_bytes=40 * len(FILLING), audit_retention=0)
    publish(wire, queue, range(COUNT))
    world.run(6)
    reply = wire.read(queue, 0)
    assert COUNT - 40 <= reply.first_offset < COUNT - 30
    read = read_bodies(wire.read(queue, reply.first_offset, max_bytes=1))
    assert read == [body(reply.first_offset)]
    found = wire.control(do="describe_queue", name="events")["partitions"][0]
    assert found["first_offset"] == reply.first_offset
    assert world.digests_agree(1)


def test_a_log_forgets_what_is_too_old(world):
    wire = world.connect()
    queue = wire.create("events", retain_seconds=20, audit_retention=0)
    publish(wire, queue, range(50))
    world.run(12)
    publish(wire, queue, range(50, 100))
    assert wire.read(queue, 0).first_offset == 0
    world.run(12)
    assert wire.read(queue, 0).first_offset == 50
    publish(wire, queue, [100])
    world.run(13)
    reply = wire.read(queue, 0)
    assert reply.first_offset >= 100
    assert reply.end_offset == 101
