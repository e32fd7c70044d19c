"""Purges and redrives that overlap each other, or other work that runs in steps."""

from itertools import permutations

import pytest
from queue_large import HOUR, by_message, failed_world, finish, run_ticks, sweep
from queue_world import SECOND, CheckedQueue, Client, copy_of

from raftq.broker.queue.administration import operations, tick
from raftq.broker.queue.administration.sweeps import TURN_US
from raftq.broker.queue.commands.activate import encode_activate_level
from raftq.broker.queue.commands.sweep import COUNT_DEAD, POLL, PURGE, PURGE_DEAD, REDRIVE
from raftq.broker.queue.consuming import deliver, session_commands
from raftq.broker.queue.state import sweeps
from raftq.errors import Busy


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(sweeps, "STEP_SPANS", 3)


def holding_world(messages=24, **options):
    """A world, and a client that holds all its messages in one delivery."""
    world = CheckedQueue(**options)
    world.apply(encode_activate_level(3))
    world.publish(messages)
    client = Client(world)
    return world, client, client.take(messages)


def mixed_world(**options):
    """Dead letters alternate with messages that wait for a retry."""
    world, client, delivery = holding_world(**options)
    singles = [(at, at + 1) for at in range(24)]
    client.nack(delivery, *singles[::2], reject=True)
    client.nack(delivery, *singles[1::2], delay_us=HOUR)
    return world


def standings(world):
    return by_message(world.machine.standings(world.partition().queue, 0, 0, 99))


@pytest.mark.parametrize("options", [{}, {"max_messages": 24}], ids=str)
@pytest.mark.parametrize("actions", list(permutations((PURGE, PURGE_DEAD, REDRIVE, COUNT_DEAD), 2)), ids=str)
def test_overlapping_sweeps_end_as_if_one_followed_the_other(actions, options):
    world, twin = mixed_world(**options), mixed_world(**options)
    calls = list(enumerate(actions, 1))
    expected = [finish(twin, action, request=request) for request, action in calls]
    for request, action in calls:
        sweep(world, action, request=request)
    world.machine = copy_of(world.machine)
    for _ in range(40):
        replies = [sweep(world, action, POLL, request=request) for request, action in calls[::-1]]
        if all(reply.is_done for reply in replies):
            break
        world.tick(0.001)
    assert [sum(reply.counts.values()) for reply in replies[::-1]] == expected
    assert standings(world) == standings(twin)


def test_a_redrive_that_needs_its_caller_does_not_block_others_for_ever():
    world = mixed_world(max_messages=24)
    sweep(world, REDRIVE, request=1)
    sweep(world, PURGE_DEAD, request=2)
    run_ticks(world)
    assert world.stats().dead == 12
    world.tick(TURN_US / SECOND)
    run_ticks(world)
    assert world.stats().dead == 0


def test_a_purge_takes_the_backlog_that_a_subscription_is_still_getting(monkeypatch):
    monkeypatch.setattr(operations, "MAX_SUBSCRIBE_RANGES", 4)
    world = failed_world(delay_us=HOUR)
    assert isinstance(world.subscribe("late"), Busy)
    assert finish(world, PURGE, subscription="late") == 20


@pytest.mark.parametrize("options", [{}, {"priorities": 3}], ids=str)
def test_a_subscription_delivers_only_once_it_has_its_backlog(options, monkeypatch):
    monkeypatch.setattr(operations, "MAX_SUBSCRIBE_RANGES", 4)
    monkeypatch.setattr(deliver, "_SCATTERED_MESSAGES_MIN", 1)
    world, client, delivery = holding_world(**options)
    client.ack(delivery, *[(at, at + 1) for at in range(0, 24, 2)])
    assert isinstance(world.subscribe("late"), Busy)
    world.publish(2)
    while not client.receive(1, subscription="late"):
        world.tick(0.001)
    client.ack(delivery, *[(at, at + 1) for at in range(1, 24, 2)])
    run_ticks(world)
    assert world.stats(subscription="late").ready == 12 + 2 - 1


def test_a_redrive_does_not_wait_for_a_backlog_of_timers(monkeypatch):
    monkeypatch.setattr(tick, "STEP_WORK", 2)
    world = mixed_world()
    world.publish(200, due=[world.now + 1 + at for at in range(200)])
    world.tick(1)
    sweep(world, REDRIVE)
    while world.stats().dead:
        world.tick(0.001)
    assert world.stats().delayed > 150


def test_a_purge_takes_the_messages_of_a_client_that_has_just_closed(monkeypatch):
    monkeypatch.setattr(session_commands, "REQUEUE_WORK", 2)
    monkeypatch.setattr(tick, "STEP_WORK", 2)
    monkeypatch.setattr(sweeps, "STEP_SPANS", 500)
    world, client, delivery = holding_world()
    client.ack(delivery, *[(at, at + 1) for at in range(0, 24, 2)])
    client.release(goodbye=True)
    assert world.stats().in_flight
    assert finish(world, PURGE) == 12


def test_a_purge_takes_the_messages_of_a_delivery_that_is_expiring(monkeypatch):
    monkeypatch.setattr(tick, "STEP_WORK", 2)
    monkeypatch.setattr(sweeps, "STEP_SPANS", 500)
    world, client, delivery = holding_world()
    client.ack(delivery, *[(at, at + 1) for at in range(0, 24, 2)])
    world.tick(31)
    assert world.stats().in_flight
    assert finish(world, PURGE) == 12


def test_a_purge_does_not_wait_for_a_live_delivery():
    world, _, _ = holding_world()
    world.publish(5)
    assert finish(world, PURGE) == 5
    assert world.stats().in_flight == 24


@pytest.mark.parametrize("is_bounded", [False, True])
def test_timestamp_order_delivers_nothing_while_a_redrive_advances(is_bounded):
    world = CheckedQueue(ordering="timestamp", **{"max_messages": 24} if is_bounded else {})
    world.apply(encode_activate_level(3))
    world.publish(24, times=world.now)
    world.tick(5)
    client = Client(world)
    delivery = client.take(24)
    client.nack(delivery, *[(at, at + 1) for at in range(0, 24, 2)], reject=True)
    while not sweep(world, REDRIVE).counts:
        pass
    assert not client.receive(1)
    world.tick(2)
    run_ticks(world)
    assert client.receive(1)
