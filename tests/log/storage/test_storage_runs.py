"""Runs of small batches among other entries, compared with a list of what was written."""

import random

import pytest
from repair_world import heal
from storage_world import ReplicaStorage, make_batch, publish

from raftq.base.batch import IMPORTED, encode, encode_stamp
from raftq.base.limits import MIB, STALLED_SYNC_US
from raftq.errors import Corrupted
from raftq.log.raft.entry import Command
from raftq.log.storage import reading
from raftq.log.storage.damage import UnrecordedDamageError
from raftq.log.storage.group_log import Condition, Sizes, StoredBatch

KEY = (5, 3)
END = 1 << 40


def fill(chance: random.Random, *, imported_entries: int) -> tuple[ReplicaStorage, list[StoredBatch]]:
    world = ReplicaStorage(1, sizes=Sizes(65_536, 131_072, 0))
    world.create()
    written, offset, other = [], 0, 0
    for index in range(1, 161):
        commands, share = [], chance.choice([0, 0.7, 1, 1])
        for _ in range(chance.choice([1, 1, 1, 2, 12])):
            size = chance.choice([8] * 10 + [100] * 10 + [1_500, 5_000])
            bodies = [chance.randbytes(size) for _ in range(chance.choice([1, 1, 1, 3]))]
            count = len(bodies)
            if chance.random() < share:
                data = bytes(encode(bodies, queue=5, partition=3))
                time = 900 + offset if index <= imported_entries else 0
                flags = bool(imported_entries) | (IMPORTED if time else 0)
                commands.append(Command(encode_stamp(*KEY, offset, count, flags, time), data))
                log_time = min(time or END, 1_000 + index)
                written.append(StoredBatch(offset, count, index, log_time, data))
                offset += count
            elif chance.random() < 0.5:
                commands.append(publish(6, 0, other, encode(bodies, queue=6, partition=0), count))
                other += count
            else:
                commands.append(Command(b"\x07an ack"))
        world.writer.commit = world.writer.last_index
        world.log.write(world.writer.write([commands]))
        world.time.run()
    return world, written


def compare(world: ReplicaStorage, written: list[StoredBatch], chance: random.Random) -> None:
    assert world.log.batches(*KEY, 0, END, END) == written
    for _ in range(25):
        start = chance.randrange(written[-1].base_offset + 5)
        stop, max_bytes = start + chance.choice([1, 5, 200]), chance.choice([0, 288, 9_000, MIB])
        expected, size = [], 0
        for each in written:
            if start - each.count < each.base_offset < stop:
                size += len(each.data)
                if size <= max_bytes or not expected:
                    expected.append(each)
        assert world.log.batches(*KEY, start, stop, max_bytes) == expected


def flip(world: ReplicaStorage, data: bytes, byte: int) -> None:
    (path,) = [path for path in world.segments() if data in world.disk.contents(path)]
    world.disk.flip_bit(path, world.disk.contents(path).index(data) + byte)


@pytest.mark.parametrize("seed", range(8))
def test_reads_agree_with_a_list_before_and_after_damage_in_a_run(seed, monkeypatch):
    chance = random.Random(seed)
    monkeypatch.setattr(reading, "SPAN_BYTES", chance.choice([3_000, MIB]))
    world, written = fill(chance, imported_entries=100 * (seed % 2))
    compare(world, written, chance)
    log = world.log
    for fifth, byte in enumerate([chance.randrange(120), 125, 128, 140], 1):
        victim = written[len(written) * fifth // 5]
        flip(world, victim.data, byte)
        with pytest.raises(UnrecordedDamageError):
            log.batches(*KEY, 0, END, END, records_damage=False)
        assert not log.holes
        with pytest.raises(Corrupted):
            log.batches(*KEY, 0, END, END)
        assert log.holes == [(victim.index, victim.index)]
        before = [each for each in written if each.index < victim.index]
        assert log.batches(*KEY, 0, before[-1].base_offset + 1, END) == before
        heal(world)
        assert log.condition is Condition.OK
        compare(world, written, chance)


def test_an_intact_batch_of_a_lost_entry_is_not_served():
    world, written = fill(random.Random(1), imported_entries=0)
    index = written[50].index
    flip(world, world.writer.entries[index - 1].vectors[0], 24)  # Its log time.
    world.log.record_damage(index, index, "scrubbed")
    with pytest.raises(Corrupted, match=f"entry {index} was lost"):
        world.log.batches(*KEY, 0, END, END)


@pytest.mark.parametrize("byte", [0, 1, 15, 16])
def test_a_damaged_stamp_in_the_middle_of_an_import_is_found(byte):
    world = ReplicaStorage(1)
    world.create()
    data = encode([b"m"], queue=5, partition=3)
    stamps = [encode_stamp(*KEY, offset, 1, IMPORTED | 1, 100) for offset in range(9)]
    world.log.write(world.writer.write([[Command(stamp, data) for stamp in stamps]]))
    world.time.run()
    flip(world, stamps[4], byte)
    with pytest.raises(Corrupted):
        world.log.batches(*KEY, 0, END, END)
    assert world.log.holes == [(1, 1)]


def test_a_queued_batch_does_not_overtake_one_that_did_not_fit():
    world = ReplicaStorage(1)
    world.create()
    world.log.write(world.writer.write([[make_batch(0, 1)]]))
    world.disk.stall(500_000)
    world.time.run()
    world.log.write(world.writer.write([[make_batch(1, 30)]]))
    world.time.run(STALLED_SYNC_US)
    world.log.write(world.writer.write([[make_batch(31, 1)]]))
    assert world.log.pending
    assert [each.base_offset for each in world.log.batches(5, 2, 0, END, 1_000)] == [0]
    assert [each.base_offset for each in world.log.batches(5, 2, 0, END, MIB)] == [0, 1, 31]
