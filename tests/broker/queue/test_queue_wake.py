"""WAKE in the state machine."""

from itertools import chain
from random import Random

import pytest
from queue_filtered import partition_of, standings, subscribe
from queue_world import DEFAULT, QUEUE, SECOND, CheckedQueue, Client, all_bytes, copy_of, offsets, replay

from raftq.base.limits import MAX_WOKEN_MESSAGES
from raftq.broker.queue.administration.message_status import behind_their_keys
from raftq.broker.queue.administration.queries import standings_at
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.offset_commands import Wake, encode_cancel, encode_wake
from raftq.errors import InvalidArgument, UnsupportedVersion

HOUR = 3_600 * SECOND
ORDERS = [
    {},
    {"priorities": 3},
    {"fair": True, "max_in_flight_per_key": 2},
    {"ordering": "key"},
    {"ordering": "key", "priorities": 3},
    {"ordering": "key", "fair": True},
    {"max_messages": 20, "overflow": "drop_oldest", "message_ttl": 60},
]


def new_world(level=8, **options):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(level))
    world.configure(**options)
    return world


def wake(world, *ranges, count=0, subscription=DEFAULT):
    return world.apply(encode_wake(Wake(QUEUE, 0, subscription, count, ranges)))


@pytest.mark.parametrize(
    ("options", "command", "error"),
    [
        ({"level": 7}, {}, UnsupportedVersion),
        ({"semantics": "sqs"}, {}, InvalidArgument),
        ({"ordering": "timestamp"}, {}, InvalidArgument),
        ({}, {"subscription": "missing"}, InvalidArgument),
    ],
)
def test_a_refusal_changes_nothing(options, command, error):
    world = new_world(**options)
    world.publish(2, times=[world.now] * 2)
    before = all_bytes(world.machine)
    assert isinstance(wake(world, (0, 2), **command), error)
    assert all_bytes(world.machine) == before


def test_the_work_of_a_command_is_bounded():
    world = new_world()
    world.publish(1_000, delay_us=HOUR)
    assert isinstance(wake(world, (0, MAX_WOKEN_MESSAGES + 1)), InvalidArgument)
    assert wake(world, (500, 502), (501, 503)).ranges == ((500, 503),)
    world.tick(3_599)
    assert world.stats().ready == 3
    world.tick(1)
    world.tick()
    assert world.stats().ready == 1_000


def test_a_repeat_does_not_skip_the_next_backoff_and_failures_still_count():
    world = new_world(delivery_limit=3)
    client = Client(world)
    world.publish(delay_us=HOUR)
    for count in range(3):
        assert wake(world, (0, 1), count=count).ranges == ((0, 1),)
        client.nack(client.take(), delay_us=HOUR)
        assert wake(world, (0, 1), count=count).ranges == ()
    assert world.stats().dead == 1


@pytest.mark.parametrize("order", [{}, {"ordering": "key"}])
def test_a_message_keeps_its_priority(order):
    world = new_world(priorities=3, **order)
    world.publish(3, keys=[b"a", b"b", b"c"], priorities=[1, 0, 2], due=[0, HOUR, HOUR])
    wake(world, (1, 3))
    client = Client(world)
    assert [client.take(1).ranges[0].start for _ in range(3)] == [2, 0, 1]


def test_a_pause_and_an_expiry_still_apply():
    world = new_world(paused=True, message_ttl=7_200)
    world.publish(delay_us=HOUR)
    wake(world, (0, 1))
    assert Client(world).receive() == []
    world.tick(7_199)
    assert world.stats().ready == 1
    world.tick(1)
    assert standings(world, DEFAULT)[0][1] == "expired"


def test_an_earlier_message_of_the_key_is_found_at_any_depth():
    world = new_world(ordering="key")
    world.publish(3, keys=[b"near", b"near", b"far"], delay_us=HOUR)
    for _ in range(14):
        world.publish(10_000, size=1, keys=[b"other"] * 10_000)
    world.publish(2, keys=[b"far", b"alone"], delay_us=HOUR)
    partition = partition_of(world)
    subscription = partition.subscriptions[DEFAULT]
    messages = standings_at(partition, subscription, [1, 140_003, 140_004]).values()
    steps = list(behind_their_keys(partition, subscription, messages))
    assert sorted(chain(*steps)) == [1, 140_003]
    assert len(steps) > 4


@pytest.mark.parametrize("order", ORDERS)
def test_a_later_subscription_gets_a_woken_message_at_once(order):
    world = new_world(**order)
    world.publish(3, keys=[b"a", b"b", b"c"], delay_us=50 * SECOND)
    wake(world, (1, 2))
    world.subscribe("late")
    assert offsets(*Client(world).take(subscription="late").ranges) == [1]


def test_a_repeat_does_not_skip_the_delay_of_an_uncounted_nack():
    world = new_world()
    client = Client(world)
    world.publish(delay_us=HOUR)
    for count in range(3):
        assert wake(world, (0, 1), count=count).ranges == ((0, 1),)
        client.nack(client.take(), delay_us=HOUR, count=False)
        assert wake(world, (0, 1), count=count).ranges == ()


