"""SEEK in the state machine, and in the audit's books."""

from itertools import groupby

import pytest
from queue_random import KINDS, PARTITIONS, RandomRun
from queue_seeks import seek_command
from queue_twins import use_small_steps
from queue_world import DEFAULT, QUEUE, SECOND, CheckedQueue, Client, copy_of, offsets, replay
from support.books import apply_commands, audited

from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.queue.administration import seeking
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.dead_letter_commands import DeadLetterShipment, encode_forward
from raftq.broker.queue.commands.retention_commands import encode_age_out
from raftq.broker.queue.commands.subscription_commands import OrderSeek, encode_order_seek
from raftq.broker.queue.consuming import requeueing
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving import backups, state_stream
from raftq.broker.queue.replies import Sought
from raftq.errors import Busy, UnsupportedVersion
from raftq.log.machine import RetentionBound
from raftq.past.accounting.stretches import History

ORDERS = (
    {},
    {"ordering": "key"},
    {"ordering": "key", "priorities": 2},
    {"ordering": "key", "fair": True},
    {"ordering": "key", "semantics": "sqs"},
    {"fair": True},
    {"priorities": 3},
)
WHOLE = 10**9


def log(level=FEATURE_LEVEL, **options):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(level))
    world.configure(retain="log", **options)
    return world


def state_of(world, partition=0):
    return world.machine.partition_state(QUEUE, partition)


def finish(world, name=DEFAULT):
    ticks = 0
    while state_of(world).subscriptions[name].is_joining:
        world.tick(0.000_001)
        ticks += 1
    return ticks


def seek(world, target, name=DEFAULT):
    assert world.apply(seek_command(state_of(world), name, target)) == Sought()
    return finish(world, name)


def drain(world, name=DEFAULT):
    client, got = Client(world), []
    while deliveries := client.receive(1_000, subscription=name):
        assert {each.delivery_count for each in deliveries[0].ranges} == {1}
        got += offsets(*deliveries[0].ranges)
        client.ack(deliveries[0])
    return sorted(got)


def audit(world, every=WHOLE):
    entries = [list(entry) for _, entry in groupby(world.log, lambda command: command[0].index)]
    findings, stretches = audited(entries, every, apply=apply_commands)
    return findings, History(stretches).balances({})


def mixed(**options):
    """0 to 2 are acknowledged, 3 and 4 dead, 5 waits for a retry, and 6 and 7 are ready."""
    world = log(**options)
    world.publish(6, keys=[b"%d" % n for n in range(6)])
    client = Client(world)
    delivery = client.take()
    client.ack(delivery, (0, 3))
    client.nack(delivery, (3, 5), reject=True)
    client.nack(delivery, (5, 6), delay_us=600 * SECOND)
    world.publish(2, keys=[b"5", b"0"])
    return world


@pytest.mark.parametrize("options", ORDERS, ids=str)
@pytest.mark.parametrize("target", [0, 2, 4, 7, 8])
def test_it_gets_what_a_new_subscription_gets(options, target):
    world = mixed(**options)
    seek(world, target)
    world.subscribe("new", target)
    assert drain(world) == drain(world, "new") == list(range(target, 8))
    assert [letter.offset for letter in world.dead()] == [each for each in (3, 4) if each < target]
    assert state_of(world).subscriptions[DEFAULT].discarded.get("sought_past", 0) == max(target - 5, 0)
    findings, balances = audit(world)
    assert findings == []
    assert audit(world, every=1) == ([], balances)
    assert balances[0].stored == 8 + max(3 - target, 0)
    assert not any(each.unexplained or each.unchecked for each in balances)


def test_it_goes_back_before_its_own_start():
    world = log(ordering="key")
    world.publish(4)
    world.subscribe("late", "latest")
    world.publish(1)
    seek(world, 1, "late")
    assert drain(world, "late") == [1, 2, 3, 4]
    for every in 1, WHOLE:
        findings, (_, late) = audit(world, every)
        assert (findings, late.stored, late.acknowledged, late.discarded) == ([], 4, 4, {})


