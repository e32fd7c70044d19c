"""A large snapshot is synced in parts, and counts only when all of it is durable."""

import pytest
from storage_world import MEMBERS, ReplicaStorage

from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage import snapshot_store

SLICES = [bytes([number]) * 600 for number in range(9)]


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(snapshot_store, "WRITE_BYTES", 100)
    monkeypatch.setattr(snapshot_store, "SYNC_BYTES", 1_000)
    world = ReplicaStorage(1)
    world.create()
    world.write_and_sync(3)
    return world


def begin(world, done):
    last = world.writer.entries[-1]
    meta = SnapshotMeta(last.index, last.term, last.chain, last.log_time, MEMBERS)
    return world.log.begin_snapshot(meta, lambda: done.append(world.log.snapshot.index))


@pytest.mark.parametrize("waits", [True, False])
def test_the_last_sync_begins_after_the_last_write(world, waits, monkeypatch):
    done, synced = [], []
    writer = begin(world, done)
    kind = type(writer._file)
    sync = kind.sync
    monkeypatch.setattr(kind, "sync", lambda file, then: (synced.append(file.size()), sync(file, then)))
    for piece in SLICES:
        writer.write(piece)
        if waits:
            world.time.run()
    writer.finish()
    assert not done
    world.time.run()
    assert done == [3]
    assert len(synced) == (5 if waits else 2)
    assert synced[-1] == world.log.snapshots.newest_bytes
    assert list(world.log.snapshots.slices(3)) == SLICES


def test_a_failed_partial_sync_is_a_disk_failure(world):
    failures = []
    world.log.on_failure = failures.append
    world.disk.fail_syncs(1, path_contains="snapshot-")
    writer = begin(world, [])
    for piece in SLICES:
        writer.write(piece)
    writer.finish()
    world.time.run()
    assert len(failures) == 1
    assert world.log.snapshot.index == 0
