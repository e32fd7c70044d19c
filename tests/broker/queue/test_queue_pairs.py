"""What features mean together: the table in docs/GUARANTEES.md, row by row.

Goal: nothing stands there that is not so, and no two options refuse each other that do not stand there.
Method: rows that begin with "refused" are tried as they are written; each other row has a test here,
which names its first two columns.
"""

import ast
import re
from itertools import combinations, product
from pathlib import Path
from typing import NamedTuple

import pytest
from queue_world import DEFAULT, NOON, QUEUE, SECOND, CheckedQueue, Client, offsets

from raftq.base import levels
from raftq.base.batch import dedup_hash, encode
from raftq.base.endings import KEY_DELETED
from raftq.base.queue_options import OPTIONS
from raftq.broker.queue import commands, config
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.dead_letter_commands import DeadLetterShipment, encode_forward
from raftq.broker.queue.commands.offset_commands import encode_cancel
from raftq.broker.queue.commands.retention_commands import encode_remove_messages
from raftq.errors import InvalidArgument, QueueFull

PAGE = Path(__file__).resolve().parents[3] / "docs" / "GUARANTEES.md"
SEND = {
    "delay": {"delay_us": SECOND},
    "deliver_at": {"due": [NOON + SECOND]},
    "priority": {"priorities": [1]},
    "dedup_id": {"dedup_hashes": [dedup_hash(b"a")]},
}
"""How a batch says what a send is asked for."""


class Row(NamedTuple):
    this: str
    other: str
    meaning: str


def rows():
    """The table below the heading "Feature interactions", with a row for each pair of a row's alternatives."""
    _, _, section = PAGE.read_text("utf-8").partition("\n## Feature interactions\n")
    lines = re.findall(r"^\| (.+) \|$", section.partition("\n## ")[0], re.MULTILINE)
    written = [Row(*map(str.strip, line.split(" | "))) for line in lines[2:]]
    return [
        Row(this, other, row.meaning)
        for row in written
        for this, other in product(row.this.split(" or "), row.other.split(" or "))
    ]


ROWS = rows()
REFUSED = [row for row in ROWS if row.meaning.startswith("refused")]
TRIED = set()


def means(this, other):
    """Marks the test of a row."""
    TRIED.add((this, other))
    return lambda test: test


def options(text):
    """The options that a cell names in code, and whether they are those of a send."""
    (code,) = re.findall(r"`(.+?)`", text)
    is_send = code.startswith("send(")
    call = ast.parse(code if is_send else f"queue({code})", mode="eval").body
    return {word.arg: ast.literal_eval(word.value) for word in call.keywords}, is_send


def given(client, messages=10):
    """The offsets that a receive gives, in their order."""
    return [offset for delivery in client.receive(messages) for offset in offsets(*delivery.ranges)]


def later(world, seconds):
    return world.now + seconds * SECOND


# --- The table itself ------------------------------------------------------------------------------


def test_every_row_is_tried():
    assert len(REFUSED) > 3
    assert {row[:2] for row in ROWS if row not in REFUSED} == TRIED


@pytest.mark.parametrize("row", REFUSED, ids=lambda row: f"{row.this} {row.other}")
def test_combinations_documented_as_refused_are_refused(row):
    (this, is_send), (other, _) = options(row.this), options(row.other)
    if is_send:
        (name,) = this
        assert isinstance(CheckedQueue(**other).publish(1, **SEND[name]), InvalidArgument)
    else:
        with pytest.raises(InvalidArgument):
            CheckedQueue(**this, **other)


def samples():
    """Each option with values that mean something: (name, value)."""
    for name, option in OPTIONS.items():
        allowed = option.values
        if allowed.kind == "choice":
            yield from ((name, value) for value in allowed.choices)
        elif allowed.kind == "duration":
            yield name, max(allowed.low, 5 * SECOND) / SECOND
        elif allowed.kind in ("count", "size"):
            yield name, allowed.high
        elif allowed.kind == "flag":
            yield name, True


def is_accepted(**wish):
    try:
        config.QueueConfig.from_user(wish)
    except InvalidArgument:
        return False
    return True


