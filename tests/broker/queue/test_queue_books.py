"""The audit's books accept what the state machine does, and catch it when it is wrong in replay and node alike."""

from itertools import groupby

import pytest
from queue_random import KINDS, PARTITIONS, RandomRun, random_log
from queue_world import QUEUE, SECOND, CheckedQueue, Client
from support.books import apply_commands, audited

from raftq.base import levels
from raftq.base.endings import KEY_DELETED, SUPERSEDED
from raftq.base.filters import Matcher
from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.queue import commands
from raftq.broker.queue.administration import operations, removal, trimming
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.dead_letter_commands import DeadLetterShipment, encode_forward
from raftq.broker.queue.commands.offset_commands import encode_cancel
from raftq.broker.queue.commands.recovery_commands import DiscardLost, encode_discard_lost
from raftq.broker.queue.commands.retention_commands import encode_age_out, encode_remove_messages
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.consuming import requeueing
from raftq.broker.queue.ordering.key_fifos import OutstandingKeys
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.producing import delivery_options
from raftq.broker.queue.state.dedup import DedupIndex
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.offset_bounds import OffsetBounds
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Throttle
from raftq.log.machine import RetentionBound
from raftq.past.accounting.balance import Balance
from raftq.past.accounting.stretches import History

WHOLE = 10**9


def audit(world, every=WHOLE, hidden=0):
    entries = [list(entry) for _, entry in groupby(world.log, lambda command: command[0].index)]
    findings, stretches = audited(entries, every, apply=apply_commands, hidden=hidden)
    return findings, History(stretches).balances({})


def world_with(**options):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(FEATURE_LEVEL))
    world.configure(**options)
    return world


@pytest.mark.parametrize(
    "seeds", [range(len(KINDS)), pytest.param(range(len(KINDS), 300), marks=pytest.mark.soak)], ids=str
)
def test_random_commands_add_up_wherever_the_intervals_end(seeds):
    for seed in seeds:
        world = random_log(seed, 200)
        findings, balances = audit(world)
        assert findings == [], seed
        assert sum(each.acknowledged for each in balances) > 0
        assert not any(each.unchecked or each.unexplained for each in balances), seed
        assert audit(world, every=23) == ([], balances), seed


@pytest.mark.parametrize("ordering", ["arrival", "key"])
def test_receives_that_expire_until_their_oldest_message_dies_add_up(ordering):
    world = world_with(ordering=ordering, delivery_limit=2, backoff=0.5)
    world.publish(4, keys=[b"a", b"b", b"a", b"b"])
    client = Client(world)
    for _ in range(2):
        client.take()
        world.tick(31)
        world.tick(1)
    assert [letter.offset for letter in world.dead()] == [0]
    client.ack(client.take())
    for every in 1, WHOLE:
        findings, [balance] = audit(world, every)
        assert (findings, balance.acknowledged, balance.unexplained) == ([], 3, 0)


def log_with_evictions_and_cancels(seed):
    """A random run whose queue gains, changes and loses a limit in bytes, and whose newest messages are cancelled."""
    run = RandomRun(seed)
    world, draw = run.world, run.random
    for number in range(200):
        run.step()
        if number % 25 == 10:
            world.update(
                max_bytes=draw.choice([None, 600, 1_200, 5_000]), overflow=draw.choice(["drop_oldest", "dead_letter"])
            )
        if number % 5 == 0:
            partition = draw.randrange(PARTITIONS)
            end = world.partition(partition=partition).next_offset
            where = {"queue": QUEUE, "partition": partition, "offsets": range(max(end - 9, 0), end + 1)}
            world.apply(encode_cancel(SESSIONLESS, **where, ready=draw.random() < 0.2))
    return world


@pytest.mark.parametrize("seeds", [(9, 11, 12), pytest.param(range(13, 70), marks=pytest.mark.soak)], ids=str)
def test_random_evictions_by_size_and_cancels_are_valid(seeds):
    reasons = set()
    for seed in seeds:
        world = log_with_evictions_and_cancels(seed)
        findings, balances = audit(world)
        assert findings == [], seed
        assert audit(world, every=23) == ([], balances), seed
        reasons.update(reason for each in balances for reason in each.discarded)
    assert {"overflow", "cancelled"} <= reasons


