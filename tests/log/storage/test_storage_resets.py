"""The installation of a snapshot keeps the committed entries, and only the missed ones are fetched."""

import random

import pytest
from compaction_world import SMALL, append, run_pass, snapshot
from repair_world import batch, piece
from storage_world import MEMBERS, ReplicaStorage, publish

from raftq.errors import Corrupted
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage.entry_index import EntryIndex
from raftq.log.storage.group_log import Condition, suffix
from raftq.log.storage.offline_reader import read_replica
from raftq.log.storage.unconfirmed import STUCK_ROUNDS_MAX


def follower(count: int, *, keeps_history: bool = True) -> ReplicaStorage:
    """Its last entry is not known to be committed."""
    world = ReplicaStorage(3, sizes=SMALL, keeps_history=keeps_history)
    world.create()
    append(world, count)
    return world


@pytest.fixture(scope="module")
def peer():
    return follower(120)


def install(world: ReplicaStorage, peer: ReplicaStorage, index: int) -> None:
    meta = SnapshotMeta(index, 1, peer.writer.chain_at(index), 1_000 + index, MEMBERS)
    writer = world.log.begin_snapshot(meta, lambda: None)
    writer.write(b"a state")
    writer.finish()
    world.time.run()
    world.log.write(world.writer.write(reset=meta))
    world.time.run()


def fetch(world: ReplicaStorage, peer: ReplicaStorage, first: int, last: int) -> None:
    while last >= first:
        patch = suffix(peer.log, first, last, 3_000)
        heard = []
        world.log.patches.write(patch, heard.append)
        world.time.run()
        assert heard == [True]
        last = patch.first - 1


def restart(world: ReplicaStorage) -> None:
    world.power_loss()
    world.open()


def finish(world: ReplicaStorage, steps) -> None:
    for _ in steps:
        world.time.run()


def check_offsets(world: ReplicaStorage, start: int, stop: int) -> None:
    found = world.log.batches(5, 3, start, stop, 1 << 30)
    assert [bytes(each.data) for each in found] == [batch(each) for each in range(start, stop)]


def offline(world: ReplicaStorage):
    return read_replica(world.disk.names("group-1"), lambda name: world.disk.open(f"group-1/{name}"))


@pytest.mark.parametrize("restarts", [0, 1, 2])
def test_only_the_missed_and_unconfirmed_entries_are_a_hole(peer, restarts):
    world = follower(30)
    install(world, peer, 70)
    append(world, 20)
    for _ in range(restarts):
        restart(world)
    log = world.log
    assert (log.holes, log.damage, log.first_index) == ([(30, 70)], (), 71)
    assert [entry.index for entry in log.unconfirmed_entries()] == [30]
    check_offsets(world, 0, 29)
    with pytest.raises(Corrupted):
        log.batches(5, 3, 29, 30, 1)
    fetch(world, peer, 30, 70)
    assert log.condition is Condition.OK
    assert not list(log.unconfirmed_entries())
    check_offsets(world, 0, 90)
    list(log.scrub())
    assert not log.damage


def test_a_log_without_messages_begins_anew(peer):
    world = follower(30, keeps_history=False)
    install(world, peer, 70)
    restart(world)
    assert (world.log.holes, world.log.compaction.base.index) == ([], 70)


def test_a_snapshot_beyond_the_log_at_a_start_keeps_the_log(peer):
    world = follower(30)
    meta = SnapshotMeta(70, 1, peer.writer.chain_at(70), 1_070, MEMBERS)
    writer = world.log.begin_snapshot(meta, lambda: None)
    writer.write(b"a state")
    writer.finish()
    world.time.run()
    for _ in range(2):
        restart(world)
        assert world.log.holes == [(30, 70)]
        check_offsets(world, 0, 29)


def test_unconfirmed_entries_join_only_if_they_are_the_groups(peer):
    agreeing, deposed = follower(30), follower(29)
    deposed.log.write(deposed.writer.write([[publish(5, 3, 29, batch(999), 1)]]))
    deposed.time.run()
    for world, is_used in (agreeing, True), (deposed, False):
        install(world, peer, 70)
        fetch(world, peer, 31, 70)
        restart(world)
        own = world.log.unconfirmed.ending_at(30, 1 << 20)
        assert own.last == 30
        assert world.log.patches.joins(own) is is_used


