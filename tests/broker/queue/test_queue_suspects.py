"""What an expiry or a crash counts, by feature level and kind of delivery."""

import pytest
from queue_world import CheckedQueue, Client, copy_of

from raftq.broker.queue import commands
from raftq.broker.queue.commands.activate import encode_activate_level


def abandon(world, client, how):
    world.machine = copy_of(world.machine)
    if how == "expiry":
        world.tick(31)
    else:
        client.release()


@pytest.mark.parametrize(("how", "dead"), [("expiry", 3), ("crash", 1)])
@pytest.mark.parametrize(("level", "prefetch"), [(1, True), (2, False)])
def test_level_1_and_explicit_receives_keep_their_counting(level, prefetch, how, dead):
    world = CheckedQueue(delivery_limit=1)
    if level == 2:
        world.apply(encode_activate_level())
    world.publish(3)
    client = Client(world)
    client.take(prefetch=prefetch)
    abandon(world, client, how)
    assert world.stats().dead == dead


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
