"""Snapshots, digests and loading take steps whose work does not grow with the state."""

import tracemalloc
from functools import cache
from random import Random

import pytest
from queue_large import most_calls_in_a_step
from queue_random import KINDS, RandomRun
from queue_world import NOON, QUEUE, SECOND, CheckedQueue, Client, all_bytes, copy_of, replay

from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.snapshots import incremental
from raftq.broker.queue.state import dedup
from raftq.broker.queue.state.dedup import DedupIndex
from raftq.broker.queue.structures import chunks, ranges
from raftq.broker.queue.structures.chunks import SnapshotChunks, run
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.errors import Corrupted
from raftq.log.machine import Meta, finish


def use_tiny_chunks(monkeypatch):
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 32)
    monkeypatch.setattr(chunks, "BATCH_ROWS", 2)
    monkeypatch.setattr(ranges, "_BLOCK_EDGES", 2)
    monkeypatch.setattr(incremental, "_SLICE_ITEMS", 3)
    monkeypatch.setattr(dedup, "_STORED_TABLE_IDS", 4)
    monkeypatch.setattr(dedup, "_CHUNK_BUCKETS", 2)
    monkeypatch.setattr(dedup, "_BUCKET_SLOTS", 2)


def loaded(slices):
    machine = QueueMachine()
    machine.restore(iter(slices))
    return machine


@cache
def upgraded_log(seed, last_level=3):
    """Ninety steps at level 2, and as many at level 3."""
    random_run = RandomRun(seed)
    for level in range(2, last_level + 1):
        random_run.world.apply(encode_activate_level(level))
        for _ in range(90):
            random_run.step()
    return random_run.world.log


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", [4, 0, 1, 2, 3, 5, 6, *range(len(KINDS), 28)])
def test_replicas_agree_whatever_their_chunks_and_restarts(seed, monkeypatch):
    """One replica never restarts. The other has tiny chunks, and snapshots while it applies."""
    log, steady = upgraded_log(seed), QueueMachine()
    replies, digests, released_bytes = [], [], []
    for at, line in enumerate(log):
        digests.append(steady.digest() if at % 13 == 0 else None)
        released_bytes.append(all_bytes(steady) if at % 13 == 0 and steady.level < 3 else None)
        replies.append(repr(replay(steady, *line)))
    use_tiny_chunks(monkeypatch)
    machine = QueueMachine()
    for start in range(0, len(log), 13):
        snapshot, digest, slices = machine.snapshot(), machine.digest_steps(), []
        if start % 2:
            next(digest)
        for line in log[start : start + 13]:
            replay(machine, *line)
            slices += [next(snapshot, b""), next(snapshot, b"")]
        slices += snapshot
        assert finish(digest) == digests[start]
        assert released_bytes[start] in {None, b"".join(slices)}
        cached, machine = machine.digest(), loaded(slices)
        for at in range(start, min(start + 13, len(log))):
            assert repr(replay(machine, *log[at])) == replies[at]
        assert copy_of(machine).digest() == cached
    assert machine.digest() == steady.digest()


@pytest.mark.parametrize("level", [2, 3])
def test_a_damaged_snapshot_is_refused_and_leaves_the_state_alone(level, monkeypatch):
    source, draw = QueueMachine(), Random(level)
    for line in upgraded_log(1, last_level=level):
        replay(source, *line)
    assert source.level == level
    use_tiny_chunks(monkeypatch)
    whole, machine = all_bytes(source), copy_of(source)
    for at in draw.sample(range(5, len(whole)), 20):
        with pytest.raises(Corrupted):
            machine.restore(iter([whole[:at]]))
        if level == 3:
            with pytest.raises(Corrupted):
                machine.restore(iter([whole[:at], bytes([whole[at] ^ 16]), whole[at + 1 :]]))
    assert machine.digest() == source.digest()


def test_a_range_set_keeps_its_count_and_its_captures_while_it_changes(monkeypatch):
    use_tiny_chunks(monkeypatch)
    draw, found, model, captures = Random(1), RangeSet(), set(), []
    for step in range(1_500):
        number = draw.randrange(200)
        if step % 100 == 99:
            found.forget_below(number)
            model -= set(range(number))
        else:
            (found.remove if number in model else found.add)(number, number + 1)
            model ^= {number}
        assert found.count() == len(model)
        assert found.count_below(number) == sum(each < number for each in model)
        if step % 37 == 0:
            captures.append((found.chunks(), list(found)))
    for captured, expected in captures:
        copy = RangeSet()
        run(copy.restore(*captured))
        assert list(copy) == expected