def test_a_second_snapshot_keeps_what_the_first_has_fetched(peer):
    world = follower(30)
    install(world, peer, 60)
    fetch(world, peer, 45, 60)
    install(world, peer, 100)
    for _ in range(2):
        assert world.log.holes == [(30, 44), (61, 100)]
        check_offsets(world, 44, 60)
        restart(world)
    fetch(world, peer, 61, 100)
    fetch(world, peer, 30, 44)
    check_offsets(world, 0, 100)


@pytest.mark.parametrize("has_read_error", [False, True])
def test_stored_patches_are_used_as_soon_as_the_entries_after_them_are_back(peer, has_read_error):
    world = follower(30)
    install(world, peer, 100)
    fetch(world, peer, 30, 100)
    newest = max(path for path in world.disk.paths() if "patch-" in path and path.endswith(".log"))
    world.disk.lose_file(newest)
    restart(world)
    assert world.log.holes == [(30, 100)]
    if has_read_error:
        world.disk.unreadable = {path for path in world.disk.paths() if "patch-" in path}
    fetch(world, peer, 90, 100)
    if has_read_error:
        world.log.patches.read_again()
        assert world.log.holes == [(30, 89)]
        world.disk.unreadable.clear()
        world.log.patches.read_again()
    assert world.log.holes == []
    check_offsets(world, 0, 100)


@pytest.mark.parametrize("restarts", [False, True])
def test_an_idle_log_packs_its_reset_so_that_older_releases_read_it_whole(peer, restarts):
    world = follower(30)
    install(world, peer, 70)
    world.idle(300_000)
    assert not world.log.compaction.can_pack_reset, "the hole is open"
    fetch(world, peer, 30, 70)
    if restarts:
        restart(world)
        world.idle(300_000)
    finish(world, world.log.compaction.pack_reset())
    assert not world.log.compaction.can_pack_reset
    assert not any(b"\x01\x81\x00\x00\x46" in world.disk.contents(each) for each in world.segments())
    world.log_options["keeps_history"] = False
    restart(world)
    assert (world.log.condition, world.log.damage) == (Condition.OK, ())
    check_offsets(world, 0, 70)
    assert offline(world).condition is Condition.OK


@pytest.mark.parametrize("seed", range(12))
def test_a_power_loss_at_any_step_keeps_the_committed_entries(peer, seed):
    chance = random.Random(seed)
    world = follower(30)
    world.idle()
    meta = SnapshotMeta(70, 1, peer.writer.chain_at(70), 1_070, MEMBERS)
    writer = world.log.begin_snapshot(meta, lambda: world.log.write(world.writer.write(reset=meta)))
    writer.write(b"a state")
    writer.finish()
    for _ in range(chance.randrange(12)):
        world.time.run_one()
        world.time.now += 30_000
        world.tick()
    restart(world)
    assert not world.log.damage
    assert world.log.holes in ([], [(30, 70)])
    check_offsets(world, 0, 29)


def test_segments_are_freed_while_the_hole_is_open(peer):
    world = follower(60)
    install(world, peer, 100)
    before = world.segments()
    run_pass(world, {3})
    assert len(world.segments()) < len(before) / 2
    restart(world)
    assert world.log.holes == [(60, 100)]
    check_offsets(world, 3, 4)
    assert [entry.index for entry in world.log.unconfirmed_entries()] == [60]


@pytest.mark.parametrize("is_packed", [False, True])
def test_a_truncation_within_the_missed_entries_frees_the_older_segments(peer, is_packed):
    world = follower(60)
    install(world, peer, 100)
    before = world.segments()
    append(world, 20)
    if is_packed:
        fetch(world, peer, 60, 100)
        finish(world, world.log.compaction.pack_reset())
    assert world.log.compaction.release(80, peer.writer.chain_at(80))
    world.time.run()
    assert not set(before[:-1]) & set(world.segments())
    restart(world)
    assert world.log.holes == ([] if is_packed else [(81, 100)])
    assert not world.log.damage


@pytest.mark.parametrize("truncation_point", [0, 10, 50])
def test_a_directory_that_0_8_0_left_in_mid_fetch_is_used_as_far_as_it_goes(peer, truncation_point):
    world = follower(30, keeps_history=False)
    install(world, peer, 70)
    chain = peer.writer.chain_at(truncation_point)
    world.log.compaction.begin_before(SnapshotMeta(truncation_point, 0, chain, 0, MEMBERS))
    world.time.run()
    fetch(world, peer, 60, 70)
    append(world, 20)
    world.log_options["keeps_history"] = True
    restart(world)
    assert (world.log.holes, world.log.damage) == ([(30, 59)], ())
    check_offsets(world, 0, 29)
    check_offsets(world, 59, 90)
    fetch(world, peer, 30, 59)
    snapshot(world, 88)
    snapshot(world, 89)
    world.idle(300_000)
    finish(world, world.log.compaction.pack_reset())
    assert not world.log.compaction.can_pack_reset
    restart(world)
    check_offsets(world, 0, 90)


