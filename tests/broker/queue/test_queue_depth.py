"""The table of option pairs in docs/GUARANTEES.md, and progress, beyond every bound on a command's work.

Each test runs with shrunk bounds, and as a soak test with the true ones.
"""

import pytest
from queue_deep import DAY, KINDS, SHRUNK_DEPTH, TRUE_DEPTH, DeepWorld, shrink_bounds
from queue_filtered import partition_of
from queue_filtered import subscribe as subscribe_filtered
from queue_world import DEFAULT, QUEUE, SECOND, offsets

from raftq.base import levels
from raftq.base.batch import dedup_hash, encode
from raftq.base.endings import KEY_DELETED
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.dead_letter_commands import DeadLetterShipment, encode_forward
from raftq.broker.queue.commands.offset_commands import encode_cancel
from raftq.broker.queue.commands.retention_commands import encode_remove_messages
from raftq.broker.queue.commands.subscription_commands import PURGE, PURGE_DEAD, REDRIVE
from raftq.broker.queue.replies import Published, Subscribed
from raftq.errors import Busy, QueueFull

ORDERED = ("key", "key-priorities", "fair-key", "sqs-fifo")
DELAYABLE = [kind for kind in KINDS if kind != "timestamp"]


def kinds(*names):
    return pytest.mark.parametrize("kind", names)


@pytest.fixture(params=["shrunk", pytest.param("true", marks=pytest.mark.soak)])
def depth(request, monkeypatch):
    if request.param == "true":
        return TRUE_DEPTH
    shrink_bounds(monkeypatch)
    return SHRUNK_DEPTH


def hot(_offset):
    return b"hot"


def urgent(_offset):
    return 2


# --- Order, priorities and fairness ----------------------------------------------------------------


@kinds(*ORDERED)
def test_delayed_messages_block_only_their_keys(kind, depth):
    world = DeepWorld(kind)
    delayed = world.send(depth, keys=hot, due=world.scattered(60))
    behind = world.send(keys=hot)
    free = world.send()
    assert world.consume() == free
    world.wait(61)
    assert world.consume() == delayed + behind


@kinds("key", "fair-key", "priorities", "timestamp")
def test_messages_in_backoff_hold_up_no_other(kind, depth):
    world = DeepWorld(kind, backoff=600)
    failed = world.send(depth)
    world.fail_all()
    free = world.send()
    world.fail_all(count=False)
    world.fail_all(delay_us=SECOND)
    world.wait(1)
    assert world.consume() == free
    world.wait(600)
    assert sorted(world.consume()) == failed


@kinds(*ORDERED, "fair", "key-limit", "sqs")
def test_a_hot_key_holds_up_no_other(kind, depth):
    world = DeepWorld(kind)
    world.send(depth, keys=hot)
    assert world.next_offset() == 0
    assert world.send() == [world.next_offset()]


def test_a_key_at_its_rate_holds_up_no_other(depth):
    world = DeepWorld(delivery_rate_per_key=1)
    world.send(depth, keys=hot)
    free = world.send()
    assert world.consume() == [0, *free]


@pytest.mark.parametrize("is_fair", [False, True])
def test_a_deep_queue_keeps_its_order_when_fairness_changes(is_fair, depth):
    world = DeepWorld("key", fair=not is_fair)
    sent = world.send(depth, keys=hot, due=world.scattered(60, every=2))
    assert world.consume() == []
    world.update(fair=is_fair)
    assert world.send() == world.consume()
    world.wait(61)
    assert world.consume() == sent


@kinds("priorities", "key-priorities")
def test_an_urgent_message_goes_first_also_after_a_failure_and_a_redrive(kind, depth):
    world = DeepWorld(kind)
    world.send(depth)
    first = world.send(priorities=urgent)
    for is_rejected in False, True:
        delivery = next(world.deliveries(size=1))
        assert offsets(*delivery.ranges) == first
        world.fail(delivery, reject=is_rejected)
    world.send(priorities=urgent)
    assert world.sweep(REDRIVE) == 1
    assert [world.next_offset()] == first


