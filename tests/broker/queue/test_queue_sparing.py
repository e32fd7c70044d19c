"""The age of a log's messages ends them for readers, and leaves them to the subscriptions."""

import random

import pytest
from queue_world import QUEUE, CheckedQueue, Client, copy_of, offsets

from raftq.base import levels
from raftq.base.endings import KEY_DELETED
from raftq.base.limits import SECOND
from raftq.broker.queue import commands
from raftq.broker.queue.commands.core import encode_renew_subscription
from raftq.broker.queue.commands.retention_commands import (
    encode_age_out,
    encode_discard_unasked,
    encode_remove_messages,
)
from raftq.broker.queue.state import operation_progress
from raftq.errors import InvalidArgument, UnsupportedVersion
from raftq.log.machine import RetentionBound


def log_at(rule, **options):
    world = CheckedQueue(configure=False, partitions=options.pop("partitions", 1))
    world.activate(rule)
    world.configure(retain_seconds=60, **options)
    return world


def asked_log(**options):
    world = log_at(levels.SPARED_BACKLOGS, **options)
    world.apply(encode_renew_subscription(QUEUE, "default"))
    return world


def age_out(world, offset, partition=0):
    return world.apply(world.machine.expire_command((RetentionBound(QUEUE, partition, offset),), is_by_age=True))


def drained(client, **options):
    found = []
    while deliveries := client.receive(100, **options):
        for delivery in deliveries:
            found += offsets(*delivery.ranges)
            client.ack(delivery)
    return found


@pytest.mark.parametrize("options", [{}, {"ordering": "key"}, {"priorities": 3}, {"fair": True}])
def test_age_spares_what_is_ready_scheduled_retrying_or_in_flight(options):
    world = asked_log(**options)
    client = Client(world)
    world.publish(3, keys=[b"a", b"b", b"c"])
    world.publish(1, keys=[b"d"], due=[world.now + 9 * SECOND])
    client.nack(client.take(1), delay_us=5 * SECOND)
    in_flight = client.take(1)
    age_out(world, 4)
    assert world.partition().first_offset == 4
    client.nack(in_flight, delay_us=1)
    world.tick(10)
    assert world.machine.settled(QUEUE, 0, 0, 4) == []
    assert sorted(drained(client)) == [0, 1, 2, 3]
    assert world.is_settled(0, 4)


def test_below_level_10_age_discards():
    world = log_at(levels.SPARED_REDRIVES)
    world.subscribe("billing")
    world.publish(3)
    assert isinstance(world.apply(encode_age_out([RetentionBound(QUEUE, 0, 2)])), UnsupportedVersion)
    age_out(world, 2)
    assert world.stats(subscription="billing").discarded == 2


def test_a_default_that_nobody_has_asked_for_spares_nothing():
    world = log_at(levels.SPARED_BACKLOGS)
    world.subscribe("billing")
    world.publish(3)
    for paused in True, False:
        world.update(paused=paused)
    age_out(world, 2)
    assert (world.stats().ready, world.stats(subscription="billing").ready) == (1, 3)
    world.subscribe("late")
    assert world.stats(subscription="late").ready == 1


def test_a_delivery_in_one_partition_before_the_rise_spares_the_others():
    world = log_at(levels.SPARED_REDRIVES, partitions=2)
    client = Client(world)
    world.publish(1)
    client.ack(client.take(1))
    world.activate(levels.SPARED_BACKLOGS)
    world.publish(3, partition=1)
    age_out(world, 3, partition=1)
    assert world.stats(partition=1).ready == 3


def test_a_receive_overtakes_the_discarding_for_an_unasked_default():
    world = asked_log()
    world.publish(3)
    age_out(world, 3)
    world.apply(encode_discard_unasked([RetentionBound(QUEUE, 0, 3)]))
    assert world.stats().ready == 3


def test_a_bound_takes_spared_messages_except_redriven_ones():
    world = asked_log()
    client = Client(world)
    world.publish(6)
    client.nack(client.take(1), reject=True)
    world.operate(commands.encode_redrive)
    in_flight = client.take(2)
    age_out(world, 5)
    world.expire((0, 3))
    client.nack(in_flight, delay_us=1)
    world.tick(1)
    assert drained(client) == [0, 3, 4, 5]