def test_a_new_replica_is_not_rewound_and_starts_without_reading_its_patches(peer, monkeypatch):
    world = follower(0)
    install(world, peer, 100)
    world.log.compaction.begin_before(SnapshotMeta(20, 0, peer.writer.chain_at(20), 0, MEMBERS))
    world.time.run()
    for first in 81, 61, 41, 21:
        world.log.patches.write(piece(peer, first, first + 19), lambda _: None)
        world.time.run()
    with monkeypatch.context() as patched:
        patched.setattr("raftq.log.storage.patch_store.read", lambda *_, **__: pytest.fail("it is read"))
        world.kill()
        world.open()
    assert (world.log.holes, world.log.compaction.base.index) == ([], 20)
    check_offsets(world, 20, 100)


@pytest.mark.parametrize("position", [0, 20, 140, 200, -1])
def test_a_corrupted_index_of_a_patch_is_written_again(peer, position):
    world = follower(30)
    install(world, peer, 70)
    fetch(world, peer, 30, 70)
    world.kill()
    path = max(path for path in world.disk.paths() if "patch-" in path and path.endswith(".index"))
    intact = world.disk.contents(path)
    world.disk.flip_bit(path, position % len(intact))
    world.open()
    check_offsets(world, 0, 70)
    assert world.disk.contents(path) == intact


@pytest.mark.parametrize("seed", range(20))
def test_skipped_entries_take_one_row_and_are_located_like_lost_ones(seed):
    chance = random.Random(seed)
    index, stored = EntryIndex(), {}
    index.reset(5_000_000_000, 1)
    segment = position = 1
    for _ in range(150):
        action, position = chance.random(), position + 10
        inside = chance.choice([*stored, chance.randint(index.first_index - 1, index.last_index)])
        if action < 0.6:
            index.append(1, segment, position, 10)
            stored[index.last_index] = (segment, position, 10)
        elif action < 0.72:
            index.skip_to(index.last_index + chance.choice((1, 2, 10**9)), segment, position)
        elif action < 0.82:
            segment += 1
        elif action < 0.89:
            index.truncate(inside + 1)
            stored = {at: each for at, each in stored.items() if at <= inside}
        elif action < 0.96:
            index.drop_through(inside, 1)
            stored = {at: each for at, each in stored.items() if at > inside}
        else:
            index.begin_before(index.first_index - chance.choice((2, 1_000)), 1)
        assert index.in_segments(index.first_index, index.last_index) == stored
        for at, (file, start, _) in stored.items():
            assert index.location(at) == stored[at]
            assert index.location(at + 1) == stored.get(at + 1)
            assert index.index_at(file, start + 3) == at
            assert list(index.containing(file, [start + 3])) == [(at, start)]


def test_entries_after_a_skipped_range_return_after_a_read_error(peer):
    world = follower(30)
    install(world, peer, 70)
    fetch(world, peer, 30, 70)
    append(world, 10)
    world.disk.unreadable.add("segment-")
    world.log.record_damage(73, 75, "a read has failed")
    assert world.log.unreadable.count
    world.disk.unreadable.clear()
    list(world.log.unreadable.read_again())
    assert not world.log.holes
    assert len(world.log.entries(71, 81, 1 << 20)) == 10


def extend_back(world: ReplicaStorage, peer: ReplicaStorage, index: int) -> None:
    base = SnapshotMeta(index, 0, peer.writer.chain_at(index), 0, MEMBERS)
    world.log.compaction.begin_before(base)
    world.time.run()


def append_conflicting(world: ReplicaStorage, count: int) -> None:
    for _ in range(count):
        world.log.write(world.writer.write([[publish(5, 3, world.writer.last_index, batch(999), 1)]]))
        world.time.run()


