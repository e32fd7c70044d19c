"""Where the newest batches of a partition begin, however the index came to what it holds."""

import random

import pytest
from storage_world import Writer, publish

from raftq.batch import encode
from raftq.raft import Command
from raftq.storage import batch_index
from raftq.storage.batch_index import BatchIndex

KEY = (5, 3)


def begin_of_newest(index, segments, newest_bytes):
    """Batch by batch."""
    runs = [run for segment in segments for run in index.runs_of(segment)]
    runs += [run for found in index.runs_in_patches().values() for run in found]
    batches = [
        batch for run in runs for batch in zip(run.bases, run.counts, run.lengths, strict=True)
    ]
    for base, count, length in sorted(batches, reverse=True):
        newest_bytes -= length
        if newest_bytes < 0:
            return base + count
    return 0


@pytest.mark.parametrize("seed", range(20))
def test_the_newest_batches_are_found_whatever_was_dropped_before(seed):
    chance, index, writer = random.Random(seed), BatchIndex(), Writer()
    offset, segment, position = 0, 1, 100

    def entry(base):
        body = encode([bytes(chance.randrange(200))], queue=5, partition=3)
        return writer.entry([publish(*KEY, base, body, 1)], 1, bytes(16)).vectors[0]

    for step in range(300):
        what = chance.random()
        if what < 0.8:
            index.add_entry(entry(offset), segment, position)
            offset, position = offset + 1, position + 1_000
        elif what < 0.9:
            segment, position = segment + 1, 100
        elif what < 0.93:
            start = chance.randrange(100, position + 1)
            index.truncate(segment, start)
            bounds = index.bounds(*KEY)
            offset = bounds[1] if bounds else offset
        elif what < 0.95 and offset:
            old = chance.randrange(max(1, segment - 3), segment + 1)
            stop = chance.randrange(100, 20_000)
            index.forget((old, stop // 2), (old, stop))
            index.patch_entry(entry(chance.randrange(offset)), 1 << 40, 100 + step)
        elif what < 0.96:
            index.drop(chance.randrange(1, segment + 1))
        elif what < 0.97:
            index.release(chance.randrange(1, segment + 1), 5_000)
        elif segment > 1:
            for run in index.runs_of(segment):
                index.drop(segment)
                index.extend(segment, run)
        for size in (0, chance.randrange(5_000), chance.randrange(50_000)):
            expected = begin_of_newest(index, range(1, segment + 1), size)
            assert index.begin_of_newest(*KEY, size) == expected


def test_bytes_are_counted_by_segments_and_not_by_batches(monkeypatch):
    """A log may hold millions of small ones, and this is asked while others wait."""
    index, writer = BatchIndex(), Writer()
    body = encode([b"x"], queue=5, partition=3)
    commands = [publish(*KEY, offset, body, 1) for offset in range(100)]
    head = writer.entry(commands, 1, bytes(16)).vectors[0]
    for segment in range(1, 9):
        index.add_entry(head, segment, 100)
    (column,) = index._columns.values()
    column.lengths = []
    assert index.begin_of_newest(*KEY, 1 << 30) == 0


def test_many_batches_are_found_as_one_by_one(monkeypatch):
    """An entry of nothing but batches of one partition is read in another way than others."""
    chance, writer = random.Random(5), Writer()
    bodies = [encode([bytes(size)], queue=5, partition=3) for size in range(40)]

    def found(commands, many):
        monkeypatch.setattr(batch_index, "_MANY", many)
        index = BatchIndex()
        head = writer.entry(commands, 1, bytes(16)).vectors[0]
        for segment, position in ((1, 100), (1, 9_000), (2, 50)):
            index.add_entry(head, segment, position)
        sizes = [column.sizes for column in index._columns.values()]
        return [index.runs_of(segment) for segment in (1, 2)], sizes

    plain = [publish(*KEY, 2**40 + 7 * at, chance.choice(bodies), at + 1) for at in range(20)]
    others = [
        publish(5, 4, 3, bodies[0], 1),
        publish(6, 3, 3, bodies[0], 1),
        publish(*KEY, 3, b"", 1),
        Command(b"\x02" + bytes(31), b"no batch"),
        Command(b"\x02", b""),
    ]
    for odd in ([], *([each] for each in others)):
        for at in 0, chance.randrange(len(plain)):
            commands = plain[:at] + odd + plain[at:]
            assert found(commands, 1) == found(commands, 1_000)
