"""SKIP and REDELIVER in the state machine."""

from itertools import groupby

import pytest
from queue_chosen import ChosenRun, new_log, redeliver, skip
from queue_filtered import filter_command, partition_of, send, standings, subscribe
from queue_random import KINDS, RandomRun
from queue_seeks import seek_command
from queue_world import DEFAULT, QUEUE, SECOND, Client, all_bytes, copy_of, items_of, offsets, replay
from support.books import apply_commands, audited

from raftq.base.batch import encode
from raftq.base.limits import MAX_CHOSEN_MESSAGES
from raftq.broker.queue import commands
from raftq.broker.queue.administration import chosen_messages
from raftq.broker.queue.commands import SESSIONLESS, lease_commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.dead_letter_commands import DeadLetterShipment, encode_forward
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.commands.offset_commands import Redeliver, encode_cancel, encode_redeliver
from raftq.broker.queue.consuming.requeueing import ACKED_AFTER_SKIP
from raftq.broker.queue.producing import filtering
from raftq.broker.queue.state import operation_progress
from raftq.broker.queue.state.in_flight import NO_MARKS, DeliveryMarks
from raftq.errors import Busy, InvalidArgument, QueueFull, UnsupportedVersion
from raftq.log.machine import Admitted, Meta

HOUR = 3_600 * SECOND
ORDERS = [
    {},
    {"priorities": 3},
    {"fair": True, "max_in_flight_per_key": 2},
    {"ordering": "key", "backoff": 2},
    {"ordering": "key", "priorities": 3},
    {"ordering": "key", "fair": True},
    {"ordering": "key", "semantics": "sqs"},
    {"ordering": "timestamp", "reorder_window": 1},
    {"max_in_flight": 3},
]
ENDS = {
    "ack": lambda client, held: client.ack(held),
    "commit": lambda client, held: client.commit(held),
    "nack": lambda client, held: client.nack(held, delay_us=HOUR),
    "reject": lambda client, held: client.nack(held, reject=True),
    "timeout": lambda client, _: client.world.tick(31),
    "disconnect": lambda client, _: client.release(),
}


def audit(world, every=10**9):
    entries = [list(entry) for _, entry in groupby(world.log, lambda command: command[0].index)]
    return audited(entries, every, apply=apply_commands)[0]


def taken(client, messages=10, **options):
    return [offset for each in client.receive(messages, **options) for offset in offsets(*each.ranges)]


@pytest.mark.parametrize("change", [skip, redeliver])
@pytest.mark.parametrize(
    ("level", "named", "options", "error"),
    [
        (9, [0], {}, UnsupportedVersion),
        (10, [0], {"subscription": "missing"}, InvalidArgument),
        (10, [0, 0], {}, InvalidArgument),
        (10, [2**62], {}, InvalidArgument),
        (10, range(MAX_CHOSEN_MESSAGES + 1), {}, InvalidArgument),
    ],
)
def test_a_refusal_changes_nothing(change, level, named, options, error):
    world = new_log(level)
    world.publish(2)
    before = all_bytes(world.machine)
    assert isinstance(change(world, *named, **options), error)
    assert all_bytes(world.machine) == before


@pytest.mark.parametrize("retain", ["log", "until_settled"])
@pytest.mark.parametrize("state", ["ready", "scheduled", "retrying"])
def test_a_waiting_message_frees_its_key_at_once_in_one_subscription(state, retain):
    world = new_log(ordering="key", retain=retain)
    world.subscribe("other")
    client = Client(world)
    world.publish(2, keys=[b"k"] * 2, due=[HOUR if state == "scheduled" else 0, 0])
    if state == "retrying":
        client.nack(client.take(1), delay_us=HOUR, reason="no such account")
    assert skip(world, 0, 2) == ["skipped", "unknown"]
    assert taken(client) == [1]
    [letter] = world.dead()
    assert (letter.reason, letter.error) == ("skipped", "no such account" if state == "retrying" else "")
    world.now += HOUR
    world.tick()
    assert taken(Client(world), subscription="other") == [0, 1]
    assert skip(world, 0) == ["dead"]


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("change", [skip, redeliver])
def test_a_message_in_flight_blocks_its_key_until_its_delivery_ends(change, end):
    world = new_log(ordering="key", delivery_limit=1)
    client = Client(world)
    world.publish(2, keys=[b"k"] * 2)
    held = client.take(1)
    assert change(world, 0) == ["after_delivery"]
    world.machine = copy_of(world.machine)
    world.admission = world.machine.admission()
    assert taken(Client(world)) == []
    ENDS[end](client, held)
    assert taken(Client(world)) == ([1] if change is skip else [0, 1])
    letters = [(each.reason, each.error == ACKED_AFTER_SKIP) for each in world.dead()]
    assert letters == ([("skipped", end in {"ack", "commit"})] if change is skip else [])
    assert audit(world) == []
    assert partition_of(world).subscriptions[DEFAULT].marks is NO_MARKS