@kinds("key", "fair-key")
def test_redriven_messages_go_first_in_their_keys(kind, depth):
    world = DeepWorld(kind)
    dead = world.send(depth)
    world.fail_all(reject=True)
    last_key = b"%d" % dead[-1]
    (later,) = world.send(keys=lambda _: last_key)
    assert world.sweep(REDRIVE) == depth
    received = world.consume()
    assert sorted(received) == [*dead, later]
    assert received.index(dead[-1]) < received.index(later)


def test_redelivered_messages_keep_their_timestamps(depth):
    world = DeepWorld("timestamp")
    time_of = world.scattered(0)
    sent = world.send(depth, times=time_of)
    assert list(world.deliveries())
    later = world.send()
    world.tick(3_601)
    early = [each for delivery in world.client.receive(1) for each in offsets(*delivery.ranges)]
    assert early + world.consume() == sorted(sent, key=time_of) + later


@kinds("key", "key-priorities", "fair")
def test_a_filter_finds_its_message_behind_all_others(kind, depth):
    world = DeepWorld(kind)
    subscribe_filtered(world, "some", {"wanted": [1]})
    world.send(depth, headers=lambda at: {"wanted": 1 - at % 2}, due=world.scattered(DAY, every=2))
    wanted = world.send(headers=lambda _: {"wanted": 1})
    assert world.consume("some") == wanted


# --- Time to live ----------------------------------------------------------------------------------


@kinds(*KINDS)
def test_overdue_messages_expire_in_bulk(kind, depth):
    world = DeepWorld(kind, on_expiry="dead_letter")
    world.send(depth, expire=world.scattered(60))
    fresh = world.send()
    world.tick(61)
    while not (deliveries := world.client.receive()):
        world.tick()
    assert offsets(*deliveries[0].ranges) == fresh
    world.wait()
    assert world.stats().dead == depth
    dead_spans = len(world.machine.partition_state(QUEUE, 0).subscriptions[DEFAULT].dead)
    assert dead_spans < 20 + depth // 50


