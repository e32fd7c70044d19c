"""Goal: with many subscriptions, expiries gather and end together, and no consumer can tell.

Method: the real machine, beside a twin that expires one message at a time, and under the judges of random runs.
"""

from itertools import groupby
from random import Random

import pytest
from queue_random import KINDS, RandomRun
from queue_world import NOON, QUEUE, SECOND, CheckedQueue, Client, check_digest, copy_of, offsets
from support.books import apply_commands, audited

from raftq.base import levels
from raftq.broker.queue import commands
from raftq.broker.queue.administration import joint_expiry
from raftq.broker.queue.consuming import overdue
from raftq.broker.queue.state import expiry_slack
from raftq.log.machine import Meta
from raftq.sim.checks.queue_model import QueueModel
from raftq.sim.checks.replication import ViolationError

NAMES = ["default", *(f"s{number}" for number in range(15))]
SLACK_US = 80_000


def topic(*, is_joint=True, **options):
    world = CheckedQueue(visibility_timeout=600, **options)
    world.activate(levels.JOINT_EXPIRY if is_joint else levels.SPARED_REDRIVES)
    for name in NAMES[1:]:
        world.subscribe(name)
    return world


def run_until(world, time):
    """Tick whenever a leader would, and return how often."""
    ticks = 0
    while (due := world.machine.next_deadline()) is not None and due <= time:
        world.now = max(world.now, due)
        world.tick()
        ticks += 1
    world.now = time
    return ticks


def given(client, **options):
    return [offset for delivery in client.receive(100, **options) for offset in offsets(*delivery.ranges)]


def timeless(letter):
    """Without the time of its death, and without the ids of sessions, which include a time from level 10 on."""
    return letter._replace(died_at=0, history=tuple(each._replace(session=0) for each in letter.history))


def judge(world):
    """Replay the log under the simulator's model."""
    replica, model = CheckedQueue(configure=False).machine, QueueModel()
    for meta, header, body in world.log:
        model.command(meta, header, body, replica.apply(meta, header, body).reply)
        model.after_entry(replica, meta, meta.log_time)


@pytest.mark.parametrize(
    "options", [{}, {"on_expiry": "discard"}, {"ordering": "key"}, {"priorities": 3}, {"retain": "log"}], ids=str
)
def test_every_message_ends_as_it_does_one_at_a_time(options):
    def outcome(*, is_joint):
        world, random = topic(is_joint=is_joint, max_messages=1_000, **options), Random(1)
        expiries = [NOON + SECOND + random.randrange(SECOND // 4) for _ in range(60)]
        world.publish(60, expire=expiries, keys=[b"%d" % (number % 40) for number in range(60)])
        world.publish(2)
        client = Client(world)
        client.nack(client.take(7, subscription="s1"), count=False)
        client.nack(client.take(9, subscription="s2"), delay_us=60 * SECOND)
        client.ack(client.take(20, subscription="s3"))
        held = client.take(5, subscription="s4")
        ticks = run_until(world, NOON + 2 * SECOND)
        backlog = world.partition().messages
        client.ack(held)
        check_digest(copy_of(world.machine))
        dead = {name: list(map(timeless, world.dead(subscription=name, limit=100))) for name in NAMES}
        return ticks, (backlog, world.partition().messages, dead, [world.stats(subscription=n) for n in NAMES])

    (joint_ticks, joint), (single_ticks, single) = outcome(is_joint=True), outcome(is_joint=False)
    assert joint == single
    assert joint[:2] == (7, 2)
    assert joint_ticks * 5 < single_ticks


@pytest.mark.parametrize("options", [{}, {"priorities": 3}], ids=str)
def test_a_message_that_awaits_its_tick_is_not_delivered_and_hurries_that(options):
    world = topic(**options)
    client = Client(world)
    world.publish(80, expire=[NOON + SECOND] * 40 + [0] * 40)
    assert world.machine.next_deadline() == NOON + SECOND + SLACK_US
    assert world.machine.first_timer() == NOON + SECOND
    world.now += SECOND
    assert given(client) == list(range(40, 80))
    assert world.machine.next_deadline() == NOON + SECOND
    world.tick()
    assert {world.stats(subscription=name).dead for name in NAMES} == {40}
    judge(world)


def test_the_model_catches_the_delivery_of_a_message_that_awaits_its_tick(monkeypatch):
    monkeypatch.setattr(overdue, "has_gathered_expiries", lambda *_: False)
    world = topic()
    client = Client(world)
    world.publish(1, expire=[NOON + SECOND])
    world.now += SECOND
    assert given(client) == [0]
    with pytest.raises(ViolationError, match="after its time to live"):
        judge(world)


def test_the_delivery_of_a_message_that_awaits_its_tick_is_not_predicted():
    world = topic()
    client = Client(world)
    world.publish(2, expire=[NOON + SECOND, 0])
    entry = [(commands.encode_deliver([commands.DeliverRequest(*client.by(), QUEUE, "default", 1)]), b"")]
    assert world.machine.predict(Meta(world.index + 1, 1, NOON, 0), entry) is not None
    assert world.machine.predict(Meta(world.index + 1, 1, NOON + SECOND, 0), entry) is None


def test_other_timers_do_not_wait_for_expiries_to_gather():
    world = topic()
    world.publish(1, expire=[NOON + SECOND])
    world.publish(1, delay_us=SECOND + 1_000)
    assert world.machine.next_deadline() == NOON + SECOND + 1_000


def test_nothing_gathers_with_few_subscriptions_or_at_level_9():
    few = topic()
    few.operate(commands.encode_unsubscribe, subscription="s0")
    for world in few, topic(is_joint=False):
        world.publish(1, expire=[NOON + SECOND])
        assert world.machine.next_deadline() == NOON + SECOND


@pytest.mark.parametrize("seed", range(len(KINDS)))
def test_random_commands_add_up(seed, monkeypatch):
    monkeypatch.setattr(expiry_slack, "MANY_SUBSCRIPTIONS", 1)
    monkeypatch.setattr(joint_expiry, "_ENTRIES_VISITED", 3)
    run = RandomRun(seed)
    run.world.activate(levels.JOINT_EXPIRY)
    for _ in range(200):
        run.step()
        run.world.now += run.random.randrange(SECOND)
    entries = [list(entry) for _, entry in groupby(run.world.log, lambda command: command[0].index)]
    findings, _ = audited(entries, 50, apply=apply_commands, hidden=0)
    assert findings == []