def test_the_later_of_two_marks_holds_also_in_an_ack_of_many_ranges():
    world = new_log()
    client = Client(world)
    world.publish(100)
    held = client.take(100)
    skip(world, 3, 4)
    redeliver(world, 4, 5)
    skip(world, 5)
    client.ack(held, *((each, each + 1) for each in range(100)))
    assert ([each.offset for each in world.dead()], taken(client), world.stats().settled) == ([3, 5], [4], 97)


def test_no_reply_is_predicted_from_an_ack_that_gives_a_message_again():
    world = new_log()
    client = Client(world)
    world.publish(2)
    held = client.take(1)
    redeliver(world, 0)
    ack = commands.encode_ack(client.by(), items_of(held))
    deliver = commands.encode_deliver([commands.DeliverRequest(*client.by(), QUEUE, DEFAULT, 1)])
    assert world.machine.predict(Meta(world.index + 1, 1, world.now, 0), [(ack, b""), (deliver, b"")]) is None


@pytest.mark.parametrize("options", [{}, {"fair": True}, {"semantics": "sqs"}])
def test_a_redelivered_message_waits_for_the_delivery_of_its_key(options):
    world = new_log(ordering="key", **options)
    client = Client(world)
    world.publish(3, keys=[b"k"] * 3)
    client.ack(client.take(1))
    held = client.take(1)
    assert redeliver(world, 0, 2) == ["redelivered", "waiting"]
    world.machine = copy_of(world.machine)
    world.admission = world.machine.admission()
    world.publish(keys=[b"k"])
    assert taken(client) == []
    client.ack(held)
    assert taken(client, 2) == [0, 2]


def test_a_scheduled_message_keeps_its_time_through_a_skip_and_a_redelivery():
    world = new_log()
    world.publish(delay_us=HOUR)
    assert skip(world, 0) + redeliver(world, 0) == ["skipped", "redelivered"]
    assert taken(Client(world)) == []
    world.tick(3_600)
    assert taken(Client(world)) == [0]


def test_a_repeated_request_does_not_act_again():
    world = new_log()
    client = Client(world)
    world.publish()
    assert skip(world, 0, request=1_001) == ["skipped"]
    assert redeliver(world, 0, request=1_002) == ["redelivered"]
    assert skip(world, 0, request=1_001) == ["skipped"]
    client.ack(client.take())
    world.machine = copy_of(world.machine)
    assert redeliver(world, 0, request=1_002) == ["redelivered"]
    assert standings(world, DEFAULT) == {0: ("settled", "")}


def test_only_the_latest_requests_are_remembered(monkeypatch):
    monkeypatch.setattr(operation_progress, "KEPT_BYTES", 60)
    world = new_log()
    for request in range(1, 9):
        skip(world, 0, request=request)
    assert [each.request for each in partition_of(world).subscriptions[DEFAULT].chosen_requests] == [6, 7, 8]


