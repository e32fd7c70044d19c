"""A partition of an abandoned group behaves like a new one, at higher offsets."""

import random

import pytest
from queue_world import NOON, QUEUE, SECOND, CheckedQueue, Client, offsets

from raftq.base.ids import GENERATION_EPOCHS, GENERATION_OFFSETS, RECOVERY_TERMS
from raftq.base.queue_options import SubscriptionSpec
from raftq.broker.queue import commands
from raftq.broker.queue.commands.core import encode_activate_level, encode_add_partition
from raftq.broker.queue.commands.recovery_commands import encode_restart_partition
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import InvalidArgument, UnsupportedVersion
from raftq.log.machine import Meta


def opening(generation, **options):
    header = encode_add_partition(QUEUE, 0, 1, QueueConfig.from_user(options), [SubscriptionSpec("default")])
    return encode_restart_partition(generation, header) if generation else header


def at_level(level):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(level))
    return world


def delivered(generation, options):
    """The offsets that a seeded workload delivers, relative to the partition's first one."""
    world, choose, seen = at_level(3), random.Random(1), []
    world.apply(opening(generation, **options))
    client = Client(world)
    for _ in range(25):
        keys = [b"%d" % choose.randrange(4) for _ in range(3)]
        world.publish(3, keys=keys, times=[world.now] * 3)
        for delivery in client.receive(2):
            seen += offsets(*delivery.ranges)
            choose.choice((client.ack, client.ack, client.nack))(delivery)
        world.now += SECOND
        world.apply(commands.encode_tick())
        world.machine.restore(iter([b"".join(world.machine.snapshot())]))
        world.admission = world.machine.admission()
    return [offset - generation * GENERATION_OFFSETS for offset in seen]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"ordering": "key"},
        {"ordering": "timestamp"},
        {"priorities": 3},
        {"retain_seconds": 60},
        {"max_messages": 10, "overflow": "drop_oldest"},
    ],
)
def test_a_restarted_partition_delivers_like_a_new_one(options):
    expected = delivered(0, options)
    assert expected
    assert delivered(2, options) == expected


def test_producer_epochs_start_above_those_of_the_lost_log():
    world = at_level(3)
    world.apply(opening(1))
    opened = world.apply(commands.encode_open_producer(QUEUE, 0, 5, epoch=0, opener=9))
    assert opened.epoch == GENERATION_EPOCHS + 1


def test_a_restart_needs_level_3_and_never_replaces_a_partition():
    assert isinstance(at_level(2).apply(opening(1)), UnsupportedVersion)
    world = at_level(3)
    world.apply(opening(0))
    assert isinstance(world.apply(opening(1)), InvalidArgument)


@pytest.mark.parametrize(("level", "ids"), [(2, 1), (3, 2)])
def test_a_session_id_is_not_used_again_after_a_forced_recovery(level, ids):
    def opened(term):
        machine = QueueMachine()
        machine.apply(Meta(1, 1, NOON, 0), encode_activate_level(level), b"")
        return machine.apply(Meta(2, term, NOON, 0), commands.encode_open_session(), b"").reply

    assert len({opened(5).session, opened(5 + RECOVERY_TERMS).session}) == ids
