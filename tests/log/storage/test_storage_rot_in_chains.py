"""A single bit that rots where others are judged by it: a chain value, the entry behind a hole, a last unit.

Goal: what rots is lost and comes back from a peer; nothing beside it is lost, served unproved, or comes
back to life. Method: one bit, or one segment, then a restart.
"""

import pytest
from compaction_world import SMALL, append, judge_by, make, open_again, run_pass, snapshot
from repair_world import batch, open_with_hole, piece
from repair_world import make as make_without_snapshots
from storage_world import ReplicaStorage, publish

from raftq.errors import Corrupted
from raftq.log.raft.entry import ENTRY_HEADER_BYTES, without_bodies
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage.group_log import Condition
from raftq.log.storage.segment import SEGMENT_HEADER_BYTES


def segment(number):
    return f"group-1/segment-{number:08d}.log"


def flip(world, index, offset):
    """One bit of an entry, `offset` bytes from its end, or from the end of its header if positive."""
    place = world.log._contents.entries.location(index)
    end = place.length if offset < 0 else ENTRY_HEADER_BYTES - 2 * offset
    world.disk.flip_bit(segment(place.segment), place.position + end + offset)


def give(world, first, last):
    """What a whole peer gives; whether it was used."""
    heard = []
    world.log.patches.write(piece(world, first, last), heard.append)
    world.time.run()
    return heard == [True]


def test_the_entry_at_the_snapshot_rots_and_what_was_acknowledged_behind_it_stays():
    """A different chain value there also means another log, which the snapshot replaces: not here."""
    world = make()
    append(world, 20)
    world.idle()
    stands_at, last = world.log.snapshot.index, world.log.last_index
    assert stands_at < last - 20
    world.log.close()
    world.kill()
    flip(world, stands_at, 8)
    world.open()
    assert world.log.last_index == last
    assert [tuple(hole) for hole in world.log.holes] == [(stands_at, stands_at)]
    (found,) = world.log.entries(stands_at + 1, stands_at + 2, 1)
    assert found.chain == world.writer.chain_at(stands_at + 1), "the snapshot proves it"
    assert give(world, stands_at, stands_at)
    assert world.log.condition is Condition.OK


def test_the_entry_behind_a_hole_is_not_believed_and_does_not_keep_it_open():
    world = open_with_hole(keep_indexes=True)
    (hole,) = world.log.holes
    behind = hole.last + 1
    flip(world, behind, -5)
    with pytest.raises(Corrupted, match="cannot be verified"):
        world.log.entries(behind, behind + 1, 1)
    assert not give(world, *hole)
    world.log.patches.refute(behind)
    assert [tuple(hole) for hole in world.log.holes] == [(hole.first, behind)]
    assert give(world, hole.first, behind)
    assert world.log.condition is Condition.OK


def grow(world, number, count=1, **options):
    """Write until segment `number` is the one that is written."""
    while world.log._appender.sequence < number:
        put(world, count, world.writer.last_index, **options)


def put(world, count, commit, *, truncate_from=0):
    writer = world.writer
    writer.commit = commit
    first = (truncate_from or writer.last_index + 1) - 1
    commands = [[publish(5, 3, offset, batch(offset), 1)] for offset in range(first, first + count)]
    world.log.write(writer.write(commands, truncate_from=truncate_from))
    world.time.run()


def test_truncated_entries_do_not_come_back_when_the_truncation_is_lost():
    """It was in a segment before one that is packed, of which no unit is left."""
    world = ReplicaStorage(3, sizes=SMALL)
    world.create()
    grow(world, 3)
    committed = world.writer.last_index
    put(world, 3, committed)
    while world.log._appender.sequence == 3:
        world.writer.term += 1
        put(world, 0, committed)
    old = [entry.chain for entry in world.writer.entries[committed:]]
    world.writer.term += 1
    put(world, 3, committed, truncate_from=committed + 1)
    rotten = world.log._appender.sequence
    grow(world, rotten + 1)
    while world.writer.last_index < 70:
        put(world, 1, world.writer.last_index)
    for index in (62, 66):
        snapshot(world, index)
    world.idle()
    place = world.log._contents.entries.location
    run_pass(world, {index - 1 for index in range(1, 60) if place(index).segment <= rotten})
    world.log.close()
    world.kill()
    path = segment(rotten)
    world.disk.zero(path, SEGMENT_HEADER_BYTES, len(world.disk.contents(path)))
    world.open()
    assert world.log.damage
    for index, chain in enumerate(old, committed + 1):
        with pytest.raises(Corrupted):
            assert world.log.held(index, index + 1, 1)[0].chain == chain
    (hole,) = world.log.holes
    assert give(world, *hole)


def test_a_snapshot_that_is_installed_while_a_segment_is_packed_begins_a_log_of_its_own():
    world = make()
    steps = world.log.compaction.passes(judge_by({0, 31}))
    for count in range(4):
        next(steps)
        if count < 3:
            world.time.run()
    world.log.write(world.writer.write(reset=SnapshotMeta(100, 1, b"c" * 16, 2_000, world.log.snapshot.membership)))
    for _ in steps:
        world.time.run()
    put(world, 40, 100)
    for entry in world.writer.entries:
        (found,) = world.log.held(entry.index, entry.index + 1, 1)
        assert found.chain == entry.chain


def test_a_repaired_entry_whose_body_was_let_go_of_stays_readable_after_a_restart():
    world = make_without_snapshots(keep_indexes=True)
    world.open()
    flip(world, 6, -5)
    with pytest.raises(Corrupted):
        world.log.entries(6, 7, 1)
    whole = piece(world, 6, 6)
    heard = []
    bodiless = tuple(without_bodies(entry, lambda _: True) for entry in whole.entries)
    world.log.patches.write(whole._replace(entries=bodiless), heard.append)
    world.time.run()
    assert heard == [True]
    for _ in range(2):
        assert world.log.batches(5, 3, 5, 6, 1) == []
        assert world.log.holes == []
        world.idle()
        open_again(world)


def test_a_version_that_rots_is_damage_like_any_other():
    world = make_without_snapshots(keep_indexes=True)
    world.open()
    place = world.log._contents.batches.first_from(5, 3, 4).location
    world.disk.flip_bit(segment(place.segment), place.position + 4)
    with pytest.raises(Corrupted):
        world.log.batches(5, 3, 4, 5, 1)
    assert [tuple(hole) for hole in world.log.holes] == [(5, 5)]