def test_each_message_that_cannot_come_again_says_why():
    world = new_log(dedup_window=600, dead_letter_queue="letters")
    client = Client(world)
    world.publish(3, dedup_hashes=[b"a" * 16, b"b" * 16, b"b" * 16])
    world.publish(expire=[5 * SECOND])
    world.publish(delay_us=HOUR)
    client.ack(client.take())
    world.publish()
    skip(world, 5)
    world.apply(encode_forward(QUEUE, 0, DEFAULT, DeadLetterShipment(9, 0, 0), [(5, 6)]))
    world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[4]))
    world.tick(6)
    world.expire((0, 1))
    outcomes = ["not_retained", "redelivered", "duplicate", "expired", "cancelled", "forwarding", "unknown"]
    assert redeliver(world, *range(7)) == outcomes
    assert taken(client) == [1]
    world.apply(encode_forward(QUEUE, 0, DEFAULT, DeadLetterShipment(9, 0, 1), []))
    assert redeliver(world, 5) == ["redelivered"]
    assert taken(client) == [5]
    assert audit(world) == []


def test_a_queue_that_is_no_log_redelivers_only_its_dead_letters():
    world = new_log(retain="until_settled")
    world.subscribe("slow")
    client = Client(world)
    world.publish(2)
    client.ack(client.take(1))
    skip(world, 1)
    assert redeliver(world, 0, 1) == ["not_retained", "redelivered"]


@pytest.mark.parametrize("order", ORDERS)
def test_a_message_from_before_the_subscription_comes_alone(order):
    world = new_log(**order)
    world.publish(4, keys=[b"k"] * 4, times=[world.now] * 4)
    world.tick(2)
    world.subscribe("late", "latest")
    assert skip(world, 1, subscription="late") + redeliver(world, 1, subscription="late") == ["finished", "redelivered"]
    world.publish(keys=[b"l"], times=[world.now])
    world.tick(2)
    assert sorted(taken(Client(world), subscription="late")) == [1, 4]
    assert audit(world) == []


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_the_present_filter_decides_and_the_totals_stay_right(is_forgotten, monkeypatch):
    monkeypatch.setattr(filtering, "KEPT_RANGES", 0 if is_forgotten else 100)
    world = new_log()
    subscribe(world, "billing", {"type": "a"})
    client = Client(world)
    send(world, "ab")
    client.ack(client.take(subscription="billing"))
    send(world, "c")
    world.apply(filter_command(world, "billing", {"type": "b"}))
    billing = partition_of(world).subscriptions["billing"]
    assert bool(billing.filtered_from) == is_forgotten
    assert isinstance(redeliver(world, 1, subscription="billing", filter_hash=1), Busy)
    found = {"unwanted": (0, 2), "were_filtered": (1, 2)}
    assert redeliver(world, 0, 1, 2, subscription="billing", **found) == ["filtered", "redelivered", "filtered"]
    assert (billing.settled, billing.discarded["filtered"]) == (1, 1)
    assert taken(client, subscription="billing") == [1]
    assert audit(world) == []


def test_messages_must_fit_the_limits_together_also_beside_a_send_in_flight():
    world = new_log(max_messages=2)
    client = Client(world)
    world.publish(2)
    client.ack(client.take())
    world.publish()
    assert isinstance(redeliver(world, 0, 1, request=7), QueueFull)
    command = decode(world.log[-1][1])
    assert isinstance(command, Redeliver)
    header = encode_redeliver(command._replace(offsets=(0,)))
    assert isinstance(world.admission.admit(header, b"", world.index + 1, world.now), Admitted)
    assert not isinstance(world.admit(encode([b"x"], queue=QUEUE, partition=0), index=world.index + 2), Admitted)
    assert world.apply(header).outcomes == ("redelivered",)


def test_truncation_counts_each_message_once_by_its_last_end():
    world = new_log()
    client = Client(world)
    world.publish(3)
    client.ack(client.take(2))
    skip(world, 2)
    redeliver(world, 0, 1, 2)
    skip(world, 1)
    client.ack(client.take())
    world.operate(commands.encode_purge, dead=True)
    world.expire((0, 3))
    assert world.release_past().messages == 3
    assert partition_of(world).subscriptions[DEFAULT].released == {"settled": 2, "purged_dead": 1}


