"""A log that holds a partition's offsets more than once, because the partition moved in again."""

import pytest
from compaction_world import SMALL, open_again, snapshot
from repair_world import heal
from storage_files import directory_of
from storage_world import ReplicaStorage

from raftq.base.batch import IMPORTED, encode, encode_stamp
from raftq.base.limits import STALLED_SYNC_US
from raftq.errors import Corrupted
from raftq.log.raft.entry import Command, is_whole
from raftq.log.storage.group_log import Condition
from raftq.log.storage.reader import read_replica

KEY = (5, 3)
MOVE = Command(bytes([61]) + b"batches")


def body(offset, arrival):
    return encode([b"offset %d of arrival %d " % (offset, arrival) * 6], queue=5, partition=3)


def local(offset, arrival):
    return Command(encode_stamp(*KEY, offset, 1, arrival), body(offset, arrival))


def imported(offset, arrival, time=None):
    """First published at 100 + offset; entries have the log time 1,000 + index."""
    stamp = encode_stamp(*KEY, offset, 1, arrival | IMPORTED, time or 100 + offset)
    return Command(stamp, body(offset, arrival))


def append(world, *entries):
    for commands in entries:
        world.writer.commit = world.writer.last_index
        world.log.write(world.writer.write([commands]))
        world.time.run()


def stored(world):
    return [(each.base_offset, bytes(each.data)) for each in world.log.batches(*KEY, 0, 99, 1 << 20)]


def bodies(offsets, arrival):
    return [(offset, body(offset, arrival)) for offset in offsets]


COPIED = [2, 3, 4, 8, 9, 10, 11, 12, 13]
LOCAL = list(range(14, 24))


def returned():
    """Entries 1-12 are from before the partition left, 13-16 a cancelled import, 17-19 an import."""
    world = ReplicaStorage(3, sizes=SMALL)
    world.create()
    append(world, *[[local(offset, 0)] for offset in range(12)])
    append(world, *[[MOVE, imported(offset, 1)] for offset in range(4)])
    append(world, *[[MOVE, *[imported(each, 2) for each in COPIED[at : at + 3]]] for at in (0, 3, 6)])
    append(world, *[[local(offset, 2)] for offset in LOCAL])
    world.idle()
    return world


def restart(world, *, indexes=True):
    world.kill()
    for path in world.disk.paths():
        if path.endswith(".index") and not indexes:
            world.disk.lose_file(path)
    open_again(world)


def check(world):
    log = world.log
    assert stored(world) == bodies(COPIED + LOCAL, 2)
    times = [100 + offset for offset in COPIED] + [1_020 + at for at in range(len(LOCAL))]
    assert [each.log_time for each in log.batches(*KEY, 0, 99, 1 << 20)] == times
    assert [log.extent.published_at(*KEY, offset) for offset in COPIED + LOCAL] == times
    assert log.offsets(*KEY) == (2, 24)
    assert log.extent.index_of(*KEY, 0) == 17
    assert log.extent.first_offset_after(*KEY, 5) == 2
    assert log.extent.begin_of_newest(*KEY, 11 * len(body(20, 2))) == 13
    for time in [*range(98, 118), *range(1_000, 1_032)]:
        since = [offset for offset, at in zip(COPIED + LOCAL, times, strict=True) if at >= time]
        assert log.extent.first_offset_since(*KEY, time).offset == min(since, default=None)


def compact(world, find_dead):
    snapshot(world, world.writer.last_index - 1)
    snapshot(world, world.writer.last_index)
    for _ in world.log.compaction.passes(find_dead):
        world.time.run()
    world.time.run()


@pytest.mark.parametrize("indexes", [True, False])
def test_lookups_use_the_highest_arrival_and_original_times(indexes, tmp_path):
    world = returned()
    check(world)
    restart(world, indexes=indexes)
    check(world)
    list(world.log.scrub())
    assert (world.log.condition, world.log.damage) == (Condition.OK, ())
    replica = read_replica(*directory_of(world, tmp_path))
    assert (replica.problems, replica.last_index) == ((), 29)


def test_an_imported_batch_is_never_newer_than_its_entry():
    world = ReplicaStorage(3)
    world.create()
    append(world, [MOVE, imported(0, 1, time=5_000)])
    assert world.log.batches(*KEY, 0, 1, 1)[0].log_time == 1_001