@pytest.mark.parametrize("truncated_through", [27, 28, 29])
@pytest.mark.parametrize("restarts", [False, True])
def test_an_index_that_omits_truncated_entries_is_not_used_for_them(peer, truncated_through, restarts):
    world = follower(31, keeps_history=False)
    snapshot(world, 29)
    snapshot(world, 30)
    assert world.log.compaction.release(truncated_through, peer.writer.chain_at(truncated_through))
    append(world, 20)
    install(world, peer, 90)
    extend_back(world, peer, 40)
    fetch(world, peer, 41, 90)
    append(world, 10)
    if restarts:
        world.kill()
        world.open()
    world.log_options["keeps_history"] = True
    for _ in range(2):
        world.kill()
        log = world.open()
        assert (log.condition, log.damage) == (Condition.OK, ())
        check_offsets(world, truncated_through, 100)


@pytest.mark.parametrize("committed", range(24, 32))
def test_a_deposed_leaders_entries_stay_gone_after_0_8_0_has_packed_the_reset(peer, committed):
    world = follower(committed, keeps_history=False)
    append_conflicting(world, 1)
    install(world, peer, 70)
    extend_back(world, peer, 50)
    fetch(world, peer, 51, 70)
    append(world, 40)
    snapshot(world, 100)
    snapshot(world, 105)
    world.idle()
    run_pass(world, set(range(70)))
    world.log_options["keeps_history"] = True
    restart(world)
    assert committed + 1 <= world.log.compaction.base.index or not world.log.length(committed + 1)
    check_offsets(world, 50, 70)


@pytest.mark.parametrize("keeps_history", [False, True])
def test_a_conflicting_tail_beyond_a_truncated_reset_stays_gone(peer, keeps_history):
    world = follower(30, keeps_history=keeps_history)
    append_conflicting(world, 40)
    install(world, peer, 50)
    append(world, 10)
    snapshot(world, 55)
    snapshot(world, 58)
    restart(world)  # No segment is known to be synced yet, so the truncation would delete none.
    if keeps_history:
        assert not world.log.compaction.release(55, peer.writer.chain_at(55))
        world.idle(300_000)
    assert world.log.compaction.release(55, peer.writer.chain_at(55))
    world.time.run()
    restart(world)
    assert (world.log.condition, world.log.damage) == (Condition.OK, ())
    check_offsets(world, 55, 60)


@pytest.mark.parametrize("fault", ["corrupted", "unreadable"])
def test_an_unconfirmed_entry_that_cannot_be_verified_holds_up_no_truncation(peer, fault):
    world = follower(30)
    install(world, peer, 70)
    fetch(world, peer, 31, 70)
    unconfirmed = world.log.unconfirmed
    [path] = [each for each in world.segments() if batch(29) in world.disk.contents(each)]
    if fault == "corrupted":
        world.disk.flip_bit(path, world.disk.contents(path).index(batch(29)) + 200)
    else:
        world.disk.unreadable.add(path)
    for _ in range(1 if fault == "corrupted" else STUCK_ROUNDS_MAX):
        assert unconfirmed.await_repair(30, 30)
        assert unconfirmed.ending_at(30, 1 << 20) is None
        unconfirmed.note_stuck(30)
    assert not unconfirmed.await_repair(30, 30)


def test_a_snapshot_during_the_packing_of_a_reset_leaves_neither_reset(peer):
    world = follower(30)
    install(world, peer, 70)
    fetch(world, peer, 30, 70)
    append(world, 10)
    world.idle(300_000)
    meta = SnapshotMeta(120, 1, peer.writer.chain_at(120), 1_120, MEMBERS)
    steps = world.log.compaction.pack_reset()
    next(steps)
    world.log.write(world.writer.write(reset=meta))
    finish(world, steps)
    fetch(world, peer, 80, 120)
    world.idle(300_000)
    finish(world, world.log.compaction.pack_reset())
    assert not world.log.compaction.can_pack_reset
    list(world.log.scrub())
    assert not world.log.damage
    check_offsets(world, 0, 120)


@pytest.mark.parametrize("seed", range(40))
def test_a_power_loss_in_a_roll_that_skips_a_sequence_loses_no_state(seed):
    world = ReplicaStorage(seed, sizes=SMALL)
    world.create()
    append(world, 3)  # The spare is now larger than the segment that an early roll begins.
    assert any("spare-" in path for path in world.disk.paths())
    sequence, _ = world.log.tail
    world.log.roll_soon()
    world.write()
    while world.log.tail[0] == sequence:
        world.time.run_one()
    assert world.log.tail[0] == sequence + 2
    restart(world)
    assert not world.log.is_amnesiac
