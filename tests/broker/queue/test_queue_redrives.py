"""From feature level 9, a redrive spares its messages from retention, and lifts an expiry in its subscription only."""

import pytest
from queue_groups import Clock, Group, Transfer
from queue_world import NOON, QUEUE, SECOND, CheckedQueue, Client, copy_of, offsets

from raftq.base.batch import encode
from raftq.base.endings import KEY_DELETED
from raftq.broker.queue import commands
from raftq.broker.queue.administration.undelivered import unsettled
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.retention_commands import encode_remove_messages
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.moving import backups, state_stream
from raftq.broker.queue.state import operation_progress
from raftq.errors import UnsupportedVersion


def world_at(level, **options):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(level))
    world.configure(**options)
    return world, Client(world)


def log_with_dead_letter(level, **options):
    """Offset 0 is dead, and offsets 1 to 4 are ready."""
    world, client = world_at(level, retain="log", **options)
    world.publish(5, keys=[b"k"] * 5)
    client.nack(client.take(1), reject=True)
    return world, client


def redrive(world):
    return world.operate(commands.encode_redrive)


def received(client, **options):
    return [offset for each in client.receive(1_000, **options) for offset in offsets(*each.ranges)]


def partition_of(world):
    return world.machine.partition_state(QUEUE, 0)


@pytest.mark.parametrize(("level", "left"), [(8, [3, 4]), (9, [0, 3, 4])])
@pytest.mark.parametrize("floor_at_redrive", [0, 2])
def test_a_trim_passes_over_a_redriven_message(level, left, floor_at_redrive):
    world, client = log_with_dead_letter(level)
    world.expire((0, floor_at_redrive))
    assert redrive(world).count == 1
    world.machine = copy_of(world.machine)
    world.expire((0, 3))
    assert received(client) == left


@pytest.mark.parametrize(("level", "left"), [(8, []), (9, [0])])
@pytest.mark.parametrize("delay", [0, 1])
def test_a_redriven_message_below_the_floor_outlasts_a_nack(level, left, delay):
    world, client = log_with_dead_letter(level)
    world.expire((0, 4))
    redrive(world)
    both = client.take(2)
    world.expire((0, 5))
    client.nack(both, delay_us=delay * SECOND)
    world.tick(delay)
    assert received(client) == left


def test_a_trim_in_steps_passes_over_redriven_messages(monkeypatch):
    monkeypatch.setattr(operation_progress, "STEP_SPANS", 2)
    world, client = world_at(9, retain="log")
    world.publish(30)
    delivery = client.take(30)
    for offset in range(30):
        client.nack(delivery, (offset, offset + 1), reject=offset % 3 == 0)
    redrive(world)
    world.expire((0, 20))
    world.expire((0, 29))
    assert partition_of(world).subscriptions["default"].is_running(operation_progress.RAISE_FLOOR)
    for _ in range(30):
        world.tick(0.001)
    assert received(client) == [*range(0, 30, 3), 29]


def test_a_message_redriven_before_the_rise_outlasts_later_trims():
    world, client = log_with_dead_letter(8)
    world.expire((0, 2))
    redrive(world)
    world.apply(encode_activate_level(9))
    world.expire((0, 4))
    assert received(client) == [0, 4]


def test_the_record_of_a_redrive_ends_with_its_message():
    world, client = log_with_dead_letter(9)
    world.expire((0, 5))
    redrive(world)
    client.ack(client.take())
    assert partition_of(world).needs_level_9
    world.release((0, 5))
    assert not partition_of(world).needs_level_9


def expired_in_flight_elsewhere(level):
    """Offset 0 has expired: it is dead in "default", and in flight in "billing"."""
    world, client = world_at(level)
    world.subscribe("billing")
    world.publish(1, ttl_us=2 * SECOND)
    delivery = client.take(subscription="billing")
    world.tick(3)
    return world, client, delivery


@pytest.mark.parametrize(("before", "level", "elsewhere"), [(8, 8, [0]), (8, 9, []), (9, 9, [])])
def test_a_redrive_lifts_an_expiry_in_its_own_subscription(before, level, elsewhere):
    world, client, delivery = expired_in_flight_elsewhere(before)
    world.apply(encode_activate_level(level))
    redrive(world)
    client.nack(delivery)
    world.subscribe("later")
    assert received(client, subscription="billing") == elsewhere
    assert received(client, subscription="later") == elsewhere
    client.nack(client.take())
    assert received(client) == [0]
    assert unsettled(partition_of(world), 0, world.machine._state.shared)["discarded"] == []


