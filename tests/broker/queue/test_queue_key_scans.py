"""Order by key at any depth: what is delivered, the work of a command, and when a group needs level 8."""

from random import Random
from types import SimpleNamespace

import pytest
from queue_deep import DAY, DeepWorld, shrink_bounds
from queue_groups import Group, Transfer
from queue_keyed import keyed_log, observed
from queue_large import HOUR, Unchecked, most_calls_in_a_step, run_ticks
from queue_world import DEFAULT, QUEUE, SECOND, Client, copy_of, offsets, replay

from raftq.base.batch import encode
from raftq.broker.queue import commands
from raftq.broker.queue.commands import subscription_commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving import state_stream
from raftq.broker.queue.ordering import key_fifos, per_key, traits
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.ordering.priorities import PriorityScheduler


@pytest.fixture(autouse=True)
def _small_bounds(monkeypatch):
    shrink_bounds(monkeypatch)


def ordered(level=8, partitions=1, **options):
    world = Unchecked(configure=False, partitions=partitions)
    world.apply(encode_activate_level(level))
    world.configure(ordering="key", **options)
    return world


def distinct(count, prefix=b""):
    return [prefix + b"%d" % number for number in range(count)]


@pytest.mark.parametrize("seed", range(6))
def test_each_delivery_is_that_of_a_queue_which_sees_all_messages(seed):
    draw, priorities = Random(seed), (1, 3)[seed % 2]
    world = DeepWorld("key", priorities=priorities, delivery_limit=None)
    key_of, level_of, due_at = {}, {}, {}
    waiting, dead, held, scheduler = set(), set(), {}, PriorityScheduler()

    def expected():
        first = {key_of[offset]: offset for offset in sorted(waiting, reverse=True)}
        busy = {key_of[offset] for offset in held}
        free = [at for key, at in first.items() if key not in busy and due_at[at] <= world.now]
        ready = sorted({level_of[offset] for offset in free})
        if not ready:
            return []
        level, _ = scheduler.choose(ready)
        scheduler.took(level, 1, ready)
        return [min(offset for offset in free if level_of[offset] == level)]

    for _ in range(150):
        choice = draw.random()
        if choice < 0.1:
            count, keys = draw.randrange(1, 25), draw.choice([1, 3, 99])
            for offset in range(world.sent, world.sent + count):
                key_of[offset] = b"%d" % draw.randrange(keys)
                level_of[offset] = draw.randrange(priorities)
                due_at[offset] = draw.choice([0, 0, world.now + draw.choice([5, 95]) * SECOND])
            columns = {"priorities": level_of.get} if priorities > 1 else {}
            waiting.update(world.send(count, keys=key_of.get, due=due_at.get, **columns))
        elif choice < 0.15:
            world.wait(10)
        elif choice < 0.2:
            assert world.sweep(subscription_commands.REDRIVE) == len(dead)
            waiting, dead = waiting | dead, set()
        elif choice < 0.5 and held:
            offset = draw.choice(list(held))
            ending = draw.choice([None, waiting, dead])
            if ending is None:
                world.client.ack(held.pop(offset))
            else:
                world.client.nack(held.pop(offset), reject=ending is dead)
                ending.add(offset)
        else:
            delivery = next(world.deliveries(size=1), None)
            received = offsets(*delivery.ranges) if delivery else []
            assert received == expected()
            waiting -= set(received)
            held |= dict.fromkeys(received, delivery)