def test_nothing_else_is_refused():
    alone = [sample for sample in samples() if is_accepted(**dict([sample]))]
    assert len(alone) > 20
    refused = {
        frozenset((one[0], other[0]))
        for one, other in combinations(alone, 2)
        if one[0] != other[0] and not is_accepted(**dict([one, other]))
    }
    said = {frozenset((*options(row.this)[0], *options(row.other)[0])) for row in REFUSED}
    assert refused <= said


# --- Order for each key ----------------------------------------------------------------------------


@means("order by key", "priorities")
def test_within_a_key_its_order_wins():
    world = CheckedQueue(ordering="key", priorities=3)
    world.publish(4, keys=[b"a", b"a", b"b", b"b"], priorities=[0, 2, 1, 0])
    client = Client(world)
    assert given(client, 1) == [2]
    assert given(client) == [0, 1]


@means("order by key", "delays: of a send, a nack, `backoff`")
def test_a_delayed_message_blocks_later_messages_of_its_key():
    world = CheckedQueue(ordering="key", backoff=1)
    client = Client(world)
    world.publish(4, keys=[b"a", b"a", b"b", b"c"], due=[later(world, 9), 0, 0, 0])
    world.publish(2, keys=[b"b", b"c"])
    delivery = client.take()
    assert offsets(*delivery.ranges) == [2, 3, 4, 5]
    client.nack(delivery, (2, 3))
    client.nack(delivery, (3, 4), delay_us=5 * SECOND)
    assert given(client) == []
    world.tick(1)
    assert given(client) == [2, 4]
    world.tick(8)
    assert given(client) == [0, 1, 3, 5]


@means("order by key", "dead letters")
def test_a_key_goes_on_without_its_dead_letters():
    world = CheckedQueue(ordering="key", delivery_limit=1)
    client = Client(world)
    world.publish(3, keys=[b"a"] * 3)
    client.nack(client.take(1))
    deliveries = client.receive(1)
    assert [offsets(*delivery.ranges) for delivery in deliveries] == [[1]]
    world.operate(commands.encode_redrive)
    client.ack(deliveries[0])
    assert given(client) == [0, 2]


# --- Order by time ---------------------------------------------------------------------------------


@means("order by time", "redelivery")
def test_a_nacked_message_keeps_its_place_in_timestamp_order():
    world = CheckedQueue(ordering="timestamp", reorder_window=1)
    client = Client(world)
    world.publish(4, times=[world.now + time for time in (2, 1, 4, 3)])
    world.tick(2)
    delivery = client.take(3)
    assert offsets(*delivery.ranges) == [1, 0, 3]
    client.nack(delivery, (0, 1))
    # One at a time, because a delivery sorts what it has taken.
    assert given(client, 1) == [0]
    assert given(client) == [2]


# --- Time to live ----------------------------------------------------------------------------------


@means("time to live", "delays, `reorder_window`")
def test_a_life_begins_with_the_sending():
    for options in ({"delay": 5}, {"ordering": "timestamp", "reorder_window": 5}):
        world = CheckedQueue(message_ttl=3, **options)
        world.publish(1, times=world.now)
        world.tick(6)
        assert given(Client(world)) == []
        assert world.dead()[0].reason == "expired"


@means("time to live", "in flight")
def test_a_delivered_message_can_be_acked_after_its_ttl():
    world = CheckedQueue(message_ttl=3)
    client = Client(world)
    world.publish(2)
    delivery = client.take()
    world.tick(4)
    client.ack(delivery, (0, 1))
    client.nack(delivery, (1, 2))
    assert [(letter.offset, letter.reason) for letter in world.dead()] == [(1, "expired")]


@means("time to live", "redrive")
def test_a_second_life_ends_only_if_the_first_had_not():
    world = CheckedQueue(message_ttl=10)
    client = Client(world)
    world.publish(1)
    client.nack(client.take(), reject=True)
    world.operate(commands.encode_redrive)
    world.tick(10)
    assert world.stats().dead == 1
    world.operate(commands.encode_redrive)
    world.tick(1_000)
    client.nack(client.take())
    assert given(client) == [0]


# --- Sent for later --------------------------------------------------------------------------------


@means("a delay", "`max_messages`, `max_bytes`")
def test_a_delayed_message_counts_toward_max_messages():
    world = CheckedQueue(max_messages=1)
    world.publish(1, due=[later(world, 9)])
    assert isinstance(world.publish(1), QueueFull)