@pytest.mark.parametrize("level", [8, 9])
def test_a_message_redriven_before_its_expiry_keeps_it(level):
    world, client = world_at(level)
    world.publish(1, ttl_us=2 * SECOND)
    client.nack(client.take(), reject=True)
    redrive(world)
    delivery = client.take()
    world.tick(3)
    client.nack(delivery)
    assert (received(client), world.stats().dead) == ([], 1)


def delete_first(world):
    world.apply(encode_remove_messages(QUEUE, 0, 0, KEY_DELETED, ranges=[(0, 1)]))


@pytest.mark.parametrize(("level", "left"), [(8, [1, 2, 3, 4]), (9, [0, 1, 2, 3, 4])])
def test_a_removal_before_the_redrive_does_not_end_the_message_at_a_nack(level, left):
    world, client = log_with_dead_letter(level, index_keys=True)
    delete_first(world)
    redrive(world)
    client.nack(client.take(1))
    assert received(client) == left


@pytest.mark.parametrize("is_in_flight", [False, True])
@pytest.mark.parametrize("floor", [0, 1])
def test_a_deletion_after_the_redrive_ends_the_message(floor, is_in_flight):
    world, client = log_with_dead_letter(9, index_keys=True)
    world.expire((0, floor))
    redrive(world)
    delivery = client.take(1) if is_in_flight else None
    delete_first(world)
    if delivery:
        client.nack(delivery)
    assert received(client) == [1, 2, 3, 4]


@pytest.mark.parametrize(("level", "left"), [(9, [0, 1, 2, 3, 4]), (10, [1, 2, 3, 4])])
def test_a_message_that_is_deleted_in_flight_and_rejected_is_not_redriven(level, left):
    world, client = log_with_dead_letter(level, index_keys=True)
    redrive(world)
    delivery = client.take(3)
    delete_first(world)
    client.nack(delivery, reject=True)
    redrive(world)
    assert received(client) == left


def test_a_deleted_message_that_was_redriven_on_purpose_can_die_again():
    world, client = log_with_dead_letter(10, index_keys=True)
    delete_first(world)
    redrive(world)
    client.nack(client.take(1), reject=True)
    redrive(world)
    assert received(client) == [0, 1, 2, 3, 4]


def captured(world):
    captures = backups.BackupCaptures(world.machine._state)
    captures.add(partition_of(world), NOON)
    return b"".join(captures.stream(partition_of(world)))


@pytest.mark.parametrize(("level", "needed"), [(8, 1), (9, 9), (10, 9)])
def test_a_copy_with_a_spared_message_needs_level_9(level, needed):
    world, *_ = expired_in_flight_elsewhere(level)
    redrive(world)
    assert state_stream.needed_level([captured(world)]) == state_stream.level_for(partition_of(world)) == needed


@pytest.mark.parametrize(("before", "level", "first"), [(8, 8, 0), (8, 9, 2), (9, 9, 2)])
def test_a_trimmed_dead_letter_stays_trimmed_when_its_log_becomes_a_queue(before, level, first):
    world, client = log_with_dead_letter(before)
    world.expire((0, 2))
    world.apply(encode_activate_level(level))
    world.update(retain="until_settled")
    world.machine = copy_of(world.machine)
    assert world.partition().first_offset == first
    world.subscribe("later")
    assert (0 in received(client, subscription="later")) == (first == 0)
    assert backups.decoded([captured(world)]).partition.bounds.floor == first


def move_with_redriven_message(target_level):
    clock = Clock()
    source, target = Group(1, clock, level=9), Group(2, clock, level=target_level)
    source.send(commands.encode_configure(QUEUE, 0, 1, QueueConfig.from_user({"partitions": 1})))
    source.send(b"\x01", encode([b"x"], queue=QUEUE, partition=0, ttl_us=SECOND))
    clock.now += 2 * SECOND
    source.tick()
    source.send(commands.encode_redrive(SESSIONLESS, queue=QUEUE, partition=0, subscription="default"))
    return Transfer(1, source, target, QUEUE)


def test_a_message_stays_spared_through_a_move():
    transfer = move_with_redriven_message(9)
    transfer.run()
    transfer.target.restart()
    assert list(transfer.target.state.partitions[QUEUE, 0].subscriptions["default"].spared) == [(0, 1)]


def test_a_group_at_level_8_refuses_a_state_of_level_9():
    transfer = move_with_redriven_message(8)
    transfer.begin()
    transfer.fence()
    transfer.copy()
    list(transfer.state_steps(transfer.encoded_state()))
    assert isinstance(transfer.verify(), UnsupportedVersion)