def test_an_entry_of_many_batches_is_indexed_under_their_arrival():
    world = ReplicaStorage(3)
    world.create()
    append(world, *[[local(offset, arrival) for offset in range(20)] for arrival in (0, 300)])
    assert stored(world) == bodies(range(20), 300)


def test_stamps_are_not_read_for_batches_that_were_published_here(monkeypatch):
    world = returned()
    world.log.batches(*KEY, 13, 15, 1 << 20)
    monkeypatch.setattr(world.log._files, "head", None)
    assert len(world.log.batches(*KEY, 14, 99, 1 << 20)) == len(LOCAL)
    assert world.log.extent.first_offset_since(*KEY, 1_022).offset == 16


def test_truncating_an_import_leaves_the_arrival_before_it():
    world = returned()
    append(world, [MOVE, imported(20, 3)])
    assert stored(world) == bodies([20], 3)
    world.log.write(world.writer.write(truncate_from=30))
    world.time.run()
    check(world)
    restart(world)
    check(world)


def test_queued_entries_of_a_new_arrival_hide_the_written_ones():
    world = returned()
    world.log.write(world.writer.write([[local(24, 2)]]))
    world.time.now += STALLED_SYNC_US
    world.log.write(world.writer.write([[local(25, 2)], [MOVE, imported(9, 3), imported(25, 3)]]))
    assert world.log.pending
    assert stored(world) == bodies([9, 25], 3)
    assert [each.log_time for each in world.log.batches(*KEY, 0, 99, 1 << 20)] == [109, 125]


def test_earlier_arrivals_are_compacted_although_their_offsets_are_needed():
    world = returned()
    asked = set()

    def nothing(queue, partition, *_):
        asked.add((queue, partition))
        return []

    compact(world, nothing)
    assert asked == {KEY}
    assert not any(is_whole(entry) for entry in world.log.held(1, 11, 1 << 20))
    check(world)
    restart(world)
    check(world)


def test_a_packed_entry_keeps_the_times_of_its_remaining_batches():
    world = returned()
    append(world, *[[local(offset, 2)] for offset in range(24, 44)])
    compact(world, lambda _q, _p, low, high, _: [(at, at + 1) for at in range(low, high) if at != 9])
    assert not is_whole(world.log.held(18, 19, 1)[0])
    for _ in range(2):
        (found,) = world.log.batches(*KEY, 0, 14, 1 << 20)
        assert (found.base_offset, found.log_time, bytes(found.data)) == (9, 109, body(9, 2))
        restart(world)


def test_an_arrival_without_bodies_still_hides_the_one_before():
    world = ReplicaStorage(3, sizes=SMALL)
    world.create()
    append(world, [MOVE, imported(0, 1), Command(b"\x07", bytes(3_000))])
    append(world, *[[local(offset, 2)] for offset in range(3)])
    append(world, *[[Command(b"\x07", bytes(4_000))]] * 4)
    compact(world, lambda _q, _p, low, high, _: [(low, high)])
    assert is_whole(world.log.held(1, 2, 1)[0])
    assert stored(world) == []
    restart(world)
    assert stored(world) == []


@pytest.mark.parametrize("byte", [0, 1, 3, 16])
def test_a_corrupted_stamp_is_reported_and_repaired(byte):
    world = returned()
    stamp = imported(9, 2).header
    (path,) = [path for path in world.segments() if stamp in world.disk.contents(path)]
    at = world.disk.contents(path).index(stamp) + byte
    world.disk.flip_bit(path, at, 7)
    with pytest.raises(Corrupted):
        world.log.batches(*KEY, 9, 10, 1)
    assert world.log.holes
    assert world.log.extent.first_offset_since(*KEY, 105) is None
    heal(world)
    check(world)
    restart(world)
    check(world)


def test_an_earlier_arrival_does_not_stand_in_for_lost_batches():
    world = returned()
    stamp = imported(9, 2).header
    (path,) = [path for path in world.segments() if stamp in world.disk.contents(path)]
    world.disk.flip_bit(path, world.disk.contents(path).index(stamp))
    restart(world, indexes=False)
    with pytest.raises(Corrupted):
        world.log.batches(*KEY, 9, 10, 1)
    heal(world)
    check(world)