def large_machine(messages, level):
    """Every second message is finished. Each has a key, a size and a dedup id."""
    world = CheckedQueue(ordering="key")
    world.apply(encode_activate_level(level))
    state = world.machine._state
    partition = state.partitions[QUEUE, 0]
    state.touch(partition)
    (subscription,) = partition.subscriptions.values()
    partition.sizes.extend([1] * messages, [10] * messages)
    partition.traits.keys.append(range(messages))
    for offset in range(0, messages, 2):
        subscription.finished.add(offset, offset + 1)
        subscription.note_discarded(offset, offset + 1, "purged")
        partition.bounds.annul(offset, offset + 1)
    for offset in range(0, messages, 100):
        ids = memoryview(Random(offset).randbytes(1_600))
        partition.dedup.publish(ids, offset, now=NOON, window=SECOND)
    for producer in range(1, messages // 8):
        state.open_producer(partition, producer, 0, NOON, unnamed=True)
    return world.machine


def work_per_step(messages, level):
    machine = large_machine(messages, level)
    slices = list(machine.snapshot())
    assert loaded(slices).digest() == machine.digest()
    machine._state.touch(machine._state.partitions[QUEUE, 0])
    return {
        "slice": max(map(len, slices)),
        "write": most_calls_in_a_step(machine.snapshot()),
        "digest": most_calls_in_a_step(machine.digest_steps()),
        "load": most_calls_in_a_step(QueueMachine().load(iter(slices))),
    }


@pytest.mark.parametrize("level", [2, 3])
def test_the_work_of_a_step_does_not_grow_with_the_state(level, monkeypatch):
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 4_096)
    monkeypatch.setattr(chunks, "BATCH_ROWS", 128)
    monkeypatch.setattr("raftq.broker.queue.structures.deadlines._CLEARED_MIN", 100)
    monkeypatch.setattr(incremental, "_SLICE_BYTES", 8_192)
    small, large = work_per_step(8_000, level), work_per_step(32_000, level)
    for name, work in large.items():
        assert work < 1.6 * small[name], name


def test_changing_a_partition_or_the_level_during_a_snapshot_copies_only_references():
    machine = large_machine(60_000, 2)
    expected, snapshot = all_bytes(machine), machine.snapshot()
    tracemalloc.start()
    try:
        machine.apply(Meta(9, 1, NOON, 0), encode_activate_level(3), b"")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < len(expected) / 15
    assert b"".join(snapshot) == expected


def test_a_replaced_state_is_freed_without_the_garbage_collector():
    machine = large_machine(100, 3)
    old, snapshot = machine._state, machine.snapshot()
    steps = finish(machine.load(machine.snapshot())).install()
    assert old.partitions
    run(steps)
    assert not old.partitions
    assert b"".join(snapshot) == all_bytes(machine)


def test_dedup_ids_that_expire_together_are_removed_a_few_at_a_time(monkeypatch):
    monkeypatch.setattr(dedup, "_SWEPT_IDS", 98)
    known = DedupIndex()

    def publish(numbers, now):
        ids = b"".join(b"%16d" % number for number in numbers)
        return known.publish(memoryview(ids), 0, now=now, window=10)

    def slots():
        return sum(map(len, known._buckets)) // 8

    publish(range(1_000), now=0)
    publish([1_000], now=5)
    assert publish([999], now=10) == ()
    assert (len(known), slots()) == (2, 902)
    for _ in range(9):
        assert publish([999], now=10) == ((0, 0),)
    assert slots() == 2


def test_a_stored_dedup_table_is_that_of_the_capture_and_keeps_its_seed(monkeypatch):
    use_tiny_chunks(monkeypatch)
    draw, known, plain, log = Random(5), DedupIndex(), DedupIndex(), []
    captured = None
    known._seed ^= 1
    for now in range(200):
        if now and now % 7 == 0:
            known = DedupIndex()
            run(known.restore(SnapshotChunks(list(captured.parts))))
            for ids, then, expected in log:
                assert known.publish(ids, 20 * then, now=then, window=9) == expected
            known._sweep(1_000)
            assert sum(map(len, known._buckets)) == 8 * len(plain)
        if now % 7 == 3:
            captured, log = known.encoded(), []
        ids = memoryview(b"".join(b"%16d" % draw.randrange(300) for _ in range(draw.randrange(20))))
        log.append((ids, now, plain.publish(ids, 20 * now, now=now, window=9)))
        assert known.publish(ids, 20 * now, now=now, window=9) == log[-1][2]
    assert known._seed != plain._seed


@pytest.mark.parametrize(("level", "thinned"), [(2, 8), (3, 1)])
def test_from_level_3_a_publish_thins_a_bounded_number_of_size_marks(level, thinned, monkeypatch):
    for module in ("structures.message_bytes", "producing.publish"):
        monkeypatch.setattr(f"raftq.broker.queue.{module}.THINNED_MARKS", 10)
    world = CheckedQueue(max_bytes=1 << 20, visibility_timeout=60)
    world.apply(encode_activate_level(level))
    world.publish(bodies=[b"x" * (number % 2) for number in range(95)])
    client, sizes = Client(world), world.machine._state.partitions[QUEUE, 0].sizes
    client.nack(client.take(95), reject=True)
    assert len(sizes) == 95
    world.publish(1)
    assert len(sizes) == 96 - 9 * thinned
