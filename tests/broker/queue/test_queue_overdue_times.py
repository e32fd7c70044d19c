"""In timestamp order, only a message that a delivered one has overtaken is late."""

from random import Random

import pytest
from queue_world import NOON, SECOND, CheckedQueue, Client, copy_of, offsets

from raftq.base import levels


def timed():
    world = CheckedQueue(ordering="timestamp", visibility_timeout=3_600)
    world.activate(levels.OVERTAKEN_ONLY)
    return world


def given(client):
    return [offset for delivery in client.receive(100) for offset in offsets(*delivery.ranges)]


def dead(world):
    return [(letter.offset, letter.reason) for letter in world.dead()]


def test_sends_that_have_waited_through_an_outage_are_delivered():
    world = timed()
    client = Client(world)
    world.tick(30)
    world.publish(2, times=[NOON + 5, NOON + 3])
    world.publish(1, times=[NOON + 1])
    assert given(client) == [2, 1, 0]
    world.publish(1, times=[NOON + 5])
    assert given(client) == [3]
    assert dead(world) == []


def test_a_message_behind_a_delivered_one_is_late_also_after_a_snapshot():
    world = timed()
    client = Client(world)
    world.publish(1, times=[NOON])
    world.tick(30)
    assert given(client) == [0]
    world.machine = copy_of(world.machine)
    world.admission = world.machine.admission()
    world.publish(2, times=[NOON - 1, NOON + 1])
    assert dead(world) == [(1, "late")]
    assert given(client) == [2]


def test_an_overdue_message_waits_for_an_older_one_that_no_tick_has_woken():
    world = timed()
    client = Client(world)
    world.publish(1, times=[NOON])
    world.now += 30 * SECOND
    world.publish(1, times=[NOON + 1])
    assert given(client) == []
    world.tick()
    assert given(client) == [0, 1]


def test_deliveries_from_before_the_level_count():
    world = CheckedQueue(ordering="timestamp", visibility_timeout=3_600)
    client = Client(world)
    world.publish(1, times=[NOON])
    world.tick(2)
    assert given(client) == [0]
    world.activate(levels.OVERTAKEN_ONLY)
    world.publish(1, times=[NOON - 1])
    assert dead(world) == [(1, "late")]


@pytest.mark.parametrize("seed", range(10))
def test_deliveries_are_in_order_and_only_overtaken_messages_die(seed):
    random, world = Random(seed), timed()
    client = Client(world)
    times, delivered, overtaken = [], [], []
    for _ in range(60):
        world.now += random.randrange(SECOND)
        if random.random() < 0.3:
            world.tick()
        if random.random() < 0.4:
            delivered += [times[offset] for offset in given(client)]
        times.append(world.now - random.randrange(4 * SECOND))
        world.publish(1, times=times[-1:])
        if delivered and times[-1] < delivered[-1]:
            overtaken.append((len(times) - 1, "late"))
    world.tick(2)
    delivered += [times[offset] for offset in given(client)]
    assert delivered == sorted(delivered)
    assert dead(world) == overtaken
    assert len(delivered) + len(overtaken) == len(times)


def test_a_message_is_late_only_for_the_subscriptions_that_have_passed_it():
    world = timed()
    world.subscribe("away")
    client = Client(world)
    world.publish(1, times=[NOON])
    world.tick(30)
    assert given(client) == [0]
    world.publish(1, times=[NOON - 1])
    assert dead(world) == [(1, "late")]
    assert offsets(*client.take(subscription="away").ranges) == [1, 0]