@kinds(*KINDS)
def test_bulk_expiry_spares_the_neighbours_that_live_longer(kind, depth):
    world = DeepWorld(kind, on_expiry="dead_letter")
    world.subscribe("billing")
    soon, late = world.scattered(60), world.scattered(600)
    # Runs of three messages share a time, so that some cross the edge of a block.
    sent = world.send(depth, expire=lambda at: (late if at // 3 % 3 == 0 else soon)(at // 3))
    alive = [offset for offset in sent if offset // 3 % 3 == 0]
    world.tick(61)
    received = []
    while world.stats().ready:
        for delivery in world.client.receive(1_000):
            received += offsets(*delivery.ranges)
        world.tick()
    assert sorted(received) == alive
    world.wait()
    assert world.stats(subscription="billing").ready == len(alive)
    world.wait(600)
    assert world.stats(subscription="billing").dead == depth


@kinds("key", "fair-key", "priorities")
def test_delayed_messages_expire_and_lose_their_time_to_live_in_a_redrive(kind, depth):
    world = DeepWorld(kind)
    sent = world.send(depth, keys=hot, due=world.scattered(90), expire=world.scattered(60))
    behind = world.send(keys=hot)
    world.wait(61)
    assert world.consume() == behind
    assert world.sweep(REDRIVE) == depth
    world.wait(600)
    assert sorted(world.consume()) == sent


@kinds("plain", "priorities", "key-priorities", "fair")
def test_bulk_expiry_spares_the_reminders_between_overdue_messages(kind, depth):
    world = DeepWorld(kind)
    soon = world.scattered(60)
    sent = world.send(depth, due=world.scattered(600, every=2), expire=lambda at: soon(at) if at % 4 else 0)
    fresh = world.send()
    world.tick(61)
    while not (deliveries := world.client.receive()):
        world.tick()
    assert offsets(*deliveries[0].ranges) == fresh
    assert world.consume() == []
    world.wait(600)
    assert sorted(world.consume()) == sent[::4]


def test_messages_in_flight_outlive_their_time_to_live(depth):
    world = DeepWorld("key")
    world.send(depth, expire=world.scattered(60))
    first, *others = world.deliveries(size=depth // 10)
    world.wait(61)
    world.client.ack(first)
    for delivery in others:
        world.client.nack(delivery)
    settled = len(offsets(*first.ranges))
    assert (world.stats().settled, world.stats().dead) == (settled, depth - settled)


# --- New subscriptions -----------------------------------------------------------------------------


def leave_reminders(world, depth):
    """Return the offsets of reminders that lie between settled messages. They have one key."""
    sent = world.send(depth, keys=lambda at: b"%d" % (at % 2 * at), due=world.scattered(600, every=2))
    assert sorted(world.consume()) == sent[1::2]
    return sent[::2]


@kinds(*DELAYABLE)
def test_a_subscription_joins_beside_scattered_reminders(kind, depth):
    world = DeepWorld(kind)
    reminders = leave_reminders(world, depth)
    assert isinstance(world.subscribe("billing"), Busy)
    reminders += world.send(keys=lambda _: b"0", due=world.scattered(600))
    assert world.join("billing") == Subscribed(0)
    assert world.send() == world.consume("billing")
    world.wait(601)
    received = world.consume("billing")
    assert (received if kind in ORDERED else sorted(received)) == reminders


def test_a_subscription_scans_nothing_until_it_has_its_backlog(depth):
    """Snapshots have the position of a scan, so a stored log must always replay to the same one."""
    world = DeepWorld("key-priorities")
    reminders = leave_reminders(world, depth)
    assert isinstance(world.subscribe("billing"), Busy)
    billing = partition_of(world).subscriptions["billing"]
    while billing.is_joining:
        assert billing.ready_queue.in_fifos == 0
        world.tick(1 / SECOND)
    world.wait()
    assert billing.ready_queue.in_fifos == len(reminders)


def test_a_subscription_sorts_a_scattered_backlog_by_timestamp(depth):
    world = DeepWorld("timestamp")
    time_of = world.scattered(0)
    sent = world.send(depth, times=time_of)
    for delivery in list(world.deliveries()):
        world.client.ack(delivery, *[(at, at + 1) for at in offsets(*delivery.ranges) if at % 2])
    assert world.join("billing") == Subscribed(0)
    assert world.consume("billing") == sorted(sent[::2], key=time_of)


def test_a_lower_level_still_refuses_a_scattered_backlog(depth):
    world = DeepWorld("fair", level=levels.SCATTERED_JOINS.level - 1)
    leave_reminders(world, depth)
    assert "separate ranges of delayed or finished messages" in str(world.subscribe("billing"))


@pytest.mark.parametrize("limit", ["max_messages", "max_bytes"])
def test_a_joining_subscription_needs_room_only_for_dead_letters(limit, depth):
    world = DeepWorld(**{limit: 100 * depth})
    reminders = leave_reminders(world, depth)
    dead = world.send()
    world.fail_all(reject=True)
    backlog = world.machine.partition_state(QUEUE, 0).backlog
    used, one = (backlog.messages, 1) if limit == "max_messages" else (backlog.message_bytes, 100)
    world.update(**{limit: used})
    assert isinstance(world.subscribe("billing"), QueueFull)
    world.update(**{limit: used + 2 * one})
    assert isinstance(world.subscribe("billing"), Busy)
    assert isinstance(world.publish(size=100), Published)
    assert isinstance(world.publish(size=100), Busy)
    world.wait(601)
    assert sorted(world.consume("billing")) == [*reminders, *dead, depth + 1]


@pytest.mark.parametrize("kept", ["dead", "dead twice", "log"])
def test_a_subscription_needs_no_bytes_for_what_lies_between_its_messages(kept, monkeypatch):
    shrink_bounds(monkeypatch)
    monkeypatch.setattr("raftq.broker.queue.state.join_capacity._MEASURED_SPANS", 4)
    world = DeepWorld(max_bytes=10_000, **({"retain": "log"} if kept == "log" else {}))
    names = [DEFAULT, "audit"] if kept == "dead twice" else [DEFAULT]
    world.subscribe(names[-1])
    world.publish(40, size=10)
    for name in names:
        delivery = world.client.take(40, subscription=name)
        world.client.ack(delivery, *[(at, at + 1) for at in range(1, 40, 2)])
        if kept != "log":
            world.client.nack(delivery, *[(at, at + 1) for at in range(0, 40, 2)], reject=True)
    backlog = world.machine.partition_state(QUEUE, 0).backlog
    needed = backlog.message_bytes + 100
    world.update(max_bytes=needed - 1)
    assert isinstance(world.join("billing", 20), QueueFull)
    world.update(max_bytes=needed)
    assert world.join("billing", 20) == Subscribed(20)
    assert backlog.message_bytes == needed


def test_a_subscription_to_a_bounded_log_needs_room_from_its_start_on(depth):
    world = DeepWorld(retain="log")
    leave_reminders(world, depth)
    world.update(max_messages=depth * 3 // 4)
    assert isinstance(world.join("billing", depth // 2 - 1), QueueFull)
    assert world.join("billing", depth // 2) == Subscribed(depth // 2)
    assert isinstance(world.publish(), QueueFull)


# --- Limits, retention and removal -----------------------------------------------------------------


@kinds("key", "priorities", "fair")
def test_overflow_drops_the_oldest_ready_message_behind_delayed_ones(kind, depth):
    world = DeepWorld(kind, max_messages=depth + 2, overflow="drop_oldest")
    world.send(depth // 2)
    world.fail_all(delay_us=600 * SECOND)
    world.send(depth // 2, due=world.scattered(DAY))
    _, kept = world.send(2)
    assert isinstance(world.publish(3), QueueFull)
    assert [kept, *world.send()] == sorted(world.consume())


def test_dead_letters_take_room_only_when_redriven(depth):
    world = DeepWorld("key", max_messages=depth)
    world.send(depth)
    world.fail_all(reject=True)
    world.send()
    assert isinstance(world.sweep(REDRIVE), QueueFull)
    world.consume()
    assert world.sweep(REDRIVE) == depth
    publish = encode([b"x"], queue=QUEUE, partition=0)
    assert isinstance(world.client.commit(world.client.take(), publishes=[publish]), QueueFull)


@kinds("key", "fair-key")
@pytest.mark.parametrize("how", ["retention", "cancel", "purge", "delete_key"])
def test_a_key_goes_on_when_its_reminders_are_removed(kind, how, depth):
    world = DeepWorld(kind, retain="log", index_keys=True)
    world.subscribe("billing")
    world.send(2)
    held = world.client.take()
    world.client.nack(held, (0, 1), reject=True)
    reminders = world.send(depth, keys=hot, due=world.scattered(DAY))
    assert world.consume() == []
    if how == "retention":
        world.expire((0, world.sent))
    elif how == "purge":
        assert world.sweep(PURGE) == depth
    for first in range(0, depth, 500):
        some = reminders[first : first + 500]
        if how == "cancel":
            world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=some))
        elif how == "delete_key":
            ranges = [(some[0], some[-1] + 1)]
            world.apply(encode_remove_messages(QUEUE, 0, 0, KEY_DELETED, ranges=ranges))
    assert world.send(keys=hot) == world.consume()
    stats = world.stats()
    assert (stats.in_flight, stats.dead, stats.discarded) == (1, 1, depth)
    assert world.stats(subscription="billing").delayed == (depth if how == "purge" else 0)


def test_duplicates_of_settled_messages_hold_up_nothing(depth):
    world = DeepWorld("key", dedup_window=600)

    def ids(offset):
        return dedup_hash(b"%d" % (offset % depth))

    assert world.send(depth, dedup_hashes=ids) == world.consume()
    world.send(depth, dedup_hashes=ids)
    assert world.send() == world.consume()


def test_a_long_purge_leaves_the_letters_that_are_being_forwarded(depth):
    world = DeepWorld()
    world.send(depth)
    world.fail_all(reject=True)
    world.apply(encode_forward(QUEUE, 0, DEFAULT, DeadLetterShipment(2, 0, 0), [(depth - 1, depth)]))
    assert world.sweep(PURGE_DEAD) == depth - 1
    assert world.sweep(REDRIVE) == 0