@pytest.mark.parametrize("options", [each for each in ORDERS if "ordering" in each], ids=str)
@pytest.mark.parametrize("ending", ["ack", "reject", "delay", "timeout", "commit"])
def test_a_key_in_flight_stays_blocked_and_its_message_comes_again(options, ending):
    world = log(**options)
    client = Client(world)
    world.publish(2, keys=[b"a", b"b"])
    client.ack(client.take())
    world.publish(1, keys=[b"a"])
    held = client.take()
    seek(world, 0)
    world.machine = copy_of(world.machine)
    world.admission = world.machine.admission()
    assert drain(world) == [1]
    {
        "ack": lambda: client.ack(held),
        "reject": lambda: client.nack(held, reject=True),
        "delay": lambda: client.nack(held, delay_us=600 * SECOND),
        "timeout": lambda: world.tick(31),
        "commit": lambda: client.commit(held),
    }[ending]()
    assert drain(world) == [0, 2]
    assert (world.stats().settled, audit(world)[0]) == (3, [])


def test_a_message_in_flight_below_the_target_is_acknowledged_or_skipped():
    world = log(ordering="key")
    client = Client(world)
    world.publish(2, keys=[b"a", b"b"])
    held = client.take()
    world.publish(2, keys=[b"a", b"b"])
    seek(world, 2)
    assert drain(world) == []
    client.ack(held, (0, 1))
    client.nack(held, (1, 2))
    assert drain(world) == [2, 3]
    assert (world.stats().settled, world.stats().discarded, audit(world)[0]) == (3, 1, [])


def test_scheduled_messages_keep_their_times_and_ended_ones_stay_away():
    world = log(ordering="key", on_expiry="discard", dedup_window=60)
    world.publish(1, keys=[b"a"], delay_us=60 * SECOND)
    world.publish(1, keys=[b"a"])
    world.publish(1, keys=[b"b"], ttl_us=SECOND)
    world.publish(2, keys=[b"c", b"c"], dedup_hashes=[b"d" * 16] * 2)
    world.tick(2)
    seek(world, 5)
    seek(world, 0)
    assert drain(world) == [3]
    world.tick(60)
    assert drain(world) == [0, 1]


def test_a_seek_to_the_beginning_keeps_what_retention_has_spared():
    world = mixed(ordering="key")
    world.apply(encode_age_out([RetentionBound(QUEUE, 0, 7)]))
    seek(world, 0)
    assert drain(world) == [3, 4, 5, 6, 7]
    assert audit(world)[0] == []


def test_a_dead_letter_that_is_being_forwarded_comes_again():
    world = mixed()
    world.apply(encode_forward(QUEUE, 0, DEFAULT, DeadLetterShipment(9, 0, 0), [(3, 5)]))
    seek(world, 3)
    world.apply(encode_forward(QUEUE, 0, DEFAULT, DeadLetterShipment(9, 0, 2), []))
    assert drain(world) == [3, 4, 5, 6, 7]


def test_a_repeated_or_late_command_moves_nothing():
    world = mixed()
    command = seek_command(state_of(world), DEFAULT, 0)
    world.apply(command)
    assert isinstance(world.apply(seek_command(state_of(world), DEFAULT, 8)), Busy)
    finish(world)
    drain(world)
    assert world.apply(command) == Sought()
    assert (finish(world), drain(world)) == (0, [])


def test_partition_0_takes_one_order_at_a_time_and_each_request_once():
    world = log()

    def order(revision, request, targets=((0, 0),)):
        return world.apply(encode_order_seek(OrderSeek(QUEUE, 0, DEFAULT, revision, 0, request, targets=targets)))

    assert order(1, 11) == Sought()
    world.machine = copy_of(world.machine)
    assert isinstance(order(2, 12), Busy)
    assert order(1, 0, ()) == Sought()
    assert isinstance(order(1, 12), Busy)
    assert isinstance(order(2, 11), Busy)
    assert order(2, 12) == Sought()


