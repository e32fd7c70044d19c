"""A log survives a disk with no byte left, and recovers with few descriptors."""

import errno
import random

import pytest
from storage_world import ReplicaStorage

from raftq.log.storage.group_log import Condition, Sizes
from raftq.log.storage.offline_reader import read_replica


def small_log(seed=1, writes=3):
    world = ReplicaStorage(seed, sizes=Sizes(2_048, 2_048, 0))
    world.create()
    for _ in range(writes):
        world.write_and_sync(1, 1_200)
    return world


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("ending", ["resume", "power_loss", "close"])
def test_writes_wait_unacknowledged_for_space(seed, ending):
    world, rng = small_log(seed), random.Random(seed)
    world.disk.capacity_bytes = world.disk.used_bytes + rng.choice([0, 50, 1_000])
    for _ in range(12):
        last = world.write(1, rng.randrange(500, 3_000))
        world.idle(50_000)
    assert world.log.shortage is not None
    assert world.log.is_full
    assert world.writer.persisted < last
    if ending == "close":
        world.log.close()
    world.disk.capacity_bytes <<= 10
    if ending == "resume":
        world.idle(2_000_000)
        assert (world.writer.persisted, world.log.shortage) == (last, None)
        assert not world.log.is_full
    assert world.failures == []
    world.power_loss()
    assert world.open().condition is Condition.OK
    world.check()


def test_failed_recoveries_leave_one_temporary_file():
    world = small_log()
    world.kill()
    world.disk.capacity_bytes = world.disk.used_bytes
    for _ in range(5):
        with pytest.raises(OSError, match="No space"):
            world.open()
    assert sum(path.endswith(".tmp") for path in world.disk.paths()) == 1
    world.disk.capacity_bytes += 2_000
    world.open()
    world.check()


def limit_open_files(monkeypatch, disk, is_refused):
    """Make `open` fail with EMFILE when `is_refused(path, files opened so far)` says so."""
    opened, original = [], type(disk).open

    def limited(self, path, **options):
        if is_refused(path, opened):
            raise OSError(errno.EMFILE, "Too many open files")
        opened.append(original(self, path, **options))
        return opened[-1]

    monkeypatch.setattr(type(disk), "open", limited)


def test_recovery_and_offline_reads_do_not_open_every_segment_at_once(monkeypatch):
    world, limit = small_log(writes=160), 140
    world.kill()
    assert len(world.segments()) > limit
    limit_open_files(monkeypatch, world.disk, lambda _, files: sum(not f._closed for f in files) >= limit)
    replica = read_replica(world.disk.names("group-1"), lambda name: world.disk.open(f"group-1/{name}"))
    assert replica.last_index == 160
    limit = 12
    assert world.open().condition is Condition.OK
    world.check()


def test_a_segment_that_cannot_be_reopened_is_not_taken_for_damage(monkeypatch):
    world = small_log(writes=10)
    world.kill()
    with monkeypatch.context() as patch:
        limit_open_files(patch, world.disk, lambda path, files: any(f.path == path for f in files))
        with pytest.raises(OSError, match="Too many open files"):
            world.open()
    assert world.open().condition is Condition.OK
    world.check()
