"""A read error during recovery, wherever it is, leaves a log that opens whole once it has passed."""

import errno
from contextlib import suppress

import pytest
from storage_world import INCARNATION, ReplicaStorage

from raftq.log.storage.group_log import GroupLog, Sizes
from raftq.log.storage.key_index import ROW, DamagedRun, KeyRun, RunFiles
from raftq.log.storage.recovery import ReadGuard, UnreadableLogError
from raftq.log.storage.segment import BLOCK_BYTES
from raftq.sim.environment.sim_disk import SimFile

SIZES = Sizes(16_384, 16_384, 0)


def crashed_log(*, is_marked):
    """Several segments without indexes, so that recovery reads all of them."""
    world = ReplicaStorage(2, sizes=SIZES)
    world.create()
    for number in range(14):
        world.writer.commit = max(0, 2 * number - 2)
        world.write_and_sync(2, 1_200)
    if is_marked:
        world.idle()
    world.power_loss()
    for path in world.disk.paths():
        if path.endswith(".index"):
            world.disk.lose_file(path)
    return world


def open_guarded(world, *, is_tolerant):
    with ReadGuard(world.disk, is_tolerant=is_tolerant) as guard:
        return GroupLog.open(
            guard.disk,
            world.time,
            "group-1",
            incarnation=INCARNATION,
            boot=world.boot,
            sizes=SIZES,
            check_end=guard.check_end,
        )


@pytest.mark.parametrize("is_marked", [True, False])
@pytest.mark.parametrize("is_tolerant", [True, False])
def test_no_unreadable_block_has_a_lasting_effect(monkeypatch, is_marked, is_tolerant):
    disk, real = crashed_log(is_marked=is_marked).disk, SimFile.read
    blocks = [
        (path, at)
        for path in disk.paths()
        if path.endswith(".log")
        for at in range(0, min(len(disk.contents(path)), 16_384), BLOCK_BYTES)
    ]
    opened = 0
    for path, at in blocks:

        def read(file, position, length, path=path, at=at):
            if file.path == path and position < at + BLOCK_BYTES and at < position + length:
                raise OSError(errno.EIO, "Input/output error")
            return real(file, position, length)

        world = crashed_log(is_marked=is_marked)
        with monkeypatch.context() as patch, suppress(UnreadableLogError):
            patch.setattr(SimFile, "read", read)
            log = open_guarded(world, is_tolerant=is_tolerant)
            assert not log.is_amnesiac
            opened += bool(log.holes)
        world.kill()
        world.open()
        world.check()
    assert bool(opened) == is_tolerant


def test_a_location_is_forgotten_when_its_entry_is_replaced():
    world = ReplicaStorage(2, sizes=SIZES)
    log = world.create()
    world.write_and_sync(4)
    world.disk.unreadable.add("segment-")
    log.record_damage(3, 4, "a read has failed")
    world.disk.unreadable.clear()
    assert log.holes == [(2, 4)]
    world.writer.term += 1
    world.write_and_sync(2, truncate_from=3)
    list(log.unreadable.read_again())
    assert not log.holes
    assert [entry.chain for entry in log.entries(1, 5, 1 << 20)] == [entry.chain for entry in world.writer.entries]


def test_a_key_run_is_rebuilt_only_after_lasting_errors():
    world = ReplicaStorage()
    world.disk.make_directory("group-1")
    files = RunFiles(world.disk, world.time, "group-1")
    run = KeyRun(queue=1, partition=0, arrival=0, start=0, stop=10, checksum=0, rows=1)
    files.write(run, [ROW.pack(7, 3)])
    world.disk.unreadable.add("group-1/")
    with pytest.raises(OSError, match="Input/output"):
        list(files.offsets(run, 7, 0, 10, reverse=False))
    world.time.run(5_000_000)
    with pytest.raises(DamagedRun):
        list(files.offsets(run, 7, 0, 10, reverse=False))
    world.disk.unreadable.clear()
    assert list(files.offsets(run, 7, 0, 10, reverse=False)) == [3]
