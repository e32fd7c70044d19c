"""Every kind of queue under long random walks, judged message by message.

Goal: orders hold through redelivery, expiry and delay; delays are never early; what is dropped, expired
or repeated ends as configured; limits are exact. Method: `queue_judge` says after each step whether it
was lawful. Each walk is repeated on a machine that is restored from a snapshot after every step.
"""

from random import Random

import pytest
from queue_judge import Judge
from queue_world import DEFAULT, QUEUE, SECOND, CheckedQueue, Client, copy_of, offsets, replay

from raftq.broker.queue import commands
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.offset_commands import encode_cancel
from raftq.broker.queue.effects import Available

KINDS = {
    "arrival": {},
    "key": {"ordering": "key"},
    "key and levels": {"ordering": "key", "priorities": 3},
    "key and delay": {"ordering": "key", "delay": 2.0},
    "levels": {"priorities": 4},
    "timestamp": {"ordering": "timestamp", "reorder_window": 3.0},
    "ttl": {"message_ttl": 8.0},
    "ttl by key": {"message_ttl": 15.0, "ordering": "key", "on_expiry": "discard"},
    "full": {"max_messages": 20},
    "drop oldest": {"max_messages": 20, "overflow": "drop_oldest"},
    "drop oldest by key": {"max_messages": 25, "overflow": "drop_oldest", "ordering": "key"},
    "dead letters by level": {"max_messages": 20, "overflow": "dead_letter", "priorities": 3},
}
SIMPLER_KINDS = {"arrival", "key", "levels", "drop oldest"}
"""Another kind has the options of each of these, and more."""


def wish(random, judge):
    by_time = judge.config.ordering == "timestamp"
    return {
        "key": random.choice([None, b"a", b"b", b"c", b"d"]),
        "priority": random.randrange(5),
        "delay": 0 if by_time else random.choice([0, 0, 0, SECOND, 5 * SECOND]),
        "ttl": random.choice([0, 0, 0, 4 * SECOND, 20 * SECOND]),
        "id": random.choice([None, None, b"one", b"two", b"%d" % random.randrange(40)]),
        "age": random.choice([0, SECOND // 2, SECOND, 2 * SECOND, 5 * SECOND]) if by_time else 0,
    }


def step(random, judge):
    chosen = random.choices(range(7), [20, 22, 18, 14, 10, 3, 2])[0]
    some = (random.randrange(4), random.randrange(12), random.randrange(4))
    if chosen == 0:
        judge.publish([wish(random, judge) for _ in range(random.randrange(1, 9))])
    elif chosen == 1:
        judge.receive(random.randrange(2), random.randrange(1, 14))
    elif chosen == 2:
        judge.settle("ack", *some)
    elif chosen == 3:
        delay = random.choice([0, 0, 2 * SECOND])
        judge.settle("nack", *some, count=random.random() < 0.7, delay_us=delay)
    elif chosen == 4:
        judge.pass_time(random.choice([0, 0.25, 1, 3, 11]))
    elif chosen == 5:
        judge.cancel(random.randrange(12))
    else:
        judge.settle("nack", *some, count=True, delay_us=0, reject=True)


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("kind", KINDS)
def test_a_long_random_walk_agrees_with_the_model(kind, seed):
    random = Random(f"{kind} {seed}")
    judge = Judge(**KINDS[kind])
    for _ in range(200):
        step(random, judge)
        judge.check()


@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=pytest.mark.soak) if kind in SIMPLER_KINDS else kind for kind in KINDS]
)
def test_a_restored_machine_goes_on_as_if_nothing_had_been(kind):
    random = Random(kind)
    judge = Judge(**KINDS[kind])
    for _ in range(120):
        step(random, judge)
    first, *log = judge.world.log
    machine = type(judge.world.machine)()
    twin = type(judge.world.machine)()
    replay(machine, *first)
    replay(twin, *first)
    for line in log:
        twin = copy_of(twin)
        assert replay(machine, *line) == replay(twin, *line)
        assert machine.digest() == twin.digest()
        assert machine.next_deadline() == twin.next_deadline()


def free_by_ack(world, client, delivery):
    client.ack(delivery)


def free_by_death(world, client, delivery):
    client.nack(delivery, reject=True)


def free_by_expiry(world, client, delivery):
    client.nack(delivery, delay_us=9 * SECOND)
    world.tick(5)


def free_by_cancelling(world, client, delivery):
    client.ack(delivery)
    assert not world.machine.has_ready(QUEUE, DEFAULT)
    world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[1]))


def free_by_forgetting(world, client, delivery):
    client.ack(delivery)
    world.expire((0, 2))


@pytest.mark.parametrize(
    ("free", "wait"),
    [(free_by_ack, 0), (free_by_death, 0), (free_by_expiry, 0), (free_by_cancelling, 9), (free_by_forgetting, 9)],
)
def test_the_next_message_of_a_freed_key_is_announced_as_available(free, wait):
    """Whatever ends what stood before it, a message that can be taken is announced."""
    world = CheckedQueue(ordering="key", retain="log")
    client = Client(world)
    world.publish(1, keys=[b"a"], ttl_us=5 * SECOND)
    world.publish(1, keys=[b"a"], due=[wait and world.now + wait * SECOND])
    world.publish(1, keys=[b"a"])
    delivery = client.take(1)
    assert not world.machine.has_ready(QUEUE, DEFAULT)
    free(world, client, delivery)
    assert world.machine.has_ready(QUEUE, DEFAULT)
    assert Available(QUEUE, DEFAULT) in world.effects


def test_a_dead_letter_that_no_lane_had_seen_is_handed_out_once():
    """Nobody had asked for messages before they expired; then some of them live again."""
    world = CheckedQueue(ordering="key", message_ttl=5)
    world.publish(4, keys=[b"a", b"b", b"a", b"b"])
    world.tick(6)
    world.operate(commands.encode_redrive, ranges=[(1, 3)])
    assert world.stats().ready == 2
    delivery = Client(world).take()
    assert offsets(*delivery.ranges) == [1, 2]
    assert world.stats()[2:4] == (0, 2)


@pytest.mark.parametrize("ordering", ["arrival", "key"])
def test_a_dead_letter_that_lives_again_before_its_time_waits_for_it(ordering):
    """It expired while it was scheduled."""
    world = CheckedQueue(ordering=ordering)
    client = Client(world)
    world.publish(2, keys=[b"a", b"a"], delay_us=10 * SECOND, ttl_us=5 * SECOND)
    assert client.receive() == []
    world.tick(6)
    assert world.stats().dead == 2
    world.operate(commands.encode_redrive, ranges=[(1, 2)])
    assert (world.stats().ready, world.stats().delayed) == (0, 1)
    assert client.receive() == []
    world.tick(4)
    assert offsets(*client.take().ranges) == [1]
    assert world.stats()[2:7] == (0, 1, 0, 0, 1)


def test_nacking_several_messages_of_one_key_in_one_command_is_not_stale():
    """Who nacks a whole list of messages has done nothing wrong."""
    world = CheckedQueue(ordering="key", delivery_limit=5)
    world.publish(4, keys=[b"a", b"b", b"a", b"b"])
    client = Client(world)
    delivery = client.take(4)
    each = [(offset, offset + 1) for offset in range(4)]
    assert client.nack(delivery, *each).stale == ()
    assert len(client.nack(delivery, *each).stale) == 4
    assert offsets(*client.take(4).ranges) == [0, 1, 2, 3]