def test_a_bound_that_takes_several_steps_stops_at_its_offset(monkeypatch):
    monkeypatch.setattr(operation_progress, "STEP_SPANS", 2)
    world = asked_log(priorities=2)
    world.publish(100)
    age_out(world, 90)
    world.expire((0, 40))
    world.expire((0, 60))
    age_out(world, 100)
    for _ in range(20):
        world.tick(1)
    assert drained(Client(world)) == list(range(60, 100))


def test_a_time_to_live_ends_spared_messages():
    world = asked_log(message_ttl=10)
    client = Client(world)
    world.publish(2)
    in_flight = client.take(1)
    age_out(world, 2)
    world.tick(11)
    client.nack(in_flight)
    assert (world.stats().dead, drained(client)) == (2, [])


@pytest.mark.parametrize("is_deleted_first", [True, False])
def test_a_deleted_key_is_not_spared(is_deleted_first):
    world = asked_log(index_keys=True)
    client = Client(world)
    world.publish(4, keys=[b"a", b"a", b"b", b"b"])
    in_flight = client.take(1)
    if not is_deleted_first:
        age_out(world, 3)
    world.apply(encode_remove_messages(QUEUE, 0, 0, KEY_DELETED, ranges=[(0, 2)]))
    world.release_past()
    age_out(world, 4)
    client.nack(in_flight, delay_us=1)
    world.tick(1)
    assert drained(client) == [2, 3]


def test_what_level_9_has_expired_in_flight_stays_expired():
    world = log_at(levels.SPARED_REDRIVES)
    client = Client(world)
    world.publish(3)
    in_flight = client.take(1)
    age_out(world, 1)
    world.activate(levels.SPARED_BACKLOGS)
    age_out(world, 3)
    client.nack(in_flight, delay_us=1)
    assert drained(client) == [1, 2]


@pytest.mark.parametrize("seed", range(5))
def test_every_message_is_acknowledged_in_key_order_however_the_floor_rises(seed):
    choose = random.Random(seed)
    world = asked_log(ordering="key", delivery_limit=None)
    client = Client(world)
    keys, acknowledged = [], []
    for _ in range(60):
        keys.append(b"%d" % choose.randrange(3))
        world.publish(1, keys=keys[-1:])
        age_out(world, choose.randrange(len(keys) + 1))
        for delivery in client.receive(choose.randint(1, 3)) if choose.random() < 0.4 else ():
            if choose.random() < 0.5:
                client.nack(delivery, delay_us=SECOND)
            else:
                acknowledged += offsets(*delivery.ranges)
                client.ack(delivery)
        world.tick(0.4)
        assert copy_of(world.machine).digest() == world.machine.digest()
    world.tick(5)
    acknowledged += drained(client)
    assert sorted(acknowledged, key=keys.__getitem__) == sorted(range(60), key=keys.__getitem__)


def test_only_a_log_at_level_10_can_lose_its_last_subscription():
    world = log_at(levels.SPARED_REDRIVES)
    assert isinstance(world.operate(commands.encode_unsubscribe), InvalidArgument)
    world.activate(levels.BARE_LOGS)
    world.operate(commands.encode_unsubscribe)
    assert world.partition().subscriptions == ()
    world.update(retain="until_settled", retain_seconds=None)
    assert isinstance(world.operate(commands.encode_unsubscribe), InvalidArgument)
    world.publish(1)
    assert drained(Client(world)) == [0]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"ordering": "key"},
        {"fair": True},
        {"priorities": 2},
        {"max_messages": 9},
        {"max_messages": 9, "overflow": "drop_oldest"},
    ],
)
def test_a_log_without_subscriptions_keeps_its_messages_for_a_later_one(options):
    world = log_at(levels.BARE_LOGS, dedup_window=60, **options)
    world.operate(commands.encode_unsubscribe)
    for _ in range(4):
        world.publish(5)
    world.publish(2, dedup_hashes=[b"d" * 16] * 2)
    world.publish(1, due=[world.now + SECOND])
    world.publish(2, expire=[world.now + SECOND, world.now - SECOND])
    world.tick(2)
    age_out(world, 19)
    world.release_past()
    assert world.is_settled(0, 19)
    world.subscribe("late")
    assert drained(Client(world), subscription="late") == [19, 20, 22]