class RunWithRemovals(RandomRun):
    """Its log removes recent messages, ages out and gains subscriptions, while some receives precede a due tick."""

    def __init__(self, seed):
        super().__init__(seed, rule=levels.REMOVAL, retain="log", index_keys=True, keep_last=1)

    def wishes(self, count):
        # With `index_keys`, a partition refuses the keys of another.
        return super().wishes(count) | {"keys": None}

    def step(self):
        super().step()
        self.random.choice([self.remove, self.remove, self.age, self.subscribe, self.receive_late, self.operate])()

    def retain(self):
        self.world.update(keep_last=None)  # Otherwise it could not stop being a log.
        super().retain()
        if self.world.config.is_log:
            self.world.update(keep_last=1)

    def remove(self):
        partition = self.world.machine.partition_state(QUEUE, self.random.randrange(PARTITIONS))
        recent = range(partition.next_offset)[-20:]
        ranges = [(offset, offset + 1) for offset in recent if self.random.random() < 0.1]
        reason = self.random.choice([KEY_DELETED, SUPERSEDED])
        self.world.apply(encode_remove_messages(QUEUE, partition.number, 0, reason, 1, 0, 0, ranges))

    def age(self):
        partition = self.world.machine.partition_state(QUEUE, self.random.randrange(PARTITIONS))
        bound = max(partition.next_offset - self.random.randrange(30), 0)
        self.world.apply(encode_age_out([RetentionBound(QUEUE, partition.number, bound)]))

    def receive_late(self):
        self.world.now += self.random.randrange(5) * SECOND
        self.receive()


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 100), marks=pytest.mark.soak)], ids=str)
def test_random_removals_add_up_while_the_level_rises(seeds):
    reasons = set()
    for seed in seeds:
        run = RunWithRemovals(seed)
        rises = {run.random.randrange(60): 9, run.random.randrange(60, 120): FEATURE_LEVEL}
        for step in range(180):
            if step in rises:
                run.world.apply(encode_activate_level(rises[step]))
            run.step()
        findings, balances = audit(run.world)
        assert findings == [], seed
        assert audit(run.world, every=23) == ([], balances), seed
        reasons.update(reason for each in balances for reason in each.discarded)
    assert {KEY_DELETED, SUPERSEDED} <= reasons


def shop():
    """Orders that end in most of the ways that there are."""
    world = world_with(delivery_limit=2, dedup_window=60, on_expiry="discard")
    world.operate(commands.encode_subscribe, subscription="billing", start="latest", filter='{"type":["paid"]}')
    client = Client(world)
    world.publish(4, headers=[{"type": "paid"}, {"type": "new"}] * 2)
    delivery = client.take(4)
    client.ack(delivery, (0, 2))
    client.nack(delivery, (2, 3), reject=True)
    client.nack(delivery, (3, 4))
    client.nack(client.take())
    world.publish(2, dedup_hashes=[b"d" * 16] * 2)
    world.publish(1, ttl_us=5 * SECOND)
    world.publish(2, delay_us=60 * SECOND)
    world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[7]))
    world.tick(3)
    client.receive()
    world.tick(3)
    return world


def keyed():
    world = world_with(ordering="key")
    client = Client(world)
    for _ in range(3):
        world.publish(1, keys=[b"one account"])
        client.receive(1)
    return world


def nacked():
    world = world_with(ordering="key")
    world.publish(2, keys=[b"one account"] * 2)
    client = Client(world)
    client.nack(client.take(2), (0, 1))
    return world


def full():
    world = world_with(max_messages=3, overflow="drop_oldest")
    world.subscribe("billing")
    for _ in range(3):
        world.publish(2)
    return world


def forwarding():
    world = world_with(dead_letter_queue="failed")
    world.publish(1)
    client = Client(world)
    client.nack(client.take(), reject=True)
    for sequence in 5, 5, 6:  # The first attempt does not arrive.
        world.apply(encode_forward(QUEUE, 0, "default", DeadLetterShipment(2, 0, sequence), [(0, 1)]))
    return world


def limited():
    world = world_with(max_in_flight=2)
    world.publish(5)
    Client(world).receive(5)
    return world


def expiring():
    world = world_with(message_ttl=60, backoff=8)
    world.publish(2)
    client = Client(world)
    client.nack(client.take(1))
    world.tick(2)
    client.receive()
    return world