def exported(world):
    captures = world.machine.captures()
    captures.add(state_of(world), world.now)
    return list(captures.stream(state_of(world)))


def test_a_seek_needs_level_10_and_so_does_a_copy_until_its_overtaken_deliveries_end():
    world = log(level=9)
    assert isinstance(world.apply(seek_command(state_of(world), DEFAULT, 0)), UnsupportedVersion)
    world.apply(encode_activate_level(10))
    world.publish(2)
    client = Client(world)
    held = client.take()
    seek(world, 0)
    assert state_stream.needed_level(exported(world)) == 10
    assert backups.decoded(exported(world)).partition.has_sought
    client.ack(held)
    client.take()
    assert state_stream.needed_level(exported(world)) < 10
    assert not backups.decoded(exported(world)).partition.has_sought


def test_the_steps_grow_with_the_ranges_and_not_with_the_messages(monkeypatch):
    world = log(ordering="key")
    world.publish(5_000, size=0, keys=[b"%d" % n for n in range(5_000)])
    assert (seek(world, 5_000), seek(world, 0)) == (1, 1)
    use_small_steps(monkeypatch)
    client = Client(world)
    client.ack(client.take(40), *((n, n + 1) for n in range(0, 40, 2)))
    assert seek(world, 0) >= 10


def test_the_books_accept_an_ack_that_comes_while_its_delivery_is_requeued_in_steps(monkeypatch):
    use_small_steps(monkeypatch)
    world = log(ordering="key")
    world.publish(40, keys=[b"%d" % n for n in range(40)])
    client = Client(world)
    held = client.take(40)
    world.tick(31)
    assert world.stats().in_flight
    assert client.ack(held).stale
    assert audit(world)[0] == []


def log_with_seeks(seed, steps):
    run = RandomRun(seed)
    world, draw = run.world, run.random
    world.apply(encode_activate_level(FEATURE_LEVEL))
    world.update(retain="log")
    for number in range(steps):
        run.step()
        if number % 12 == 0:
            partition = state_of(world, draw.randrange(PARTITIONS))
            target = draw.choice([0, draw.randrange(partition.next_offset + 2)])
            world.apply(seek_command(partition, draw.choice(["default", "billing", "audit"]), target))
        if draw.random() < 0.4:
            world.tick(0.000_001)
    return world


@pytest.mark.parametrize(
    "seeds", [range(len(KINDS)), pytest.param(range(len(KINDS), 300), marks=pytest.mark.soak)], ids=str
)
def test_random_seeks_add_up_and_survive_snapshots(seeds, monkeypatch):
    use_small_steps(monkeypatch)
    for seed in seeds:
        world = log_with_seeks(seed, 200)
        findings, balances = audit(world)
        assert findings == [], seed
        assert not any(each.unchecked or each.unexplained for each in balances), seed
        assert audit(world, every=23) == ([], balances), seed
        machine = QueueMachine()
        for number, line in enumerate(world.log):
            replay(machine, *line)
            machine = copy_of(machine) if number % 19 == 0 else machine
        assert machine.digest() == world.machine.digest(), seed


@pytest.mark.parametrize(
    ("module", "name", "bug", "finding"),
    [
        (requeueing, "coming_again", lambda *_: [], "were to come again, but do not wait"),
        (seeking, "reopenable", lambda *_, **__: [], "the seek did not repeat them"),
        (seeking, "first_affected", lambda *_: 8, "the seek did not repeat them"),
        (requeueing, "skip_or_renew", lambda _partition, _subscription, span: [span], "sought past, but wait again"),
    ],
)
def test_the_books_catch_a_planted_bug(monkeypatch, module, name, bug, finding):
    monkeypatch.setattr(module, name, bug)
    world = log()
    client = Client(world)
    world.publish(8)
    held = client.take()
    client.ack(held, (4, 8))
    seek(world, 2)
    client.nack(held, (0, 2))
    client.ack(held, (2, 4))
    assert any(finding in each for each in audit(world)[0])
