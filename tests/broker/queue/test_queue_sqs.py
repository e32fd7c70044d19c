"""Queues with semantics="sqs" in the state machine. `CheckedQueue` checks its invariants after every command."""

import random
from itertools import count

import pytest
from queue_world import DEFAULT, QUEUE, SECOND, CheckedQueue, Client, copy_of, offsets, replay

from raftq.base import levels
from raftq.base.batch import KEEPS_AGE, dedup_hash
from raftq.broker.queue import commands
from raftq.broker.queue.commands import lease_commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.dead_letter_commands import (
    DeadLetterShipment,
    SetMissingTarget,
    encode_forward,
    encode_missing_target,
)
from raftq.broker.queue.commands.lease_commands import ACK
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.consuming.checked_sources import DEAD_SPANS_MAX
from raftq.broker.queue.effects import DeadLettered
from raftq.errors import UnsupportedVersion
from raftq.log.machine import Later, Meta
from raftq.sim.checks.queue_model import QueueModel

DAY = 86_400


class Sqs(CheckedQueue):
    """A queue with the gateway's defaults. With `model`, the simulator's checks see every command."""

    def __init__(self, *, level=3, model=None, **options):
        super().__init__(configure=False)
        self.model = model
        self.apply(encode_activate_level(level))
        defaults = {"semantics": "sqs", "on_expiry": "discard", "delivery_limit": None}
        self.configure(**defaults | options)

    def apply(self, header, body=b"", *, position=0):
        reply = super().apply(header, body, position=position)
        if self.model:
            self.model.command(Meta(self.index, 1, self.now, position), header, body, reply)
        return reply

    def send(self, groups, **options):
        return self.publish(len(groups), keys=[each.encode() for each in groups], **options)

    def lease(self, most=10, seconds=10):
        request = b"%d" % self.index
        command = lease_commands.TakeLeases(QUEUE, DEFAULT, most, seconds * SECOND, request, b"k" * 16)
        return self.apply(lease_commands.encode_take(command)).leases

    def received(self, most=10, seconds=10):
        return [each.offset for each in self.lease(most, seconds)]

    def change(self, action, *taken):
        return self.apply(settle_command(action, *taken)).results

    def target_is_missing(self, name):
        self.apply(encode_missing_target(SetMissingTarget(QUEUE, 0, name)))

    @property
    def counts(self):
        found = self.stats()
        return found.ready, found.in_flight, found.delayed, found.dead


def settle_command(action, *taken):
    changes = tuple(lease_commands.LeaseChange(*lease[:3], action) for lease in taken)
    return lease_commands.encode_settle(lease_commands.SettleLeases(QUEUE, DEFAULT, changes))


@pytest.mark.parametrize("level", [1, 2])
def test_the_option_needs_level_3(level):
    world = Sqs(level=level, semantics="native")
    before = world.machine.digest()
    config = QueueConfig.from_user({"semantics": "sqs"})
    for queue in (QUEUE, QUEUE + 1):
        reply = world.apply(commands.encode_configure(queue, 0, 9, config))
        assert isinstance(reply, UnsupportedVersion)
    assert world.machine.digest() == before


# --- Retention and delay -------------------------------------------------------------------------


@pytest.mark.parametrize("semantics", ["sqs", "native"])
def test_retention_counts_from_each_arrival_under_the_current_setting(semantics):
    world = Sqs(message_ttl=60, semantics=semantics)
    world.publish(2)
    world.tick(50)
    world.publish(3)
    world.update(semantics="sqs", message_ttl=DAY)
    world.tick(100)
    assert world.counts == (5, 0, 0, 0)
    world.update(message_ttl=120)
    world.tick()
    assert world.received(seconds=DAY) == [2, 3, 4]
    world.tick(19)
    assert sum(world.counts) == 3
    world.tick(1)
    assert world.counts == (0, 0, 0, 0)


def test_retention_ends_a_lease_and_frees_its_group():
    world = Sqs(ordering="key", message_ttl=60)
    world.send("a")
    (first,) = world.lease(seconds=1000)
    world.tick(30)
    world.send("a")
    world.tick(30)
    assert world.received() == [1]
    assert world.change(ACK, first) == ("gone",)


@pytest.mark.parametrize("semantics", ["sqs", "native"])
def test_a_message_keeps_its_own_time_to_live(semantics):
    world = Sqs(message_ttl=60, semantics=semantics)
    world.publish(1)
    world.publish(1, ttl_us=5 * SECOND)
    world.update(semantics="sqs", message_ttl=None)
    world.tick(100)
    assert world.received() == [0]