def test_a_seek_keeps_only_the_skips_below_its_target():
    world = new_log()
    client = Client(world)
    world.publish(4)
    held = client.take()
    skip(world, 0, 2)
    redeliver(world, 1)
    world.apply(seek_command(partition_of(world), DEFAULT, 2))
    assert isinstance(skip(world, 3), Busy)
    for _ in range(3):
        world.tick(1)
    assert skip(world, 3) == ["after_delivery"]
    client.ack(held)
    assert ([each.offset for each in world.dead()], taken(client)) == ([0, 3], [2])
    assert audit(world) == []


def lease(world):
    command = lease_commands.TakeLeases(QUEUE, DEFAULT, 1, SECOND, b"%16d" % world.index, b"k" * 16)
    [found] = world.apply(lease_commands.encode_take(command)).leases
    return found


def settle_lease(world, found, action):
    change = lease_commands.LeaseChange(0, found.delivery, found.offset, action)
    return world.apply(lease_commands.encode_settle(lease_commands.SettleLeases(QUEUE, DEFAULT, (change,)))).results


@pytest.mark.parametrize("options", [{}, {"semantics": "sqs"}])
def test_an_old_receipt_handle_does_not_settle_a_redelivered_message(options):
    world = new_log(**options)
    world.publish()
    first = lease(world)
    settle_lease(world, first, lease_commands.ACK)
    redeliver(world, 0)
    assert settle_lease(world, first, lease_commands.ACK) == ("expired",)
    assert lease(world).offset == 0


def test_a_purged_lease_takes_its_mark_along():
    world = new_log(semantics="sqs")
    world.publish()
    first = lease(world)
    skip(world, 0)
    settle_lease(world, first, lease_commands.PURGE)
    redeliver(world, 0)
    settle_lease(world, lease(world), lease_commands.ACK)
    assert standings(world, DEFAULT) == {0: ("settled", "")}
    assert audit(world) == []


def run_with_replicas(seed, options):
    run = ChosenRun(seed, options)
    world = run.world
    for _ in range(4):
        restored, first = copy_of(world.machine), len(world.log)
        for _ in range(40):
            run.step()
        for entry in world.log[first:]:
            replay(restored, *entry)
        assert restored.digest() == world.machine.digest()
    run.drain()
    assert run.seen >= {"skipped", "redelivered", "after_delivery"}
    assert world.partition().messages == 0
    assert audit(world, 23) == []


@pytest.mark.parametrize("options", ORDERS)
@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 4))
def test_random_commands_keep_order_counts_and_replicas(seed, options):
    run_with_replicas(seed, options)


@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [(DeliveryMarks, "with_skipped", lambda marks, _: marks), (chosen_messages, "_give_again", lambda *_: None)],
)
def test_the_random_run_finds_a_planted_bug(owner, name, bug, monkeypatch):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError):
        run_with_replicas(1, {})


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(len(KINDS)))
def test_the_books_agree_with_a_run_of_all_commands(seed):
    run = RandomRun(seed)
    run.world.apply(encode_activate_level(10))
    run.world.update(retain="log")
    for _ in range(350):
        run.step()
    assert audit(run.world, 60) == []


@pytest.mark.parametrize(
    ("owner", "name", "bug", "finding"),
    [
        (chosen_messages, "is_unfinished", lambda *_: False, "were skipped, but are no dead letters"),
        (DeliveryMarks, "with_skipped", lambda marks, _: marks, "were skipped, but are no dead letters"),
        (DeliveryMarks, "with_repeated", lambda marks, _: marks, "were to come again, but do not wait"),
        (chosen_messages, "_give_again", lambda *_: None, "were to come again, but do not wait"),
        (chosen_messages, "outcomes_of", lambda *_: None, "were given to it again, but no command asks for that"),
    ],
)
def test_the_books_find_a_planted_bug(owner, name, bug, finding, monkeypatch):
    monkeypatch.setattr(owner, name, bug)
    world = new_log()
    client = Client(world)
    world.publish(4)
    held = client.take(3)
    skip(world, 0, 3)
    redeliver(world, 1)
    client.ack(held)
    for _ in range(2):
        redeliver(world, 2, request=1_000)
        for each in client.receive():
            client.ack(each)
    assert any(finding in each for each in audit(world))
