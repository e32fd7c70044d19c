"""Idle partitions share their empty structures, and periodic work leaves them out."""

import tracemalloc

import pytest
from queue_world import QUEUE, Client, World, copy_of

from raftq.errors import InvalidArgument
from raftq.machine import Meta
from raftq.queue import commands
from raftq.queue.commands.activate import encode_activate_level
from raftq.queue.config import QueueConfig, shared_config
from raftq.queue.machine import QueueMachine

OPTIONS = [
    {},
    {"ordering": "key"},
    {"priorities": 3},
    {"fair": True},
    {"semantics": "sqs"},
    {"message_ttl": 5, "delay": 1},
    {"max_messages": 4, "overflow": "drop_oldest"},
]


def idle_machine(queues):
    machine, config = QueueMachine(), QueueConfig.from_user({"partitions": 1})
    machine.apply(Meta(1, 1, 1, 0), encode_activate_level(3), b"")
    for queue in range(1, queues + 1):
        machine.apply(Meta(queue, 1, 1, 0), commands.encode_configure(queue, 0, 1, config), b"")
    return machine


@pytest.mark.parametrize("is_loaded", [False, True])
def test_an_idle_partition_takes_under_3_kb(is_loaded):
    slices = list(idle_machine(100).snapshot())
    QueueMachine().restore(iter(slices))
    tracemalloc.start()
    try:
        machine = QueueMachine() if is_loaded else idle_machine(100)
        if is_loaded:
            machine.restore(iter(slices))
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(machine.partitions()) == 100
    assert size < 100 * 3_000


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_using_a_partition_leaves_an_idle_one_as_it_was(options, is_loaded):
    world = World(partitions=2, configure=False)
    world.apply(encode_activate_level(3))
    world.configure(**options)
    if is_loaded:
        world.machine = copy_of(world.machine)
        world.admission = world.machine.admission()
    before = world.machine.describe(QUEUE, 1)
    world.publish(2)
    world.tick(2)
    client = Client(world)
    client.nack(client.take(1))
    assert world.machine.describe(QUEUE, 0).next_offset == 2
    assert world.machine.describe(QUEUE, 1) == before


def test_one_idle_partition_stands_for_all_with_its_audit_retention():
    world = World(partitions=3, audit_retention=5)
    world.configure(QUEUE + 1, audit_retention=7)
    kept = [(each.queue, each.audit_micros) for each in world.machine.kept()]
    assert kept == [(QUEUE, 5_000_000), (QUEUE + 1, 7_000_000)]
    assert world.machine.active_queues() == []


def test_a_partition_is_active_until_its_messages_are_released():
    world = World(retain_seconds=1)
    assert world.machine.expiring() == ()
    world.publish(2)
    client = Client(world)
    client.ack(client.take(2))
    world.expire((0, 2))
    for machine in world.machine, copy_of(world.machine):
        assert (machine.active_queues(), len(machine.expiring())) == ([QUEUE], 1)
    world.release((0, 2))
    for machine in world.machine, copy_of(world.machine):
        assert (machine.active_queues(), machine.expiring()) == ([], ())
    world.publish(1)
    assert world.machine.active_queues() == [QUEUE]


def test_each_reader_hears_of_a_change_once():
    world = World()
    world.configure(QUEUE + 1)
    take = world.machine.take_changed
    assert (take("one"), take("other")) == (None, None)
    world.publish(1)
    assert (take("one"), take("one")) == ([QUEUE], [])
    world.apply(commands.encode_drop(QUEUE + 1, 0, force=True))
    assert take("other") == [QUEUE, QUEUE + 1]


def test_a_shared_configuration_is_still_checked():
    assert shared_config({"fair": True}) is shared_config({"fair": True})
    assert shared_config({"partitions": 1}).partitions == 1
    with pytest.raises(InvalidArgument):
        shared_config({"partitions": True})