@pytest.mark.campaign("round_")
@pytest.mark.parametrize("round_", range(20))
@pytest.mark.parametrize("kind", range(5))
def test_no_decision_depends_on_storage_restores_or_shortcuts(kind, round_, monkeypatch):
    log = keyed_log(5 * round_ + kind, 8, 120)

    def outcomes(restarts):
        machine = QueueMachine()
        for at, line in enumerate(log):
            yield repr(replay(machine, *line).reply)
            if at % 7 == 6:
                yield observed(machine), machine.digest(), machine.next_deadline()
            if restarts and at % 5 == 4:
                machine = copy_of(machine)

    expected = list(outcomes(restarts=False))
    monkeypatch.setattr(PerKeyQueue, "_stores_new", lambda _: True)
    monkeypatch.setattr(key_fifos, "LOOSE_MESSAGES", 1)
    monkeypatch.setattr(key_fifos, "LOOSE_KEYS", 1)
    assert list(outcomes(restarts=True)) == expected
    monkeypatch.setattr(PerKeyQueue, "take", lambda *_: 0)
    assert list(outcomes(restarts=False)) == expected


def test_an_urgent_message_does_not_carry_its_key_past_other_urgent_ones():
    world = ordered(priorities=2)
    world.publish(4, keys=[b"a", b"a", b"a", b"b"], priorities=[1, 0, 0, 1])
    assert offsets(*Client(world).take(2).ranges) == [0, 3]


@pytest.mark.parametrize("kind", ["key", "key-priorities", "sqs-fifo"])
def test_a_redrive_gives_a_late_subscription_nothing_from_before_its_start(kind):
    world = DeepWorld(kind, on_expiry="dead_letter")
    world.send(5)
    world.join("late", "latest")
    dead_on_arrival = world.send(expire=lambda _: world.now - 1)
    world.apply(
        subscription_commands.encode_sweep(
            subscription_commands.Sweep(QUEUE, 0, "late", request=1, action=subscription_commands.REDRIVE)
        )
    )
    assert world.consume("late") == dead_on_arrival


@pytest.mark.parametrize("later", [0, 1, 3])
@pytest.mark.parametrize("kind", ["key", "sqs-fifo"])
def test_the_level_frees_a_message_that_an_earlier_redrive_stranded(kind, later, monkeypatch):
    world = DeepWorld(kind, level=7, on_expiry="dead_letter")
    world.send(due=world.scattered(DAY))
    world.send(2)
    world.client.take(1)
    world.consume()
    with monkeypatch.context() as broken:
        broken.setattr("queue_world.check_invariants", lambda *_: None)
        stranded = world.send(2, expire=lambda _: world.now - 1)
        assert world.sweep(subscription_commands.REDRIVE) == 2
        assert world.client.receive() == []
        following = world.send(later)
    world.apply(encode_activate_level(8))
    assert world.consume() == stranded + following


@pytest.mark.parametrize("level", [7, 8])
def test_a_stranded_message_is_freed_in_the_group_that_it_moves_to(level):
    source, target = Group(level=7), Group(2, level=level)
    config = QueueConfig.from_user({"ordering": "key", "on_expiry": "dead_letter"})
    source.send(commands.encode_configure(QUEUE, 0, 1, config))
    source.send(b"\x01", encode([b"x"], queue=QUEUE, partition=0, expire=[source.now - 1]))
    source.send(
        subscription_commands.encode_sweep(
            subscription_commands.Sweep(QUEUE, 0, DEFAULT, request=1, action=subscription_commands.REDRIVE)
        )
    )
    assert not source.machine.has_ready(QUEUE, DEFAULT)
    Transfer(1, source, target, QUEUE).run()
    if level == 7:
        target.send(encode_activate_level(8))
    target.restart()
    assert offsets(*Client(SimpleNamespace(apply=target.send)).take().ranges) == [0]


def test_a_scanned_backlog_is_decoded_in_short_steps():
    def work(count):
        world = ordered()
        world.publish(count, keys=distinct(count), delay_us=HOUR)
        run_ticks(world)
        (partition,) = world.machine.partitions_of(QUEUE)
        captures = world.machine.captures()
        captures.add(partition, world.now)
        return most_calls_in_a_step(state_stream.decode(list(captures.stream(partition))))

    assert work(1_100) < 2 * work(150)


