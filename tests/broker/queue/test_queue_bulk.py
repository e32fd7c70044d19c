"""The bulk paths of the state machine decide exactly as the message-by-message ones did."""

from random import Random

import pytest
from queue_scattered import fingerprint
from support import seeds
from support.allocations import traced

from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state import dedup
from raftq.broker.queue.state.dedup import DedupIndex
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures import chunks, ranges
from raftq.broker.queue.structures.ranges import RangeSet

RELEASED = """
e793935f730d0a4f 8182973ff13621a3 007cc73c5ed34ff7 bcca5b903bfecca9 096a6a4237e7f228
1152797bbcff5902 3ed2cf65c354fdb0 fa9e550193345729 71abe29b1887827e 16be609e82950551
a6ddc011535f4508 677a2ed8fab8347a 8438202ae364168c a1738e33518792d5 2adfd3141beaf89b
f984d79e59a8db14 623ea021b6275146 69b3123383bd13c5 b4298348da4d40a3 169e48020e3634a9
ae86a325c6935fdf
"""
"""What release 0.1.0 computes for seeds 0, 1, ... Never update these from newer code."""


def has_ready_as_released(machine, queue, name):
    """The release also told its leader of purged messages. Applying a command never asks this."""
    return any(each.subscriptions[name].deliverable for each in machine.partitions_of(queue))


@pytest.mark.parametrize(("seed", "expected"), list(enumerate(RELEASED.split())))
def test_replies_snapshots_and_digests_match_the_release(seed, expected, monkeypatch):
    seeds.keep_fixed(monkeypatch)
    # The release's acks woke the consumers of every subscription. Wake-ups are local to a node, and
    # change no reply or state.
    monkeypatch.setattr(Partition, "freed_in", lambda partition, _: partition.freed)
    monkeypatch.setattr(QueueMachine, "has_ready", has_ready_as_released)
    assert fingerprint(seed) == expected


def members(parts):
    return [each for start, stop in parts for each in range(start, stop)]


def test_a_range_set_of_many_blocks_behaves_like_a_set(monkeypatch):
    monkeypatch.setattr(ranges, "_BLOCK_EDGES", 2)
    draw, found, model = Random(1), RangeSet(), set()
    for step in range(4_000):
        start = draw.randrange(90)
        stop = start + draw.randrange(1, 4)
        part = set(range(start, stop))
        assert found.overlaps(start, stop) == bool(part & model)
        assert found.first_missing(start) == min(set(range(start, 99)) - model)
        assert members(found.covered(start, start + 20)) == sorted(model & set(range(start, start + 20)))
        if step % 97 == 0:
            found.forget_below(start)
            model -= set(range(start))
        elif step % 101 == 0:
            found = RangeSet(*found.encoded())
        elif part <= model:
            found.remove(start, stop)
            model -= part
        elif not part & model:
            found.add(start, stop)
            model |= part
        assert members(found) == sorted(model)
        assert len(found) == sum(each - 1 not in model for each in model)


@pytest.mark.parametrize("hashes", [61, 1 << 32])
def test_dedup_ids_survive_hash_collisions_and_serial_wraparound(monkeypatch, hashes):
    monkeypatch.setattr(dedup, "xxh3_64_intdigest", lambda known, _: int(known) % hashes)
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 64)
    monkeypatch.setattr(dedup, "_SWEPT_IDS", 0)
    draw, known, model, offset = Random(2), DedupIndex(), {}, 0
    known._first = known._indexed = (1 << 32) - 896
    for pages in known._ids, known._offsets:
        pages.end, pages._first_page = known._first, known._first // pages._per_page
    for now in range(120):
        ids = [b"%16d" % draw.randrange(3_000) for _ in range(draw.choice([1, 5, 300]))]
        model = {each: first for each, first in model.items() if first[0] + 9 > now}
        firsts = [model.setdefault(each, (now, offset + at))[1] for at, each in enumerate(ids)]
        expected = tuple((at, first) for at, first in enumerate(firsts) if first != offset + at)
        column = memoryview(b"".join(ids))
        assert known.publish(column, offset, now=now, window=9) == expected
        assert known.repeated(column, offset) == expected
        offset += len(ids)


def test_a_dedup_id_takes_less_than_45_bytes():
    column, known = memoryview(Random(3).randbytes(16 * 10_000)), DedupIndex()
    with traced(__file__) as kept:
        for at in range(0, 10_000, 100):
            known.publish(column[16 * at : 16 * (at + 100)], at, now=1, window=9)
        size = kept()
    assert 16 * len(known) < size < 45 * len(known)
