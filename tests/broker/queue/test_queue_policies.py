"""A subscription's own options in the state machine."""

import pytest
from queue_policies import policy_command, set_policy
from queue_subscription_twins import KINDS, Run, seeds
from queue_world import QUEUE, SECOND, CheckedQueue, Client, copy_of

from raftq.base import levels
from raftq.base.queue_options import NO_POLICY
from raftq.base.subscription_policy import changed
from raftq.broker.queue import commands
from raftq.broker.queue.commands.subscription_commands import with_policy
from raftq.broker.queue.config import QueueConfig, check_policy_text, read_policy_options
from raftq.broker.queue.state.partition import Partition
from raftq.errors import Busy, InvalidArgument, UnsupportedVersion

CHOICES = {
    "paused": (True, False, False),
    "visibility_timeout": (2, 9),
    "delivery_limit": (1, 2),
    "backoff": (None, 0.25),
    "max_in_flight": (None, 2),
    "delivery_rate": (None, 3),
}


def topic(**options):
    world = CheckedQueue(configure=False)
    world.activate(levels.SUBSCRIPTION_POLICIES)
    world.configure(**options)
    world.subscribe("billing")
    return world, Client(world)


def resolved(queue, **own):
    return QueueConfig.from_user(queue).for_subscription(changed(NO_POLICY, read_policy_options(own)))


def test_what_is_not_given_follows_the_queue():
    world, client = topic(visibility_timeout=10)
    set_policy(world, "billing", max_in_flight=1)
    world.update(visibility_timeout=20)
    world.publish(3)
    [delivery] = client.receive(subscription="billing")
    assert (delivery.deadline - world.now, world.stats(subscription="billing").in_flight) == (20 * SECOND, 1)
    client.receive()
    assert world.stats().in_flight == 3


@pytest.mark.parametrize("of_queue", [False, True])
@pytest.mark.parametrize("own", [False, True])
def test_a_pause_of_either_holds(of_queue, own):
    world, client = topic(paused=of_queue)
    set_policy(world, "billing", paused=own, backoff=1)
    world.publish(1)
    world.machine = copy_of(world.machine)
    assert bool(client.receive(subscription="billing")) == (not (of_queue or own))
    assert bool(client.receive()) == (not of_queue)


def test_an_ack_wakes_the_receives_that_its_own_limit_holds_back():
    world, client = topic()
    set_policy(world, "billing", max_in_flight=1)
    world.publish(2)
    client.ack(client.take(subscription="billing"))
    assert [each.subscription for each in world.effects] == ["billing"]


def test_its_own_limit_is_a_named_one():
    world, client = topic(ordering="key", implicit_limit=True)
    set_policy(world, "billing", delivery_limit=70)
    world.publish(1, keys=[b"k"])
    for name in ("default", "billing") * 70:
        client.nack(client.take(subscription=name))
    assert (world.stats().dead, world.stats(subscription="billing").dead) == (0, 1)


def test_options_that_depend_on_others():
    assert resolved({"delivery_rate": 500, "delivery_burst": 5_000}, delivery_rate=1).delivery_burst == 0
    assert resolved({"backoff": 1, "max_backoff": 9}, backoff=2).longest_pause_us == 9 * SECOND
    assert resolved({"implicit_limit": True}, backoff=2).longest_pause_us == 60 * SECOND
    assert resolved({"max_in_flight": 5}, max_in_flight=None).max_in_flight == 0


def test_a_late_command_undoes_nothing():
    world, client = topic()
    pause = policy_command(world, "billing", paused=True)
    assert [world.apply(pause), world.apply(pause)] == [None, None]
    set_policy(world, "billing", paused=False)
    assert isinstance(world.apply(pause), Busy)
    world.publish(1)
    assert client.receive(subscription="billing")


def test_both_commands_need_the_level():
    world = CheckedQueue()
    subscribe = commands.encode_subscribe(commands.SESSIONLESS, queue=QUEUE, partition=0, subscription="new")
    headers = (
        policy_command(world, "default", paused=True),
        with_policy(subscribe, changed(NO_POLICY, {"paused": True})),
    )
    assert all(isinstance(world.apply(header), UnsupportedVersion) for header in headers)


@pytest.mark.parametrize(
    "text", ["[]", "{}", '{"fair":true}', '{"paused":1}', '{"backoff_us": 1}', '{"backoff_us":-1}']
)
def test_a_malformed_policy_is_refused(text):
    with pytest.raises(InvalidArgument):
        check_policy_text(text)


class PolicyRun(Run):
    """A subscription with options of its own behaves like a queue that has them."""

    def __init__(self, seed):
        super().__init__(seed)
        self.inherited = {"delivery_limit": 2, "visibility_timeout": 4} | KINDS[seed % len(KINDS)]
        for each in self, *self.twins:
            each.world.activate(levels.SUBSCRIPTION_POLICIES)

    def change_policy(self):
        twin = self.draw.choice(self.twins)
        name = self.draw.choice(list(CHOICES))
        if name == "backoff" and self.world.config.is_sqs_fifo:
            return  # Each range has its own jitter, so a filter's gaps change which message group is freed first.
        if self.draw.randrange(3):
            value = self.draw.choice(CHOICES[name])
            set_policy(self.world, twin.name, **{name: value})
        else:
            value = self.inherited.get(name, False if name == "paused" else None)
            set_policy(self.world, twin.name, inherit=[name])
        twin.world.update(**{name: value})

    def run(self):
        for _ in range(40):
            self.change_policy()
            self.step()
            self.step()


@pytest.mark.parametrize("seed", seeds(len(KINDS), soak=10 * len(KINDS)))
def test_a_subscription_behaves_like_a_queue_with_its_options(seed):
    PolicyRun(seed).run()


def test_the_twins_find_a_limit_that_is_read_from_the_queue(monkeypatch):
    monkeypatch.setattr(Partition, "delivery_limit", lambda partition, _: partition.config.delivery_limit)

    def run_all():
        for seed in range(len(KINDS)):
            PolicyRun(seed).run()

    with pytest.raises(AssertionError):
        run_all()
