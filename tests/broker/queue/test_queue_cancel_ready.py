"""Goal: CANCEL_READY discards what waits in every subscription, in every ordering, and nothing else."""

import random

import pytest
from queue_world import QUEUE, SECOND, CheckedQueue, Client, copy_of, offsets

from raftq.base import levels
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.offset_commands import encode_cancel
from raftq.broker.queue.state import deliveries
from raftq.errors import UnsupportedVersion

OPTIONS = [
    {},
    {"priorities": 3},
    {"ordering": "key"},
    {"ordering": "key", "priorities": 3},
    {"fair": True},
    {"fair": True, "ordering": "key", "max_in_flight_per_key": 1},
    {"ordering": "timestamp", "reorder_window": 1},
    {"semantics": "sqs"},
    {"semantics": "sqs", "ordering": "key"},
    {"retain": "log"},
    {"max_in_flight": 3},
]


def world_with(**options):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(levels.READY_CANCELS.level))
    world.configure(**options)
    return world


def cancel(world, *chosen):
    header = encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=chosen, ready=True)
    return world.apply(header).count


def drain(client, subscription="default"):
    received = []
    while taken := client.receive(10, subscription=subscription):
        for delivery in taken:
            received += offsets(*delivery.ranges)
            client.ack(delivery)
    return sorted(received)


def waiting_everywhere(world):
    """According to the read-only query, which shares no code with the command."""
    standings = world.machine.standings(QUEUE, 0, 0, world.partition().next_offset)
    waiting = [
        set(offsets(*(each for each in rows if each.state in {"ready", "delayed"}))) for rows in standings.values()
    ]
    return set.intersection(*waiting)


def test_cancel_ready_is_refused_below_its_feature_level():
    world = CheckedQueue()
    world.apply(encode_activate_level(5))
    world.publish(1)
    header = encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[0], ready=True)
    assert isinstance(world.apply(header), UnsupportedVersion)
    assert world.stats().ready == 1


def test_a_message_in_flight_is_left_alone_and_survives_its_requeue():
    world = world_with()
    client = Client(world)
    world.publish(3)
    held = client.take(1, prefetch=True)
    assert cancel(world, 0, 1, 99) == 1
    client.nack(held)
    assert drain(client) == [0, 2]
    assert cancel(world, 0, 1, 2) == 1, "a retry gets the same count"


def test_a_cancelled_retry_no_longer_blocks_its_key():
    world = world_with(ordering="key")
    client = Client(world)
    world.publish(2, keys=[b"k", b"k"])
    client.nack(client.take(1), delay_us=60 * SECOND)
    assert client.receive() == []
    assert cancel(world, 0) == 1
    assert drain(client) == [1]


def test_one_subscription_can_make_it_too_late_for_all():
    world = world_with()
    world.subscribe("billing")
    client = Client(world)
    world.publish(4)
    client.ack(client.take(1))
    client.nack(client.take(1), reject=True)
    client.take(1)
    world.subscribe("late", start="latest")
    assert cancel(world, 0, 1, 2, 3) == 1
    assert drain(client, "billing") == [0, 1, 2]


def test_a_later_subscription_of_a_log_does_not_get_it():
    world = world_with(retain="log")
    world.publish(3)
    assert cancel(world, 1) == 1
    world.subscribe("later")
    assert drain(Client(world), "later") == [0, 2]


def test_messages_in_compressed_deliveries_are_left_alone(monkeypatch):
    for name in "LOOSE_ROWS", "LOOSE_SPANS", "CROWDED":
        monkeypatch.setattr(deliveries, name, 2)
    world = world_with()
    client = Client(world)
    world.publish(12)
    held = [client.take(1) for _ in range(10)]
    in_flight = world.machine.partition_state(QUEUE, 0).subscriptions["default"].in_flight
    assert in_flight.stored
    assert cancel(world, *range(11)) == 1
    for delivery in held:
        client.nack(delivery)
    assert drain(client) == [*range(10), 11]


@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_every_message_is_either_cancelled_or_delivered_to_all(options):
    choose, world = random.Random(1), world_with(delivery_limit=None, **options)
    names = ["default", "billing"]
    world.subscribe("billing")
    client, held, cancelled = Client(world), [], set()
    acked = {name: [] for name in names}
    for _ in range(25):
        columns = {"keys": [choose.choice([b"a", b"b", b"c"]) for _ in range(3)]}
        if "priorities" in options:
            columns["priorities"] = [choose.randrange(3) for _ in range(3)]
        if options.get("ordering") == "timestamp":
            columns["times"] = [world.now + choose.randrange(SECOND) for _ in range(3)]
        world.publish(3, **columns)
        world.tick(0.4)
        held += client.receive(choose.randint(1, 3), subscription=choose.choice(names))
        if held and choose.randrange(4):
            delivery = held.pop(0)
            if choose.randrange(2):
                assert not client.ack(delivery).stale
                acked[delivery.subscription] += offsets(*delivery.ranges)
            else:
                client.nack(delivery, delay_us=choose.choice((0, 2 * SECOND)))
        end = world.partition().next_offset
        chosen = {choose.randrange(end) for _ in range(3)}
        cancelled |= chosen & waiting_everywhere(world)
        assert cancel(world, *chosen) == len(chosen & cancelled)
    assert cancelled
    assert copy_of(world.machine).digest() == world.machine.digest()
    for delivery in held:
        client.nack(delivery)
    for name in names:
        world.tick(60)
        assert sorted(acked[name] + drain(client, name)) == sorted(set(range(end)) - cancelled)