@means("a delay", "a log's `retain_bytes`")
def test_a_log_may_forget_what_still_waits():
    world = CheckedQueue(retain="log")
    world.publish(1, due=[later(world, 9)])
    world.publish(1)
    world.expire((0, 1))
    world.tick(9)
    assert given(Client(world)) == [1]


@means("`cancel`", "subscriptions")
def test_a_cancel_applies_to_all_subscriptions():
    world = CheckedQueue()
    world.subscribe("billing")
    world.publish(1, due=[later(world, 9)])
    world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[0]))
    assert [world.stats(subscription=name).discarded for name in ("default", "billing")] == [1, 1]


@means("`dedup_id`", "`cancel`, acks, dead letters")
def test_an_id_is_known_whatever_became_of_its_message():
    world = CheckedQueue(dedup_window=60)
    client = Client(world)
    ids = [dedup_hash(name) for name in (b"cancelled", b"settled", b"dead")]
    world.publish(3, dedup_hashes=ids, due=[later(world, 9), 0, 0])
    world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[0]))
    delivery = client.take()
    client.ack(delivery, (1, 2))
    client.nack(delivery, (2, 3), reject=True)
    assert world.publish(3, dedup_hashes=ids).repeated == ((0, 0), (1, 1), (2, 2))
    assert given(client) == []


# --- Priorities, back-off --------------------------------------------------------------------------


@means("priorities", "redelivery")
def test_a_nacked_message_keeps_its_priority():
    world = CheckedQueue(priorities=2)
    client = Client(world)
    world.publish(3, priorities=[0, 1, 0])
    client.nack(client.take(2))
    world.publish(1, priorities=[1])
    # One at a time, because a delivery sorts what it has taken.
    assert [given(client, 1) for _ in range(4)] == [[1], [3], [0], [2]]


@means("priorities", '`overflow="drop_oldest"`')
def test_the_oldest_go_urgent_or_not():
    world = CheckedQueue(priorities=2, max_messages=2, overflow="drop_oldest")
    world.publish(2, priorities=[1, 0])
    world.publish(1, priorities=[0])
    assert given(Client(world)) == [1, 2]


@means("`backoff`", "`nack(delay=…)`, `nack(count=False)`")
def test_the_back_off_is_for_failures_that_say_nothing_else():
    world = CheckedQueue(backoff=60)
    client = Client(world)
    world.publish(3)
    delivery = client.take()
    client.nack(delivery, (0, 1))
    client.nack(delivery, (1, 2), delay_us=SECOND)
    client.nack(delivery, (2, 3), count=False)
    assert given(client) == [2]
    world.tick(1)
    assert given(client) == [1]


# --- Limits ----------------------------------------------------------------------------------------


@means("`overflow`", "in flight, delays")
def test_only_what_is_ready_makes_room():
    world = CheckedQueue(max_messages=3, overflow="drop_oldest")
    client = Client(world)
    world.publish(1)
    client.take()
    world.publish(1, due=[later(world, 9)])
    world.publish(1)
    world.publish(1)
    assert isinstance(world.publish(2), QueueFull)
    assert given(client) == [3]


@means("`max_messages`, `max_bytes`", "subscriptions")
def test_a_message_takes_room_until_all_are_done_with_it():
    world = CheckedQueue(max_messages=2, retain="log")
    client = Client(world)
    world.subscribe("idle")
    world.publish(2)
    client.ack(client.take())
    assert isinstance(world.publish(1), QueueFull)
    world.operate(commands.encode_unsubscribe, subscription="idle")
    world.publish(1)
    assert isinstance(world.subscribe("late"), QueueFull)
    assert world.subscribe("late", 1).start == 1


@means("`max_messages`, `max_bytes`", "dead letters")
def test_dead_letters_take_no_room():
    world = CheckedQueue(max_messages=1)
    client = Client(world)
    world.publish(1)
    client.nack(client.take(), reject=True)
    world.publish(1)
    assert isinstance(world.operate(commands.encode_redrive), QueueFull)