def switched_with_own_ttl(level, **own):
    """A message with a ttl of 100 s, sent 10 s before its queue became an SQS queue."""
    world = Sqs(level=level, semantics="native", message_ttl=DAY)
    world.publish(1, **own)
    world.tick(10)
    world.update(semantics="sqs")
    return world


@pytest.mark.parametrize("own", [{"ttl_us": 100 * SECOND}, {"expire": [100 * SECOND]}])
@pytest.mark.parametrize("retention", [60, 1_000, 2 * DAY])
def test_a_message_with_its_own_time_to_live_keeps_its_age_in_a_switch(own, retention):
    world = switched_with_own_ttl(levels.OWN_TTL_ARRIVALS.level, **own)
    world.update(message_ttl=retention)
    world.tick(min(retention, 100) - 11)
    assert world.counts == (1, 0, 0, 0)
    world.tick(1)
    assert world.counts == (0, 0, 0, 0)


def test_below_its_level_a_switch_takes_an_own_time_to_live_for_an_old_age():
    world = switched_with_own_ttl(levels.OWN_TTL_ARRIVALS.level - 1, ttl_us=100 * SECOND)
    world.update(message_ttl=1_000)
    world.tick()
    assert world.counts == (0, 0, 0, 0)


def test_a_former_retention_does_not_shorten_an_own_time_to_live():
    world = Sqs(level=levels.OWN_TTL_ARRIVALS.level, message_ttl=60)
    world.update(semantics="native", message_ttl=DAY)
    world.publish(1, ttl_us=100 * SECOND)
    world.tick(99)
    assert world.counts == (1, 0, 0, 0)


def test_a_backlog_of_unknown_age_counts_as_new():
    world = Sqs(level=2, semantics="native", message_ttl=100)
    world.publish(1)
    world.update(message_ttl=DAY)
    world.apply(encode_activate_level(3))
    world.tick(50)
    world.update(semantics="sqs", message_ttl=200)
    world.tick(199)
    assert world.counts[0] == 1
    world.tick(1)
    assert world.counts[0] == 0


def test_a_queue_that_becomes_native_again_keeps_the_retention_of_its_backlog():
    world = Sqs(message_ttl=60)
    world.publish(1)
    world.update(semantics="native", message_ttl=DAY)
    world.publish(1)
    world.tick(60)
    assert world.received() == [1]


def test_a_forwarded_message_keeps_its_age():
    world = Sqs(message_ttl=100, delay=30)
    world.publish(2, ttl_us=KEEPS_AGE, due=[world.now - 90 * SECOND, world.now - 10 * SECOND])
    world.tick(10)
    assert world.counts == (1, 0, 0, 0)


@pytest.mark.parametrize("semantics", ["sqs", "native"])
def test_a_new_delay_applies_to_the_backlog_of_a_fifo_queue(semantics):
    world = Sqs(ordering="key", delay=100, semantics=semantics)
    world.send("ab")
    world.publish(1, keys=[b"own"], delay_us=5000 * SECOND)
    world.tick(10)
    world.update(semantics="sqs", delay=0)
    world.tick()
    assert world.received(1, seconds=0) == [0]
    world.update(delay=50)
    assert world.counts == (1, 0, 2, 0)
    world.tick(39)
    assert world.received(seconds=100) == [0]
    world.tick(1)
    assert world.received() == [1]


def test_a_new_delay_spares_the_backlog_of_a_standard_queue():
    world = Sqs()
    world.publish(1)
    world.update(delay=100)
    world.publish(1)
    world.update(delay=0)
    world.tick(99)
    assert world.counts == (1, 0, 1, 0)


# --- Late workers --------------------------------------------------------------------------------


def test_any_handle_of_a_message_deletes_it():
    world = Sqs()
    world.publish(2)
    taken = [world.lease(seconds=0) for _ in range(15)]
    (current,) = world.lease(1)
    assert current.first_delivered_at == taken[0][0].first_delivered_at
    assert world.change(ACK, *taken[2], current) == ("ok", "acked_late", "gone")
    assert world.counts == (0, 0, 0, 0)