class RandomRun:
    """Mixes wakes with other commands, in two subscriptions of which one has a filter."""

    NAMES = (DEFAULT, "filtered")

    def __init__(self, seed, options):
        self.choose = Random(seed)
        self.world = new_world(delivery_limit=None, visibility_timeout=3_600, **options)
        subscribe(self.world, "filtered", {"type": "a"})
        self.client = Client(self.world)
        self.is_ordered = options.get("ordering") == "key"
        self.levels = options.get("priorities", 1)
        self.keys, self.held, self.woken = [], [], 0

    def states(self, name):
        partition = partition_of(self.world)
        return standings_at(partition, partition.subscriptions[name], range(len(self.keys)))

    def send(self):
        choose, keys = self.choose, self.choose.choices([b"a", b"b", b"c", b"d"], k=4)
        reply = self.world.publish(
            4,
            keys=keys,
            due=choose.choices([0, 5 * SECOND, 50 * SECOND, 50 * SECOND], k=4),
            headers=[{"type": choose.choice("ab")} for _ in keys],
            priorities=choose.choices(range(self.levels), k=4),
        )
        if not isinstance(reply, Exception):
            self.keys += keys

    def behind(self, states, taken=()):
        """The waiting messages that follow an unfinished one of their key, other than those in `taken`."""
        seen, found = set(), []
        for offset, each in states.items():
            if each.state in {"ready", "delayed"} and self.keys[offset] in seen:
                found.append(offset)
            if each.state in {"ready", "delayed", "in_flight"} and offset not in taken:
                seen.add(self.keys[offset])
        return found if self.is_ordered else []

    def receive(self, name=None):
        name = name or self.choose.choice(self.NAMES)
        before = self.states(name)
        for delivery in self.client.receive(self.choose.randint(1, 3), subscription=name):
            taken = offsets(*delivery.ranges)
            assert {before[each].state for each in taken} == {"ready"}
            assert not set(taken) & set(self.behind(before, taken))
            self.held.append(delivery)

    def settle(self):
        if self.held and self.choose.randrange(2):
            self.client.nack(self.held.pop(0), delay_us=self.choose.choice([3, 50]) * SECOND)
        elif self.held:
            self.client.ack(self.held.pop(0))

    def cancel(self):
        chosen = [self.choose.randrange(len(self.keys) + 1)]
        self.world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=chosen))

    def tick(self):
        self.world.tick(2)

    def wake(self):
        """Exactly the chosen messages become ready, and nothing else about any message changes."""
        name = self.choose.choice(self.NAMES)
        expected = {each: self.states(each) for each in self.NAMES}
        delayed = [each for each in expected[name].values() if each.state == "delayed"]
        if not delayed:
            return
        first = self.choose.choice(delayed)
        start, stop, count = (first.start, first.start + self.choose.randint(1, 5), first.delivery_count)
        chosen = [each.start for each in delayed if start <= each.start < stop and each.delivery_count == count]
        for states in [expected[name]] if count else expected.values():
            for offset in chosen:
                if states[offset].state == "delayed":
                    states[offset] = states[offset]._replace(state="ready", until=0)
        assert offsets(*wake(self.world, (start, stop), count=count, subscription=name).ranges) == chosen
        assert {each: self.states(each) for each in self.NAMES} == expected
        self.woken += len(chosen)
        self.check_key_waits(name, expected[name])

    def check_key_waits(self, name, states):
        partition = partition_of(self.world)
        ready = [each for each in states.values() if each.state == "ready"]
        told = sorted(chain(*behind_their_keys(partition, partition.subscriptions[name], ready)))
        # Messages of a key that were delivered together return together, so a later one's backoff blocks too.
        retries = [each for each in states.values() if each.state == "delayed" and each.delivery_count]
        backing_off = {self.keys[each.start] for each in retries} if self.is_ordered else set()
        behind = self.behind(states)
        assert told == [each.start for each in ready if each.start in behind or self.keys[each.start] in backing_off]

    def drain(self):
        self.world.now += 100 * SECOND
        while self.world.machine.next_deadline() <= self.world.now:
            self.world.tick()
        for name in self.NAMES:
            self.receive(name)
            while self.held:
                self.client.ack(self.held.pop())
                self.receive(name)


@pytest.mark.parametrize("options", ORDERS)
@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 11))
def test_random_commands_keep_order_counts_and_replicas(seed, options):
    run = RandomRun(seed, options)
    world = run.world
    actions = [run.send, run.cancel, run.tick, *[run.receive, run.settle, run.wake] * 2]
    for _ in range(4):
        restored, first = copy_of(world.machine), len(world.log)
        for action in run.choose.choices(actions, k=40):
            action()
        for entry in world.log[first:]:
            replay(restored, *entry)
        assert restored.digest() == world.machine.digest()
    run.drain()
    assert run.woken
    assert world.partition().messages == 0