@means("`max_messages`, `max_bytes`", "`dedup_id`")
def test_a_repetition_needs_room_and_takes_none():
    ids = [dedup_hash(b"a")]
    world = CheckedQueue(max_messages=1, dedup_window=60)
    world.publish(1, dedup_hashes=ids)
    assert isinstance(world.publish(1, dedup_hashes=ids), QueueFull)
    world.update(overflow="drop_oldest")
    assert world.publish(1, dedup_hashes=ids).repeated
    assert given(Client(world)) == [0]


# --- Logs and subscriptions ------------------------------------------------------------------------


@means("`retain_bytes`, a trim", "in flight, dead letters")
def test_expiring_offsets_spares_dead_letters_and_lets_deliveries_be_acked():
    world = CheckedQueue(retain="log")
    client = Client(world)
    world.publish(4)
    delivery = client.take(3)
    client.nack(delivery, (0, 1), reject=True)
    world.expire((0, 4))
    client.ack(delivery, (1, 2))
    client.nack(delivery, (2, 3))
    stats = world.stats()
    assert (stats.ready, stats.settled, stats.dead, stats.discarded) == (0, 1, 1, 2)


@means("`keep_last`, `delete_key`", "subscriptions")
def test_subscriptions_lose_removed_messages_as_they_do_expired_ones():
    world = CheckedQueue(configure=False)
    world.activate(levels.REMOVAL)
    world.configure(retain="log", index_keys=True)
    client = Client(world)
    world.publish(4, keys=[b"a"] * 4)
    delivery = client.take(3)
    client.nack(delivery, (0, 1), reject=True)
    world.apply(encode_remove_messages(QUEUE, 0, 0, KEY_DELETED, ranges=[(0, 4)]))
    client.ack(delivery, (1, 2))
    client.nack(delivery, (2, 3))
    stats = world.stats()
    assert (stats.ready, stats.settled, stats.dead, stats.discarded) == (0, 1, 1, 2)
    world.subscribe("later")
    assert client.receive(subscription="later") == []
    world.operate(commands.encode_redrive)
    assert given(client) == [0]


@means("subscriptions", "`delivery_limit`, dead letters, time to live")
def test_each_subscription_has_failures_of_its_own():
    world = CheckedQueue(delivery_limit=1)
    client = Client(world)
    world.subscribe("billing")
    world.publish(1)
    client.nack(client.take())
    assert [world.stats(subscription=name).dead for name in ("default", "billing")] == [1, 0]
    client.ack(client.take(subscription="billing"))
    assert world.stats().dead == 1
    world.publish(1, ttl_us=SECOND)
    world.tick(1)
    assert [world.stats(subscription=name).dead for name in ("default", "billing")] == [2, 1]


@means("`purge_queue`", "in flight, dead letters")
def test_purging_takes_what_is_ready_or_waits():
    world = CheckedQueue()
    client = Client(world)
    world.publish(4, due=[0, 0, 0, later(world, 9)])
    delivery = client.take(2)
    client.nack(delivery, (0, 1), reject=True)
    assert world.operate(commands.encode_purge).count == 2
    stats = world.stats()
    assert (stats.in_flight, stats.dead) == (1, 1)


# --- Transactions, and letters that leave ----------------------------------------------------------


def sent(**options):
    return encode([b"x"], queue=QUEUE, partition=0, **options)


@means("transactions", "`max_messages`, `max_bytes`")
def test_what_is_acknowledged_makes_room_afterwards():
    world = CheckedQueue(max_messages=1)
    client = Client(world)
    world.publish(1)
    assert isinstance(client.commit(client.take(), publishes=[sent()]), QueueFull)


@means("transactions", "`dedup_id`")
def test_a_transaction_takes_no_ids():
    client = Client(CheckedQueue(dedup_window=60))
    reply = client.commit(publishes=[sent(dedup_hashes=[dedup_hash(b"a")])])
    assert isinstance(reply, InvalidArgument)


@means("`dead_letter_queue`", "redrive, purge")
def test_redrive_and_purge_skip_dead_letters_that_are_being_forwarded():
    world = CheckedQueue()
    client = Client(world)
    world.publish(2)
    client.nack(client.take(), reject=True)
    world.apply(encode_forward(QUEUE, 0, DEFAULT, DeadLetterShipment(2, 0, 0), [(0, 1)]))
    assert world.operate(commands.encode_redrive).ranges == ((1, 2),)
    assert world.operate(commands.encode_purge, dead=True).count == 0
    assert world.stats().dead == 1