def received_before_the_tick():
    world = world_with(message_ttl=5)
    world.publish(1)
    world.now += 6 * SECOND
    client = Client(world)
    client.ack(client.take())
    return world


def deleted_in_flight():
    world = world_with(retain="log", index_keys=True)
    world.publish(2, keys=[b"ada"] * 2)
    Client(world).take(1)
    world.apply(encode_remove_messages(QUEUE, 0, 0, KEY_DELETED, ranges=[(0, 2)]))
    return world


def deleted_and_timed_out():
    world = deleted_in_flight()
    world.tick(31)
    return world


def consumed_log():
    world = world_with()
    world.update(retain="log")
    world.publish(2)
    client = Client(world)
    client.ack(client.take(1))
    world.subscribe("billing")
    return world


def test_the_balance_has_every_ending():
    assert audit(shop()) == (
        [],
        (
            Balance(QUEUE, "billing", stored=9, discarded={"filtered": 6, "repeated": 1}, waiting=2),
            Balance(
                QUEUE, "default", stored=9, acknowledged=2, dead=2, discarded={"repeated": 1, "cancelled": 1}, waiting=3
            ),
        ),
    )


def test_what_ended_in_compacted_history_is_unchecked():
    findings, (billing, default) = audit(shop(), every=10, hidden=1)
    assert findings == []
    assert (billing.stored, billing.unchecked, billing.unexplained) == (9, 2, 0)
    assert (default.stored, default.acknowledged, default.unchecked, default.dead) == (9, 0, 2, 2)


def redriven_and_trimmed():
    world = world_with(retain="log")
    client = Client(world)
    world.publish(2)
    client.nack(client.take(1), reject=True)
    world.operate(commands.encode_redrive)
    world.expire((0, 2))
    return world


def aged_out():
    world = world_with(retain_seconds=1)
    world.activate(levels.SPARED_BACKLOGS)
    world.subscribe("billing")
    for offset in 2, 4:
        world.publish(2)
        world.apply(encode_age_out([RetentionBound(QUEUE, 0, offset)]))
        world.apply(commands.core.encode_renew_subscription(QUEUE, "default"))
    world.expire((0, 1))
    world.operate(commands.encode_unsubscribe)
    return world


def test_age_may_end_only_the_messages_of_an_unasked_default(monkeypatch):
    world = aged_out()
    for every in 1, 4, WHOLE:
        findings, (billing, default) = audit(world, every)
        assert (findings, billing.discarded["retention"], default.discarded["retention"]) == ([], 1, 2)
    monkeypatch.setattr(trimming, "_age_out", trimming._expire)
    findings, _ = audit(world)
    assert len([each for each in findings if "no trim applies to them" in each]) == 3, findings


def redriven_in_one_subscription():
    world = world_with()
    world.subscribe("billing")
    client = Client(world)
    world.publish(1, ttl_us=SECOND)
    delivery = client.take(subscription="billing")
    world.tick(2)
    world.operate(commands.encode_redrive)
    client.nack(delivery)
    client.receive(subscription="billing")
    return world


@pytest.mark.parametrize(
    ("story", "text"),
    [(redriven_and_trimmed, "no trim applies to them"), (redriven_in_one_subscription, "after they had expired")],
)
def test_a_redrive_by_the_rules_of_level_8_is_caught_at_level_9(story, text, monkeypatch):
    world = story()
    for every in 1, 4, WHOLE:
        assert audit(world, every)[0] == []
    revive = operations.revive_dead
    monkeypatch.setattr(operations, "revive_dead", lambda _, *arguments: revive(QueueGroupState(), *arguments))
    findings, _ = audit(world)
    assert any(text in each for each in findings), findings


@pytest.mark.parametrize("rises_at", [0, 100])
@pytest.mark.parametrize("seed", [2, 7, 9])
def test_random_commands_add_up_at_level_9(seed, rises_at):
    run = RandomRun(seed)
    run.world.update(retain="log")
    for step in range(200):
        if step == rises_at:
            run.world.apply(encode_activate_level(9))
        run.step()
        if step % 10 == 0:
            run.world.operate(commands.encode_redrive, **run.where())
            run.retain()
    findings, balances = audit(run.world)
    assert findings == []
    assert audit(run.world, every=23) == ([], balances)