def test_an_old_handle_changes_visibility_without_counting_a_receive():
    world = Sqs(delivery_limit=2)
    world.publish(1)
    (old,) = world.lease()
    for _ in range(3):
        world.tick(10)
        assert world.change(5 * SECOND, old) == ("ok",)
        assert world.counts == (0, 1, 0, 0)
    world.tick(5)
    assert [each.delivery_count for each in world.lease()] == [2]
    assert world.change(0, old) == world.change(0, old) == ("ok",)
    assert world.counts == (1, 0, 0, 0)


def test_a_handle_spares_other_messages_and_native_consumers():
    world = Sqs()
    world.publish(3)
    old, other = world.lease(2, seconds=0)
    Client(world).take(1)
    assert world.change(ACK, old) == ("expired",)
    # A forced recovery can give the offset in a handle to another message.
    strays = [old._replace(offset=1), old._replace(offset=2)]
    assert world.change(ACK, *strays) == ("expired", "expired")
    assert world.received() == [other.offset, 2]
    assert world.change(ACK, *strays) == ("expired", "expired")


def test_a_fifo_handle_expires():
    world = Sqs(ordering="key")
    world.send("a")
    (old,) = world.lease(seconds=0)
    assert world.change(ACK, old) == world.change(SECOND, old) == ("expired",)
    world.lease()
    assert world.change(ACK, old) == world.change(0, old) == ("expired",)


def test_a_transaction_waits_for_an_old_handle_of_the_lease_that_it_acks():
    world = Sqs()
    world.publish(1)
    client, (old,), (new,) = Client(world), world.lease(seconds=0), world.lease()
    world.admission.admit(settle_command(ACK, old), b"", world.index + 1, world.now)
    item = (QUEUE, 0, DEFAULT, new.delivery, 0, 1)
    assert isinstance(world.admit_commit(client.by(), [item], index=world.index + 2), Later)


@pytest.mark.parametrize("ordering", ["arrival", "key"])
@pytest.mark.parametrize("is_native", [False, True])
def test_the_receive_beyond_the_limit_dead_letters_and_goes_on(ordering, is_native):
    world = Sqs(delivery_limit=2, ordering=ordering)
    world.send("aaa")
    for _ in range(2):
        assert world.received(1) == [0]
        world.tick(10)
    assert world.counts == (3, 0, 0, 0)
    got = offsets(*Client(world).take(2).ranges) if is_native else world.received(2)
    assert got == [1, 2]
    assert DeadLettered(QUEUE, 0, DEFAULT, "delivery_limit") in world.effects
    assert [(each.offset, each.delivery_count) for each in world.dead()] == [(0, 2)]


def test_one_receive_dead_letters_a_bounded_number():
    world = Sqs(delivery_limit=1)
    world.publish(DEAD_SPANS_MAX + 2)
    world.lease(DEAD_SPANS_MAX, seconds=0)
    world.update(delivery_limit=2)
    world.lease(DEAD_SPANS_MAX, seconds=10)
    world.update(delivery_limit=1)
    world.lease(1, seconds=0)
    world.tick(10)
    while world.stats().in_flight:
        world.tick()
    assert world.received() == []
    assert world.received() == [DEAD_SPANS_MAX + 1]


def dead_lettered(**options):
    world = Sqs(delivery_limit=1, dead_letter_queue="failed", **options)
    world.publish(1)
    assert [world.received(seconds=0) for _ in range(2)] == [[0], []]
    return world


def test_without_its_dead_letter_queue_a_message_stays_receivable():
    world = dead_lettered()
    world.target_is_missing("failed")
    assert [world.received(seconds=0) for _ in range(2)] == [[0], [0]]
    world.target_is_missing("")
    assert world.received() == []
    assert world.dead()[0].delivery_count == 3


def test_a_letter_in_transit_returns_once_it_is_known_not_to_have_arrived():
    world, shipment = dead_lettered(), DeadLetterShipment(9, 0, 0)
    world.apply(encode_forward(QUEUE, 0, DEFAULT, shipment, [(0, 1)]))
    world.update(dead_letter_queue=None, delivery_limit=None)
    assert world.received() == []
    world.apply(encode_forward(QUEUE, 0, DEFAULT, shipment))
    assert world.received() == [0]


def test_a_letter_does_not_return_after_its_retention_or_to_a_full_queue():
    expired, full = dead_lettered(message_ttl=60), dead_lettered(max_messages=1)
    expired.tick(60)
    full.publish(1)
    for world in (expired, full):
        world.target_is_missing("failed")
    assert (expired.counts, full.counts) == ((0, 0, 0, 0), (1, 0, 0, 1))


# --- Message groups ------------------------------------------------------------------------------


