"""What an expiry or a crash counts, by feature level and kind of delivery."""

import pytest
from queue_world import CheckedQueue, Client, copy_of, offsets

from raftq.base.limits import SECOND
from raftq.broker.queue import commands
from raftq.broker.queue.administration import tick
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.state import deliveries


def abandon(world, client, how):
    world.machine = copy_of(world.machine)
    if how == "expiry":
        world.tick(31)
    else:
        client.release()


def at_level(level, **options):
    world = CheckedQueue(configure=False)
    if level > 1:
        world.apply(encode_activate_level(level))
    world.configure(**options)
    return world


def dead_offsets(world):
    return [letter.offset for letter in world.dead()]


@pytest.mark.parametrize(
    ("level", "prefetch", "how", "dead"),
    [
        (1, True, "expiry", 3),
        (1, True, "crash", 1),
        (9, False, "expiry", 3),
        (9, False, "crash", 1),
        (10, False, "expiry", 1),
        (10, False, "crash", 1),
    ],
)
def test_what_an_abandoned_receive_counts(level, prefetch, how, dead):
    world = at_level(level, delivery_limit=1)
    world.publish(3)
    client = Client(world)
    client.take(prefetch=prefetch)
    abandon(world, client, how)
    assert world.stats().dead == dead


def test_an_expiry_counts_for_the_oldest_unsettled_message_and_the_others_return_at_once():
    world = at_level(10, delivery_limit=2, backoff=10)
    world.publish(5)
    client = Client(world)
    client.ack(client.take(), (0, 2))
    abandon(world, client, "expiry")
    again = client.take()
    assert (offsets(*again.ranges), again.failures) == ([3, 4], (0,))
    client.ack(again)
    world.tick(10)
    assert offsets(*client.take().ranges) == [2]
    abandon(world, client, "expiry")
    assert dead_offsets(world) == [2]


def test_a_message_at_which_a_batch_always_hangs_dies_alone():
    world = at_level(10, delivery_limit=3, backoff=0)
    world.publish(10)
    client = Client(world)
    client.ack(client.take(), (0, 4))
    for _ in range(3):
        abandon(world, client, "expiry")
        rest = client.take()
    assert (dead_offsets(world), offsets(*rest.ranges)) == ([4], [5, 6, 7, 8, 9])


@pytest.mark.parametrize("interruption", ["none", "crash", "goodbye"])
def test_a_stored_delivery_that_expires_in_steps_counts_one_failure(monkeypatch, interruption):
    monkeypatch.setattr(tick, "STEP_WORK", 4)
    monkeypatch.setattr(deliveries, "LOOSE_SPANS", 2)
    monkeypatch.setattr(deliveries, "CROWDED", 2)
    world = at_level(10, delivery_limit=1)
    world.publish(40)
    client = Client(world)
    client.ack(client.take(40), *[(even, even + 1) for even in range(0, 40, 2)])
    (partition,) = world.machine._state.partitions.values()
    assert partition.subscriptions["default"].in_flight.stored
    world.now += 31 * SECOND
    world.apply(commands.encode_tick())
    assert 0 < world.stats().in_flight < 20
    world.machine = copy_of(world.machine)
    if interruption != "none":
        client.release(goodbye=interruption == "goodbye")
    for _ in range(20):
        world.apply(commands.encode_tick())
    assert (dead_offsets(world), world.stats().ready) == ([1], 19)


def test_an_expiry_in_an_sqs_queue_counts_for_every_message():
    world = at_level(10, semantics="sqs", delivery_limit=1)
    world.publish(3)
    client = Client(world)
    client.take()
    abandon(world, client, "expiry")
    assert dead_offsets(world) == [0, 1, 2]


@pytest.mark.parametrize("how", ["expiry", "crash"])
def test_only_started_messages_count_also_after_a_restore(how):
    world = CheckedQueue(delivery_limit=2)
    world.apply(encode_activate_level())
    world.publish(3)
    for suspicions in [(), (1,), (1, 2, 1)]:
        client = Client(world)
        delivery = client.take(prefetch=True)
        assert delivery.suspicions == suspicions
        if suspicions:
            client.settle(commands.encode_start, delivery, [(1, 2)], client.by(), {})
        abandon(world, client, how)
    assert [each[:2] for each in Client(world).take().ranges] == [(0, 1), (2, 3)]
    assert world.stats().dead == 1


@pytest.mark.parametrize("how", ["expiry", "crash"])
def test_a_message_that_was_only_prefetched_does_not_fail(how):
    world = CheckedQueue(delivery_limit=1)
    world.apply(encode_activate_level())
    world.publish(3)
    client = Client(world)
    client.take(prefetch=True)
    abandon(world, client, how)
    assert (world.stats().ready, world.stats().dead) == (3, 0)


def test_a_message_may_be_started_twice():
    world = CheckedQueue(delivery_limit=1)
    world.apply(encode_activate_level())
    world.publish(3)
    client = Client(world)
    delivery = client.take(prefetch=True)
    for ranges in [(0, 1)], [(0, 2)]:
        client.settle(commands.encode_start, delivery, ranges, client.by(), {})
    abandon(world, client, "expiry")
    assert world.stats().dead == 2