@pytest.mark.parametrize("retain", ["until_settled", "log"])
@pytest.mark.parametrize(("before", "level"), [(8, 8), (8, 9), (9, 9)])
def test_a_lost_message_gives_up_its_dedup_id_from_level_9(before, level, retain):
    world = CheckedQueue(dedup_window=60, retain=retain)
    world.apply(encode_activate_level(before))
    settled_lost_and_intact = [b"%16d" % number for number in range(3)]
    world.publish(3, dedup_hashes=settled_lost_and_intact)
    client = Client(world)
    client.ack(client.take(1))
    world.apply(encode_activate_level(level))
    world.apply(encode_discard_lost(DiscardLost(((QUEUE, 0, 0, 2),))))
    repeated = world.publish(3, dedup_hashes=settled_lost_and_intact).repeated
    for every in 1, WHOLE:
        assert audit(world, every)[0] == []
    at_level_9 = [2] if retain == "log" else [0, 2]
    assert [position for position, _ in repeated] == (at_level_9 if level == 9 else [0, 1, 2])


def drop_in_silence(partition, subscription, start, stop, **_):
    subscription.finished.add(start, stop)


def expiries_after(seconds):
    return lambda _config, header, _body, base, clock: [(clock.now + seconds * SECOND, base, base + header.count)]


BUGS = {
    "are gone without a reason": (expiring, Partition, "enqueue", drop_in_silence),
    "but it has 0 to deliver": (expiring, Partition, "enqueue", lambda *_: None),
    "but they match the filter": (shop, Matcher, "match_counting", lambda *_: (0b01, 0)),
    "do not match the filter": (shop, Matcher, "match_counting", lambda *_: (0b11, 0)),
    "are duplicates by their dedup id": (shop, DedupIndex, "publish", lambda *_, **__: ()),
    "had not reached the limit": (shop, Partition, "delivery_limit", lambda *_: 1),
    "which is the limit, but still wait": (shop, Partition, "delivery_limit", lambda *_: 3),
    "were not due to expire": (expiring, delivery_options, "_expiries", expiries_after(1)),
    "have a wrong expiry time": (expiring, delivery_options, "_expiries", expiries_after(99)),
    "after they had expired": (received_before_the_tick, delivery_options, "_expiries", expiries_after(99)),
    "were removed, but still wait": (deleted_in_flight, removal, "_discard_waiting", lambda *_: None),
    "were removed, but can come back": (deleted_in_flight, Partition, "note_removed", lambda *_: None),
    "removed in flight, but wait": (
        deleted_and_timed_out,
        requeueing,
        "_unless_ended",
        lambda _p, _s, span, *_: [span],
    ),
    "was to start at earliest": (consumed_log, OffsetBounds, "earliest", 1),
    "other retained messages": (consumed_log, OffsetBounds, "begin_log", lambda _: None),
    "before they were due": (shop, delivery_options, "_dues", lambda *_: []),
    "microseconds before they were due": (expiring, requeueing, "_backoff", lambda *_: SECOND),
    "another delivery had offset 0": (keyed, OutstandingKeys, "has", lambda *_: False),
    "stayed in flight": (nacked, PerKeyQueue, "successors", lambda *_: []),
    "do not call for that": (full, QueueConfig, "messages_share", lambda *_: 2),
    "confirms their arrival": (forwarding, DeadLetterShipment, "has_arrived_before", lambda *_: True),
    "the partition's limit is 2": (limited, Throttle, "room", lambda *_: 5),
}


@pytest.mark.parametrize("text", BUGS)
def test_a_wrong_state_machine_is_caught_wherever_the_intervals_end(text, monkeypatch):
    story, *bug = BUGS[text]
    world = story()
    assert audit(world)[0] == []
    monkeypatch.setattr(*bug)
    findings, balances = audit(world)
    assert any(text in each for each in findings), findings
    for every in 1, 4:
        assert audit(world, every) == (findings, balances)


def test_a_silent_loss_is_unexplained_and_counts_once(monkeypatch):
    world = expiring()
    monkeypatch.setattr(Partition, "enqueue", drop_in_silence)
    findings, [balance] = audit(world)
    assert (len(findings), balance.waiting, balance.unexplained) == (1, 0, 2)
    for every in 1, 2, 3:
        assert audit(world, every) == (findings, (balance,))