def test_a_receive_is_filled_from_one_group_first():
    world = Sqs(ordering="key")
    world.send([str(group) for group in range(300)] * 10)
    assert world.received() == list(range(0, 3000, 300))
    assert world.received(12) == [*range(1, 3000, 300), 2, 302]


def test_groups_take_turns():
    world = Sqs(ordering="key")
    world.send("abbca")
    assert world.received(3, seconds=0) == [0, 4, 1]
    assert world.received() == [3, 0, 4, 1, 2]


@pytest.mark.parametrize(("extended", "expected"), [(0, []), (1, [0]), (2, [0, 1])])
def test_a_group_is_delivered_up_to_its_first_message_in_flight(extended, expected):
    world = Sqs(ordering="key")
    world.send("aaaa")
    world.change(100 * SECOND, world.lease(3)[extended])
    world.tick(10)
    assert world.received() == expected


def test_groups_that_wake_in_one_tick_take_turns_by_due_time():
    world = Sqs(ordering="key")
    world.send("abc", due=[world.now + seconds * SECOND for seconds in (1, 3, 2)])
    world.send("e")
    assert world.received(seconds=100) == [3]
    world.tick(5)
    assert world.received() == [0, 2, 1]


def test_a_group_is_found_behind_a_long_backlog_of_another():
    for seconds in (0, 100):
        world = Sqs(ordering="key")
        for _ in range(10):
            world.send("a" * 10_000)
        world.send("b")
        assert any(100_000 in world.received(1, seconds) for _ in range(100 if not seconds else 2))


def test_delayed_messages_do_not_wake_a_long_poll():
    world = Sqs(ordering="key", delay=10)
    world.send("a")
    assert not world.machine.has_ready(QUEUE, DEFAULT)


def test_a_purge_forgets_deduplication_ids():
    world = Sqs(ordering="key", dedup_window=300)
    world.send("a", dedup_hashes=[dedup_hash(b"x")])
    world.operate(commands.encode_purge)
    assert world.send("a", dedup_hashes=[dedup_hash(b"x")]).repeated == ()


# --- Everything together -------------------------------------------------------------------------


def random_step(world, choose, client, handles, names):
    action = choose.randrange(14)
    if action < 3:
        ttl = choose.choice((0, 0, 0, 4 * SECOND))
        world.send(choose.choices("abc", k=choose.randint(1, 4)), ttl_us=ttl)
    elif action < 6:
        handles += world.lease(choose.randint(1, 4), choose.choice((0, 1, 5)))
    elif action < 8 and handles:
        world.change(choose.choice((ACK, 0, 2 * SECOND)), *dict.fromkeys(choose.choices(handles[-8:], k=2)))
    elif action < 10:
        world.tick(choose.randrange(3))
    elif action == 10:
        name = choose.choice(list(world.machine.partitions_of(QUEUE)[0].subscriptions))
        most = choose.choice((3, 30))
        for delivery in client.receive(most, subscription=name, visibility_us=2 * SECOND):
            choose.choice((client.ack, client.nack, lambda _: None))(delivery)
    elif action == 11:
        settings = {"message_ttl": choose.choice((None, 5, 20)), "delay": choose.choice((0, 0, 3))}
        world.update(**{"semantics": "sqs", **settings} if choose.randrange(4) else {"semantics": "native"})
    elif action == 12:
        world.operate(commands.encode_redrive)
    elif not choose.randrange(8):
        world.subscribe(f"s{next(names)}")


@pytest.mark.parametrize("ordering", ["arrival", "key"])
@pytest.mark.parametrize(
    "seeds", [range(4), pytest.param(range(4, 200), marks=[pytest.mark.soak, pytest.mark.timeout(900)])], ids=str
)
def test_random_commands_satisfy_the_model_and_replay_from_snapshots(ordering, seeds):
    for seed in seeds:
        choose, handles, names = random.Random(seed), [], count()
        options = {"ordering": ordering, "delivery_limit": 3, "backoff": seed % 2}
        world = Sqs(model=QueueModel(), semantics="native", message_ttl=seed % 3 * 10, **options)
        client = Client(world)
        for _ in range(12):
            copy, start = copy_of(world.machine), len(world.log)
            copy.keep_journal()  # As a replay for an audit does.
            for _ in range(10):
                random_step(world, choose, client, handles, names)
            for line in world.log[start:]:
                replay(copy, *line)
            assert copy.digest() == world.machine.digest(), seed
