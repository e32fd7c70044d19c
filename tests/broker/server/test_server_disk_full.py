"""A full disk accepts messages again once its backlog is gone, and no node stops over it."""

from dataclasses import replace

import pytest
from support.server_world import NAMES, ServerCluster, read_bodies

from raftq.base.limits import KIB, MIB
from raftq.embedded.readiness import not_ready
from raftq.errors import StorageFull
from raftq.log.host.snapshots.reclaim import IDLE_TICKS_MAX
from raftq.log.host.tuning import Tuning
from raftq.log.storage.group_log import Condition, Sizes

SMALL = Tuning(sizes=Sizes(16 * KIB, 256 * KIB, reserve_bytes=256 * KIB, pressed_bytes=MIB))
BODY = bytes(30 * KIB)


def leave_free(world, name, size):
    disk = world.machines[name].disk
    disk.capacity_bytes = disk.used_bytes + size
    return disk


def drain(wire, queue):
    session = wire.open_session(1)
    while (found := wire.receive(session, queue)).deliveries:
        wire.settle(session, queue, found)


@pytest.mark.parametrize(("names", "how"), [(NAMES[:1], "drain"), (NAMES[:1], "purge"), (NAMES, "delete")])
def test_space_returns_when_the_backlog_is_gone(names, how):
    with ServerCluster(*names, groups=1, tuning=SMALL) as world:
        wire = world.connect(world.leader(1))
        jobs, other = wire.create("jobs"), wire.create("other")
        wire.publish(other, [b"kept"])
        for _ in range(30):
            wire.publish(jobs, [BODY])
        disks = [leave_free(world, name, 200 * KIB) for name in names]
        world.run(3)
        with pytest.raises(StorageFull):
            wire.publish(other, [b"refused"])
        if how == "drain":
            drain(wire, jobs)
        elif how == "purge":
            wire.control(do="purge_queue", name="jobs")
        else:
            wire.control(do="delete_queue", name="jobs", force=True)
        world.until(lambda: all(disk.free_bytes() > MIB for disk in disks), 30)
        world.run(0.5)
        wire.publish(other, [b"accepted"])
        for name in names:
            world.kill(name)
        world.start()
        assert read_bodies(world.connect(world.leader(1)).read(other)) == [b"kept", b"accepted"]
        assert world.group("n1", 1).log.condition is Condition.OK


def test_a_full_follower_compacts_an_idle_log_with_a_bounded_number_of_ticks():
    with ServerCluster(groups=1, tuning=SMALL) as world:
        leader = world.leader(1)
        wire = world.connect(leader)
        jobs = wire.create("jobs")
        for _ in range(30):
            wire.publish(jobs, [BODY])
        drain(wire, jobs)
        follower = next(name for name in NAMES if name != leader)
        disk = leave_free(world, follower, 60 * KIB)
        world.until(lambda: disk.free_bytes() > 600 * KIB, 30)
        group = world.group(leader, 1)
        before = group.applied_index
        for _ in range(3 * IDLE_TICKS_MAX):
            group.maintenance.reclaimer.advance_log()
            world.run(0.05)
        assert group.applied_index - before <= IDLE_TICKS_MAX


def test_a_follower_outlasts_a_disk_with_no_byte_left():
    with ServerCluster(groups=1, tuning=replace(SMALL, snapshot_entries=10)) as world:
        leader = world.leader(1)
        wire = world.connect(leader)
        jobs = wire.create("jobs")
        follower = next(name for name in NAMES if name != leader)
        leave_free(world, follower, 0)
        for _ in range(30):
            wire.publish(jobs, [BODY])
        world.run(2)
        assert "cannot write its log: No space" in " ".join(not_ready(world.nodes[follower]))
        leave_free(world, follower, 100 * MIB)
        world.until(lambda: not not_ready(world.nodes[follower]) and world.digests_agree(1))
        world.kill(leader)
        wire = world.connect(world.leader(1))
        wire.publish(jobs, [b"needs the follower"])
        assert len(read_bodies(wire.read(jobs))) == 31
        assert world.failures == []