def test_an_unscanned_reminder_is_not_reported_as_the_oldest_ready_message():
    world = DeepWorld("key")
    world.send(3, due=world.scattered(DAY))
    assert world.partition().statuses[0].first_ready is None
    [ready] = world.send()
    assert world.partition().statuses[0].first_ready == ready


def test_a_small_send_needs_no_tick():
    world = ordered(priorities=2)
    world.publish(50, keys=distinct(50))
    run_ticks(world)
    world.publish(1, keys=[b"urgent"], priority=1)
    assert world.machine.next_deadline() is None
    assert offsets(*Client(world).take(1).ranges) == [50]


def test_a_backlog_that_blocks_nobody_is_not_scanned(monkeypatch):
    monkeypatch.setattr(per_key, "DEEP", 8)
    world = ordered()
    world.publish(100, keys=[b"a", b"b"] * 50)
    Client(world).take(2)
    assert world.machine.next_deadline() > world.now


def test_a_scan_holds_up_neither_other_partitions_nor_timers():
    world = ordered(partitions=2, visibility_timeout=1)
    world.publish(400, keys=distinct(400), delay_us=HOUR)
    for partition in 0, 1:
        world.publish(1, keys=[b"free"], partition=partition)
    assert Client(world).take().partition == 1
    world.tick(2)
    assert world.stats(partition=1).ready == 1
    assert world.machine.next_deadline() == 0


def test_a_short_scan_does_not_wait_for_a_long_one():
    world = ordered(partitions=2)
    for partition, count in enumerate([4_000, 20]):
        world.publish(count, keys=distinct(count), delay_us=HOUR, partition=partition)
        world.publish(1, keys=[b"free"], partition=partition)
    for _ in range(50):
        world.tick()
    assert Client(world).take().partition == 1


@pytest.mark.parametrize("priorities", [1, 2])
def test_the_work_of_a_command_or_query_does_not_grow_with_the_backlog(priorities, monkeypatch):
    monkeypatch.setattr(traits, "SCAN_WORK", 32)

    def work(count):
        world = ordered(level=7, priorities=priorities)
        client = Client(world)
        world.publish(count, keys=distinct(count), delay_us=HOUR)
        world.publish(1, keys=[b"free"])
        (partition,) = world.machine.partitions_of(QUEUE)

        def steps():
            yield world.apply(encode_activate_level(8))
            while not client.receive():
                yield
                yield world.tick()
            yield world.partition(), list(partition.subscriptions[DEFAULT].ready_queue.tried())
            while world.stats().delayed:
                yield world.tick(3_600)
            yield world.update(fair=priorities == 1)

        return most_calls_in_a_step(steps())

    assert work(2_400) < 1.5 * work(300)


@pytest.mark.parametrize("situation", ["scheduled", "hot key", "priorities", "dead on arrival"])
def test_the_level_finds_a_message_that_a_lower_one_could_miss(situation):
    world = DeepWorld("key", level=3, priorities=2, on_expiry="dead_letter")
    ordinary = {"priorities": lambda _: 0}
    world.send(30, **ordinary)
    world.consume()
    if situation == "scheduled":
        world.send(20, due=world.scattered(DAY), **ordinary)
    elif situation == "hot key":
        world.send(20, keys=lambda _: b"hot", **ordinary)
        world.client.take(1)
        assert world.client.receive() == []
    elif situation == "priorities":
        world.send(20, **ordinary)
        world.client.take(1)
    (wanted,) = world.send(
        priorities=lambda _: int(situation == "priorities"),
        expire=lambda _: world.now - 1 if situation == "dead on arrival" else 0,
    )
    world.apply(encode_activate_level(8))
    world.sweep(subscription_commands.REDRIVE)
    assert world.next_offset() == wanted


@pytest.mark.parametrize("kind", ["priorities", "fair-key", "sqs-fifo"])
def test_other_kinds_of_queues_miss_nothing_at_a_lower_level(kind):
    world = DeepWorld(kind, level=3)
    world.send(40, due=world.scattered(DAY))
    assert world.send() == world.consume()
