"""What went wrong once at the bounds of time, bytes and numbers."""

from itertools import pairwise

import pytest
from queue_large import Unchecked, most_calls_in_a_step
from queue_world import DEFAULT, QUEUE, SECOND, CheckedQueue, Client, copy_of, offsets, replay

from raftq.base.batch import encode
from raftq.base.endings import DEAD_LETTER_REASONS
from raftq.broker.queue import commands
from raftq.broker.queue.commands.core import encode_activate_level, encode_subscribe, encode_unsubscribe
from raftq.broker.queue.consuming import overflow
from raftq.errors import InvalidArgument
from raftq.log.machine import Admitted, Later


def test_an_empty_message_behind_one_that_is_too_long_waits_for_the_next_receive():
    """The urgent one takes more than was asked for; then a message without a byte is next."""
    world = CheckedQueue(priorities=2)
    client = Client(world)
    world.publish(bodies=[b""])
    world.publish(bodies=[b"x" * 1_000], priorities=[1])
    assert [delivery.ranges[0][:2] for delivery in client.receive(10, max_bytes=50)] == [(1, 2)]
    assert [delivery.ranges[0][:2] for delivery in client.receive(10, max_bytes=50)] == [(0, 1)]


def test_a_subscription_ends_at_the_same_moment_on_a_restored_replica():
    world = CheckedQueue()
    world.operate(encode_subscribe, subscription="s", expires_us=100 * SECOND)
    client = Client(world)
    world.publish(5)
    world.now += 50 * SECOND
    delivery = client.take(1, subscription="s", visibility_us=60 * SECOND)
    world.now += 5 * SECOND
    copy, begin = copy_of(world.machine), len(world.log)
    world.tick(50)
    client.ack(delivery)
    for _ in range(3):
        world.tick(50)
    for line in world.log[begin:]:
        replay(copy, *line)
    assert copy.digest() == world.machine.digest()
    names = [each.name for each in world.machine.describe(QUEUE, 0).subscriptions]
    assert names == [DEFAULT]


def test_the_last_subscription_ends_once_there_is_another():
    world = CheckedQueue()
    world.operate(encode_subscribe, subscription="s", expires_us=100 * SECOND)
    world.operate(encode_unsubscribe, subscription=DEFAULT)
    world.tick(101)
    world.operate(encode_subscribe, subscription="t")
    copy = copy_of(world.machine)
    world.tick(101)
    replay(copy, *world.log[-1])
    assert copy.digest() == world.machine.digest()
    assert [each.name for each in world.machine.describe(QUEUE, 0).subscriptions] == ["t"]


def test_a_receive_on_its_way_may_take_more_bytes_than_it_asked_for():
    world = CheckedQueue(max_bytes=1_000, overflow="drop_oldest", max_message_bytes=900)
    client = Client(world)
    world.publish(bodies=[b"x" * 800])
    taker = commands.DeliverRequest(*client.by(), QUEUE, DEFAULT, 1, max_bytes=1)
    deliver = commands.encode_deliver([taker])
    assert isinstance(world.admission.admit(deliver, b"", world.index + 1, world.now), Admitted)
    body = encode([b"y" * 300], queue=QUEUE, partition=0)
    assert isinstance(world.admit(body, index=world.index + 2), Later)


def test_one_dead_letter_does_not_keep_the_lifetimes_of_all_behind_it():
    world = Unchecked(message_ttl=86_400)
    client = Client(world)
    world.publish(1)
    client.nack(client.take(1), reject=True)
    for _ in range(2_500):
        world.publish(1)
        client.ack(client.take(1))
    assert len(list(world.machine._state.partitions[QUEUE, 0].timers.lifetimes)) <= 1_024
    assert copy_of(world.machine).digest() == world.machine.digest()


def lowered_limit(level, subscriptions, **options):
    """The messages after each command, from the first send over a lowered limit on; and the world."""
    world = CheckedQueue(max_messages=100, **options)
    world.apply(encode_activate_level(level))
    for name in subscriptions:
        world.subscribe(name)
    world.publish(80, keys=[b"%d" % at for at in range(80)])
    for name in DEFAULT, *subscriptions:
        client = Client(world)
        delivery = client.take(80, subscription=name)
        client.ack(delivery, *[(at, at + 1) for at in range(0, 80, 2)])
        client.nack(delivery, *[(at, at + 1) for at in range(1, 70, 2)])
    world.update(max_messages=10)
    world.publish(2)
    counts = [world.partition().messages]
    world.publish(2)
    while counts[-1] > 10 and len(counts) < 50:
        counts.append(world.partition().messages)
        restored = copy_of(world.machine)
        world.tick(0.001)
        replay(restored, *world.log[-1])
        assert restored.digest() == world.machine.digest()
    return counts, world


@pytest.mark.parametrize(
    ("subscriptions", "options"),
    [
        ((), {"overflow": "drop_oldest"}),
        ((), {"overflow": "dead_letter", "ordering": "key"}),
        (("other",), {"overflow": "drop_oldest", "priorities": 2}),
    ],
)
def test_the_excess_over_a_lowered_limit_is_evicted_in_steps(subscriptions, options, monkeypatch):
    monkeypatch.setattr(overflow, "EVICTED_SPANS", 8)
    counts, world = lowered_limit(3, subscriptions, **options)
    at_once, expected = lowered_limit(2, subscriptions, **options)
    assert at_once == [10] == counts[-1:]
    assert all(0 <= before - after <= 16 for before, after in pairwise([40, *counts]))
    for name in DEFAULT, *subscriptions:
        assert world.stats(subscription=name) == expected.stats(subscription=name)
        left = [Client(each).take(100, subscription=name) for each in (world, expected)]
        assert offsets(*left[0].ranges) == offsets(*left[1].ranges)


def test_admission_does_not_search_all_of_a_lowered_limits_excess(monkeypatch):
    monkeypatch.setattr(overflow, "EVICTED_SPANS", 8)

    def work(messages):
        world = Unchecked(max_bytes=1 << 20, overflow="drop_oldest")
        world.apply(encode_activate_level(3))
        world.publish(messages)
        client = Client(world)
        delivery = client.take(messages)
        client.ack(delivery, *[(at, at + 1) for at in range(0, messages, 2)])
        client.nack(delivery, *[(at, at + 1) for at in range(3, messages, 2)])
        world.update(max_bytes=100)
        body = encode([b"x" * 10], queue=QUEUE, partition=0)
        calls = most_calls_in_a_step(world.admit(body) for _ in range(1))
        world.admission = world.machine.admission()
        assert world.publish(1).base_offset == messages
        for _ in range(messages // 8):
            world.tick(0.001)
        assert world.partition().message_bytes == 100
        return calls

    assert work(800) < 1.5 * work(100)


def test_a_window_of_times_can_only_become_longer():
    world = CheckedQueue(ordering="timestamp", reorder_window=5)
    assert world.config.updated({"reorder_window": 6}).reorder_window_us == 6 * SECOND
    for shorter in (4, None):
        with pytest.raises(InvalidArgument, match="only become longer"):
            world.config.updated({"reorder_window": shorter})


def test_every_reason_to_die_can_be_asked_for():
    released = {"delivery_limit", "rejected", "expired", "overflow", "late", "queue_deleted"}
    assert set(DEAD_LETTER_REASONS) == released | {"skipped"}
