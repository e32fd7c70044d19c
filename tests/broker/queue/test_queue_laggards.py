"""With many subscriptions, a command visits few of them, and decides what visiting all would."""

import sys
from random import Random

import pytest
from queue_random import KINDS, RandomRun
from queue_world import CheckedQueue, Client, all_bytes, copy_of, replay

from raftq.broker.queue import commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.effects import Available
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state import backlog
from raftq.log.machine import Meta

EVERY_SUBSCRIPTION_IS_FEW = 10**9


class UncheckedWorld(CheckedQueue):
    """Without the checks after each command, which visit every subscription themselves."""

    def apply(self, header, body=b"", *, position=0):
        self.index += not position
        meta = Meta(self.index, 1, self.now, position)
        self.log.append((meta, header, body))
        applied = self.machine.apply(meta, header, body)
        self.effects = applied.effects
        self.admission.applied(self.index)
        return applied.reply


def subscribed_world(subscriptions):
    world = UncheckedWorld()
    names = ["default", *(f"s{number}" for number in range(1, subscriptions))]
    for name in names[1:]:
        world.subscribe(name)
    return world, names


def assert_replay_is_equal(log, monkeypatch):
    """One machine always visits every subscription, and the other never does, and restarts."""
    plain, quick = QueueMachine(), QueueMachine()
    for number, line in enumerate(log):
        monkeypatch.setattr(backlog, "_FEW_SUBSCRIPTIONS", EVERY_SUBSCRIPTION_IS_FEW)
        expected = replay(plain, *line)
        monkeypatch.setattr(backlog, "_FEW_SUBSCRIPTIONS", 0)
        assert repr(replay(quick, *line)) == repr(expected)
        assert quick.digest() == plain.digest()
        if number % 200 == 199:
            quick = copy_of(quick)
    assert all_bytes(quick) == all_bytes(plain)


@pytest.mark.soak_cases("0", "3", "6")
@pytest.mark.parametrize("seed", range(len(KINDS)))
def test_every_kind_of_command_leads_to_the_same_state(seed, monkeypatch):
    monkeypatch.setattr("queue_random.CheckedQueue", UncheckedWorld)
    run = RandomRun(seed)
    for _ in range(300):
        run.step()
    assert_replay_is_equal(run.world.log, monkeypatch)


@pytest.mark.parametrize("seed", range(3))
def test_subscriptions_at_different_speeds_lead_to_the_same_state(seed, monkeypatch):
    draw = Random(seed)
    world, names = subscribed_world(7)
    batch_sizes = {name: draw.choice([2, 3, 30, 30]) for name in names}
    client = Client(world)
    held = []
    for _ in range(500):
        name = draw.choice(names)
        [action] = draw.choices(
            ["publish", "receive", "ack", "reject", "redrive", "subscribe again"], weights=[6, 40, 60, 2, 4, 1]
        )
        if action == "publish":
            world.publish(draw.randrange(1, 12), size=draw.randrange(1, 30))
        elif action == "receive":
            held += client.receive(batch_sizes[name], subscription=name)
        elif action == "ack" and held:
            client.ack(held.pop(draw.randrange(len(held))))
        elif action == "reject" and held:
            client.nack(held.pop(), reject=True)
        elif action == "redrive":
            world.operate(commands.encode_redrive, subscription=name)
        elif action == "subscribe again":
            world.operate(commands.encode_unsubscribe, subscription=name)
            world.subscribe(name, start=draw.choice(["earliest", "latest"]))
    assert world.partition().messages < world.partition().next_offset
    assert_replay_is_equal(world.log, monkeypatch)


@pytest.mark.parametrize("change", ["redrive", "subscribe"])
def test_a_message_that_is_needed_again_outlasts_the_slowest_subscription(change):
    world, (slowest, rejecting, *others) = subscribed_world(6)
    client = Client(world)
    world.publish(3)
    client.nack(client.take(3, subscription=rejecting), reject=True)
    for name in others:
        client.ack(client.take(3, subscription=name))
    client.ack(client.take(1, subscription=slowest))
    if change == "redrive":
        world.operate(commands.encode_redrive, subscription=rejecting)
    else:
        world.subscribe("late")
    counted = world.partition().messages
    client.ack(client.take(2, subscription=slowest))
    assert world.partition().messages == counted == 3


def calls_during(work):
    calls = 0

    def count(_frame, event, _argument):
        nonlocal calls
        calls += event == "call"

    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(None)
    return calls


def calls_per_message(subscriptions, situation, settle):
    """The Python calls for receiving and settling a single message."""
    world, names = subscribed_world(subscriptions)
    client = Client(world)
    world.publish(40)
    active, messages = names, 2
    if situation != "all in turn":
        active, messages = names[-2:], 39
    if situation == "the others are done":
        for name in names[:-2]:
            delivery = client.take(40, subscription=name)
            client.nack(delivery, (0, 1), reject=True)
            client.ack(delivery, (1, 40))

    def work():
        for _ in range(messages):
            for name in active:
                settle(client, client.take(1, subscription=name))

    return calls_during(work) / (messages * len(active))


def reject(client, delivery):
    client.nack(delivery, reject=True)


@pytest.mark.parametrize("settle", [Client.ack, reject])
@pytest.mark.parametrize("situation", ["all in turn", "the others are idle", "the others are done"])
def test_a_message_costs_about_the_same_with_ten_times_the_subscriptions(situation, settle):
    assert calls_per_message(200, situation, settle) < 1.5 * calls_per_message(20, situation, settle)


@pytest.mark.parametrize("options", [{"ordering": "key"}, {"max_in_flight": 1}])
def test_an_ack_wakes_the_consumers_of_its_own_subscription_only(options):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level())
    world.configure(**options)
    world.subscribe("billing")
    world.publish(2, keys=[b"a", b"a"])
    client = Client(world)
    client.ack(client.take(1, subscription="billing"))
    assert world.effects == (Available(1, "billing"),)
