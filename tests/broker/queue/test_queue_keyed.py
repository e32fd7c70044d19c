"""Queues ordered by key with many failed messages: memory, the work of a step, and the same decisions."""

from itertools import pairwise
from random import Random

import pytest
from queue_filtered import standings
from queue_keyed import KeyedRun, keyed_log, observed
from queue_large import HOUR, Unchecked, deep_size, most_calls_in_a_step, sweep
from queue_world import DEFAULT, QUEUE, Client, all_bytes, copy_of, offsets, replay

from raftq.broker.queue.administration import tick
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.subscription_commands import PURGE, REDRIVE
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.ordering import key_fifos, message_groups
from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.structures import chunks, offset_index, packed_rows


def keep_loose(monkeypatch, count):
    monkeypatch.setattr(key_fifos, "LOOSE_MESSAGES", count)
    monkeypatch.setattr(key_fifos, "LOOSE_KEYS", count)
    monkeypatch.setattr(message_groups, "LOOSE_TURNS", count)


def test_an_offset_index_finds_the_lowest_offset_of_a_value(monkeypatch):
    monkeypatch.setattr(offset_index, "BLOCK_OFFSETS", 2)
    draw, column, model = Random(1), MessageColumn("Q"), set()
    values = [0, 1, 2, 3, (1 << 64) - 1]
    column.append(draw.choices(values, k=60))
    index = offset_index.OffsetIndex()
    for step in range(2_000):
        offset = draw.randrange(60)
        if draw.random() < (0.8, 0.05)[step // 200 % 2]:
            is_first = index.add(column[offset], offset)
            assert is_first == (index.first(column[offset]) == offset)
            model.add(offset)
        else:
            assert index.discard(column[offset], offset) == (offset in model)
            model.discard(offset)
        value = draw.choice(values)
        assert index.first(value) == min((at for at in model if column[at] == value), default=None)
        assert index.size == len(model)


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", [4, 1, 2, 14, 0, 3, 5, 6, 8, 9])
def test_storing_messages_changes_no_decision_digest_or_released_snapshot(seed, monkeypatch):
    level = 2 if seed % 5 == 2 else 3
    log = keyed_log(seed, level, 160)

    def outcomes(restarts):
        machine = QueueMachine()
        for at, line in enumerate(log):
            yield repr(replay(machine, *line).reply)
            if at % 9 == 8:
                yield observed(machine), machine.digest(), level < 3 and all_bytes(machine)
            if restarts and at % 31 == 30:
                machine = copy_of(machine)

    expected = list(outcomes(restarts=False))
    monkeypatch.setattr(offset_index, "BLOCK_OFFSETS", 2)
    monkeypatch.setattr(packed_rows, "CHUNK_ROWS", 4)
    for loose in (0, 3):
        keep_loose(monkeypatch, loose)
        assert list(outcomes(restarts=True)) == expected


@pytest.mark.parametrize("level", [3, 8])
@pytest.mark.parametrize("seed", range(5))
def test_the_status_names_the_oldest_ready_message(seed, level, monkeypatch):
    keep_loose(monkeypatch, 4)
    run = KeyedRun(seed, level, Unchecked)
    for _ in range(200):
        run.step()
        states = standings(run.world, DEFAULT)
        ready = [offset for offset, (state, _) in states.items() if state == "ready"]
        assert run.world.partition().statuses[0].first_ready == min(ready, default=None)


def test_an_offset_set_agrees_with_a_set(monkeypatch):
    monkeypatch.setattr(offset_index, "BLOCK_OFFSETS", 2)
    draw, offsets, model = Random(1), offset_index.OffsetSet(), set()
    for step in range(2_000):
        offset = draw.randrange(60)
        action = "add" if draw.random() < (0.8, 0.05)[step // 200 % 2] else "discard"
        for each in offsets, model:
            getattr(each, action)(offset)
        assert offsets.size == len(model)
        assert not model or offsets.first() == min(model)


def test_the_oldest_message_is_found_without_visiting_every_blocked_key():
    def work(keys):
        world = Unchecked(ordering="key")
        world.publish(keys, keys=[b"%d" % at for at in range(keys)], delay_us=HOUR)
        world.publish(keys, keys=[b"%d" % at for at in range(keys)])
        assert Client(world).receive() == []
        assert world.partition().statuses[0].first_ready == keys
        return most_calls_in_a_step(world.partition() for _ in range(1))

    assert work(2_000) < 1.5 * work(200)


def failed(messages, *, options=None, **nack):
    """Every second message has failed, and the others are acknowledged."""
    world = Unchecked(configure=False)
    world.apply(encode_activate_level(3))
    world.configure(ordering="key", **options or {})
    client = Client(world)
    for start in range(0, messages, 1_000):
        world.publish(1_000, keys=[b"%d" % at for at in range(start, start + 1_000)])
        delivery = client.take(1_000)
        singles = [(at, at + 1) for at in offsets(*delivery.ranges)]
        client.ack(delivery, *singles[1::2])
        client.nack(delivery, *singles[::2], **nack)
    return world


def returning(world):
    """Makes all failed messages ready, a command per step."""
    while world.stats().dead:
        sweep(world, REDRIVE)
        yield
        world.tick(0.001)
        yield
    while world.stats().delayed:
        world.tick(3_600)
        yield


@pytest.mark.parametrize(("options", "nack"), [({}, {"delay_us": HOUR}), ({"semantics": "sqs"}, {"reject": True})])
def test_memory_and_the_work_of_a_step_do_not_grow_with_failures(options, nack, monkeypatch):
    keep_loose(monkeypatch, 50)
    monkeypatch.setattr(chunks, "BATCH_ROWS", 128)

    def measured(messages):
        world = failed(messages, options=options, **nack)
        (partition,) = world.machine.partitions_of(QUEUE)
        sizes = [deep_size(partition)]
        chunks.run(returning(world))
        sizes.append(deep_size(partition))
        slices = list(world.machine.snapshot())
        steps = world.machine.digest_steps(), QueueMachine().load(iter(slices))
        work = list(map(most_calls_in_a_step, steps))
        while not sweep(world, PURGE, request=8).is_done:
            world.tick(0.001)
        assert world.stats().discarded == messages // 2
        return sizes, work

    small, large = measured(2_000), measured(8_000)
    for before, after in zip(small[0], large[0], strict=True):
        assert (after - before) / 3_000 < 100
    for before, after in zip(small[1], large[1], strict=True):
        assert after < 1.6 * before


def test_a_nack_of_many_ranges_takes_linear_work():
    def work(messages):
        world = Unchecked(ordering="key")
        world.publish(messages, keys=[b"%d" % at for at in range(messages)])
        client = Client(world)
        delivery, singles = client.take(messages), [(at, at + 1) for at in range(0, messages, 2)]
        return most_calls_in_a_step(client.nack(delivery, *singles) for _ in range(1))

    assert work(800) < 5 * work(200)


@pytest.mark.parametrize("how", ["retry", "redrive", "timeout", "disconnect"])
def test_a_batch_that_failed_as_a_whole_returns_in_steps(how):
    world = Unchecked(configure=False)
    world.apply(encode_activate_level(3))
    world.configure(ordering="key", visibility_timeout=60)
    world.publish(2_400, keys=[b"%d" % (at % 1_500) for at in range(2_400)])
    client = Client(world)
    delivery = client.take(2_400)
    if how == "disconnect":
        client.release()
    elif how != "timeout":
        client.nack(delivery, delay_us=HOUR, reject=how == "redrive")
    if how == "redrive":
        sweep(world, REDRIVE)
    ready = [0, world.stats().ready]
    while ready[-1] < 2_400 and len(ready) < 100:
        world.tick(3_600)
        ready.append(world.stats().ready)
    assert max(after - before for before, after in pairwise(ready)) < 2 * tick.STEP_WORK
    assert sorted(offsets(*Client(world).take(2_400).ranges)) == list(range(2_400))
