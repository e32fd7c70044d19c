"""Idle partitions share their empty structures, and periodic work leaves them out."""

from itertools import islice, pairwise

import pytest
from queue_world import QUEUE, CheckedQueue, Client, copy_of
from support.allocations import traced

from raftq.broker.queue import commands
from raftq.broker.queue.commands.activate import encode_activate_level
from raftq.broker.queue.config import QueueConfig, shared_config
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.snapshots import encoding
from raftq.broker.queue.state import incremental_snapshot
from raftq.errors import InvalidArgument
from raftq.log.machine import Meta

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
    with traced(__file__) as kept:
        machine = QueueMachine() if is_loaded else idle_machine(100)
        if is_loaded:
            machine.restore(iter(slices))
        size = kept()
    assert len(machine.partitions()) == 100
    assert 100 * 1_500 < size < 100 * 3_000


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_using_a_partition_leaves_an_idle_one_as_it_was(options, is_loaded):
    world = CheckedQueue(partitions=2, configure=False)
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
    world = CheckedQueue(partitions=3, audit_retention=5)
    world.configure(QUEUE + 1, audit_retention=7)
    kept = [(each.queue, each.audit_us) for each in world.machine.kept()]
    assert kept == [(QUEUE, 5_000_000), (QUEUE + 1, 7_000_000)]
    assert world.machine.active_queues() == []


def test_a_partition_is_active_until_its_messages_are_released():
    world = CheckedQueue(retain_seconds=1)
    assert tuple(world.machine.expiring()) == ()
    world.publish(2)
    client = Client(world)
    client.ack(client.take(2))
    world.expire((0, 2))
    for machine in world.machine, copy_of(world.machine):
        assert (machine.active_queues(), len(tuple(machine.expiring()))) == ([QUEUE], 1)
    world.release((0, 2))
    for machine in world.machine, copy_of(world.machine):
        assert (machine.active_queues(), tuple(machine.expiring())) == ([], ())
    world.publish(1)
    assert world.machine.active_queues() == [QUEUE]


def test_each_reader_is_notified_of_a_change_once():
    world = CheckedQueue()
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


def test_a_snapshot_encodes_only_what_has_changed_and_little_at_a_time(monkeypatch):
    machine, encoded = idle_machine(100), []
    encoding._empty_values()  # The first restore in a process would encode this too.
    encode = encoding._partition
    monkeypatch.setattr(encoding, "_partition", lambda each, *how: encoded.append(each) or encode(each, *how))
    steps = [(piece, len(encoded)) for piece in machine.snapshot()]
    assert max(after - before for (_, before), (_, after) in pairwise([(b"", 0), *steps])) == 8
    assert b"".join(machine.snapshot()) == b"".join(piece for piece, _ in steps)
    assert len(encoded) == 100
    config = QueueConfig.from_user({"partitions": 1, "delay": 1})
    machine.apply(Meta(101, 1, 1, 0), commands.encode_configure(7, 0, 2, config), b"")
    copy = copy_of(machine)
    assert [each.queue for each in encoded[100:]] == [7]
    assert copy.digest() == machine.digest()


@pytest.mark.parametrize("slices", range(6))
def test_a_change_during_a_snapshot_reaches_only_the_next_one(monkeypatch, slices):
    monkeypatch.setattr(incremental_snapshot, "_SLICE_ITEMS", 1)
    world = CheckedQueue(partitions=2)
    world.apply(encode_activate_level(3))
    before, snapshot = world.machine.digest(), world.machine.snapshot()
    first = list(islice(snapshot, slices))
    world.publish(1)
    earlier = QueueMachine()
    earlier.restore(iter([*first, *snapshot]))
    assert earlier.digest() == before
    assert copy_of(world.machine).digest() == world.machine.digest() != before


@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_a_cut_keeps_a_partition_that_changes_before_it_is_read(options):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(3))
    world.configure(**options)
    world.publish(2)
    [partition] = world.machine.partitions_of(QUEUE)
    cuts = [world.machine.captures() for _ in range(3)]
    for cut in cuts:
        cut.add(partition, 1)
    at_once = b"".join(cuts[0].stream(partition))
    world.tick(2)
    client = Client(world)
    client.ack(client.take(1))
    assert b"".join(cuts[1].stream(partition)) == at_once
    world.apply(commands.encode_drop(QUEUE, 0, force=True))
    assert b"".join(cuts[2].stream(partition)) == at_once
