"""Filtered subscriptions in the state machine: their creation, their messages, and the size of their state."""

from random import Random

import pytest
from queue_filtered import by_type, partition_of, send, standings, subscribe, topic
from queue_world import QUEUE, CheckedQueue, Client, all_bytes, copy_of, offsets

from raftq.base.batch import EncodedHeaders, encode, encode_stamp
from raftq.base.filters import encode_filter
from raftq.base.queue_options import SubscriptionSpec
from raftq.broker.queue import commands
from raftq.broker.queue.administration import operations
from raftq.broker.queue.administration.undelivered import undelivered
from raftq.broker.queue.commands.core import encode_activate_level, encode_add_partition
from raftq.broker.queue.commands.offset_commands import encode_cancel, encode_cancel_filtered
from raftq.broker.queue.commands.recovery_commands import encode_restart_partition
from raftq.broker.queue.effects import Available
from raftq.broker.queue.producing import filtering
from raftq.broker.queue.producing.admission_budgets import state_bytes
from raftq.broker.queue.state import partition_filters
from raftq.broker.queue.structures import schedule
from raftq.errors import Busy, InvalidArgument, ProtocolError, UnsupportedVersion
from raftq.log.machine import RetentionBound

ORDERS = [{}, {"ordering": "key"}, {"fair": True}, {"priorities": 3}, {"ordering": "timestamp", "reorder_window": 1}]


@pytest.fixture
def small_bounds(monkeypatch):
    monkeypatch.setattr(filtering, "KEPT_RANGES", 8)
    monkeypatch.setattr(schedule, "_CLEARED_MIN", 4)


def drain(client, name):
    received = []
    while deliveries := client.receive(1_000, subscription=name):
        client.ack(deliveries[0])
        received += offsets(*deliveries[0].ranges)
    return received


@pytest.mark.parametrize(
    ("name", "options", "text"),
    [
        ("a", {}, "exists with another filter"),
        ("all", {}, "exists with no filter"),
        ("default", {}, "cannot have a filter"),
        ("new", {"expires_us": 1}, "cannot expire"),
        ("new", {"filter": '{"a": 1}'}, "canonical"),
        ("new", {"filter": "null"}, "canonical"),
        ("new", {"filter": "[" * 30_000}, "JSON object"),
    ],
)
def test_a_refused_filter_changes_nothing(name, options, text):
    world = topic(by_type("a") | {"all": None})
    before = all_bytes(world.machine)
    reply = subscribe(world, name, {"type": "z"}, **options)
    assert isinstance(reply, ProtocolError if "filter" in options else InvalidArgument)
    assert text in str(reply)
    assert all_bytes(world.machine) == before


@pytest.mark.parametrize(("prefix", "fitting"), [("*." * 100, 1), ("x" * 250, 10)], ids=["words", "bytes"])
def test_the_filters_of_a_queue_have_limits(prefix, fitting):
    def large(number):
        return {"type": [f"{prefix}{number}-{each}" for each in range(100)]}

    world = topic({f"s{number}": large(number) for number in range(fitting)})
    assert "use fewer or shorter" in str(subscribe(world, "more", large(fitting)))


@pytest.mark.parametrize("restarts", [False, True])
def test_a_new_partition_gets_its_filters_from_level_7(restarts):
    world = CheckedQueue()
    world.apply(encode_activate_level(6))
    specs = [SubscriptionSpec("all"), SubscriptionSpec("a", 0, encode_filter({"type": "a"}))]
    header = encode_add_partition(QUEUE, 1, 1, world.config.updated({"partitions": 2}), specs)
    if restarts:
        header = encode_restart_partition(1, header)
    assert isinstance(world.apply(header), UnsupportedVersion)
    assert isinstance(subscribe(world, "a", {"type": "a"}), UnsupportedVersion)
    world.apply(encode_activate_level(7))
    world.apply(header)
    send(world, "aba", partition=1)
    assert [each.ready for each in world.partition(partition=1).subscriptions] == [3, 2]


def test_deleted_filters_are_remembered(monkeypatch):
    monkeypatch.setattr(partition_filters, "MAX_DELETED_NAMES", 1)
    world = topic(by_type("abc") | {"all": None})

    def remembered_after_deleting(name):
        world.operate(commands.encode_unsubscribe, subscription=name)
        restored = copy_of(world.machine)._state.partitions[QUEUE, 0]
        return "".join(filter(restored.filters.was_filtered, "abcd"))

    assert remembered_after_deleting("a") == "a"
    subscribe(world, "a", None)
    assert remembered_after_deleting("b") == "b"
    assert remembered_after_deleting("c") == "abcd"
    assert partition_of(world).takes_runs


@pytest.mark.parametrize("types", ["b", "zbz"])
def test_a_publish_wakes_only_matching_subscriptions(types):
    world = topic(by_type("abc"))
    send(world, types)
    assert world.effects == (Available(QUEUE, "b"),)


def test_undecodable_headers_in_the_log_count_as_none():
    world = topic(by_type("a") | {"all": None})
    headers = EncodedHeaders([b"\xff", b"\xa1dtypeaa", None])
    world.apply(encode_stamp(QUEUE, 0, 0, 3), encode([b""] * 3, queue=QUEUE, partition=0, headers=headers))
    client = Client(world)
    assert (drain(client, "a"), drain(client, "all")) == ([1], [0, 1, 2])


def test_large_acks_free_what_overlapping_subscriptions_have_finished():
    names = ["a", "ab", "bc", "d", "e", "abcde"]
    world = topic({name: {"type": list(name)} for name in names})
    types = Random(1).choices("abcdez", k=2_400)
    for start in range(0, len(types), 800):
        send(world, types[start : start + 800])
    client = Client(world)
    for name in reversed(names):
        assert drain(client, name) == [at for at, each in enumerate(types) if each in name]
    assert world.partition().needed_from == len(types)


def test_a_cancel_does_not_believe_that_a_subscription_without_a_filter_has_filtered():
    world = topic(by_type("a") | {"all": None})
    send(world, "a")
    assert drain(Client(world), "all") == [0]
    cancel = encode_cancel_filtered(commands.SESSIONLESS, queue=QUEUE, partition=0, names=["a", "all"], masks={0: 0b01})
    assert world.apply(cancel).count == 0


def test_a_message_that_others_have_filtered_can_be_cancelled():
    world = topic(by_type("ab"))
    send(world, "abz")
    cancel = encode_cancel(commands.SESSIONLESS, queue=QUEUE, partition=0, offsets=[0, 1, 2], ready=True)
    assert world.apply(cancel).count == 2
    assert [reason for _, reason in standings(world, "a").values()] == ["cancelled", "filtered", "filtered"]


@pytest.mark.parametrize("options", [{}, {"fair": True}, {"semantics": "sqs"}], ids=str)
def test_a_nack_fails_every_message_that_it_names(options):
    world = topic(by_type("a"), ordering="key", delivery_limit=1, **options)
    send(world, "az" * 4, keys=[b"k"] * 8)
    client = Client(world)
    assert not client.nack(client.take(subscription="a"), (0, 1), (2, 3), (4, 5)).stale
    assert world.stats(subscription="a").dead == 3
    assert drain(client, "a") == [6]


def test_scattered_batches_become_due_in_steps():
    world = topic(by_type("a"), delay=5)
    for _ in range(3):
        send(world, "az" * 1_000)
    for ready in 1_000, 2_000, 3_000:
        world.tick(5)
        assert world.stats(subscription="a").ready == ready


@pytest.mark.parametrize("overflow", ["drop_oldest", "dead_letter"])
@pytest.mark.parametrize("limit", [{"max_messages": 8}, {"max_bytes": 8 * 18}], ids=str)
def test_overflow_evicts_just_enough_scattered_messages(limit, overflow):
    filters = by_type("ab") | {"ab": {"type": ["a", "b"]}}
    world = topic(filters, overflow=overflow, **limit)
    send(world, "azbz" * 4)
    client = Client(world)
    client.take(1, subscription="b")
    send(world, "azazb")
    assert drain(client, "a") == [8, 12, 16, 18]
    assert drain(client, "b") == [10, 14, 20]
    assert drain(client, "ab") == [2, 8, 10, 12, 14, 16, 18, 20]


def test_a_scattered_backlog_keeps_its_order_when_it_becomes_fair():
    world = topic(by_type("a"), ordering="key")
    client = Client(world)
    send(world, "azaa", keys=[b"k"] * 4)
    client.nack(client.take(1, subscription="a"))
    for due in 0, world.now + 5_000_000, 0:
        send(world, "azaa", keys=[b"k"] * 4, due=[due] * 4)
    world.update(fair=True)
    assert copy_of(world.machine).digest() == world.machine.digest()
    world.tick(1)
    assert drain(client, "a") == [0, 2, 3, 4, 6, 7]
    world.tick(5)
    assert drain(client, "a") == [8, 10, 11, 12, 14, 15]


def test_only_a_wanted_message_can_be_missed():
    world = topic(by_type("ab"), max_messages=1, overflow="drop_oldest")
    for each in "zazb":
        send(world, each)
    subscribe(world, "later", {"type": "z"})
    page = undelivered(partition_of(world), 0)
    assert (page["ranges"], page["dropped"]) == ([(1, 2)], 1)


@pytest.mark.parametrize("retain", ["log", "until_settled"])
@pytest.mark.parametrize("options", [*ORDERS, {"max_messages": 900}], ids=str)
def test_a_subscription_joins_a_backlog_that_filters_have_scattered(options, retain, monkeypatch):
    monkeypatch.setattr(operations, "MAX_SUBSCRIBE_RANGES", 10)
    world = topic(by_type("a"), retain=retain, **options)
    send(world, "az" * 40, keys=[b"k"] * 80)
    assert isinstance(world.subscribe("all"), Busy)
    send(world, "z", keys=[b"k"])
    for _ in range(5):
        world.tick(1)
    assert drain(Client(world), "all") == list(range(0, 81, 1 if retain == "log" else 2))


@pytest.mark.usefixtures("small_bounds")
class TestBoundedState:
    @staticmethod
    def assert_stops_growing(world, one_round):
        sizes = []
        for _ in range(18):
            one_round()
            partition = partition_of(world)
            # Any log has a size mark of 16 bytes for each of its recent batches.
            marks = len(partition.sizes) if partition.bounds.is_log else 0
            sizes.append(state_bytes(partition) - 16 * marks)
        assert max(sizes[12:]) <= max(sizes[:6]) + 100, sizes

    @pytest.mark.parametrize("types", ["z", "z" * 20])
    @pytest.mark.parametrize("options", [*ORDERS, {"delay": 900}, {"message_ttl": 900}, {"semantics": "sqs"}], ids=str)
    def test_unwanted_messages_are_freed_without_any_consumer(self, options, types):
        world = topic(by_type("ab"), **options)
        self.assert_stops_growing(world, lambda: send(world, types))
        partition = partition_of(world)
        assert partition.filters.unmatched == partition.bounds.needed_from == 18 * len(types)
        world.tick(1_000)
        assert world.stats(subscription="a").dead == 0

    def test_a_log_forgets_old_matches_but_reports_none_wrongly(self):
        world = topic(by_type("a"), retain="log")
        client = Client(world)
        self.assert_stops_growing(world, lambda: (send(world, "az" * 10), drain(client, "a")))
        stats = world.stats(subscription="a")
        assert (stats.settled, stats.discarded) == (180, 180)
        states = [state for state, _ in standings(world, "a").values()]
        assert set(states[::2]) == {"released", "settled"}
        assert set(states[1::2]) == {"released", "discarded"}

    @pytest.mark.parametrize("is_dead", [True, False], ids=["dead letter", "stuck subscription"])
    @pytest.mark.parametrize("options", ORDERS, ids=str)
    def test_an_old_message_keeps_no_record_of_later_ones(self, options, is_dead):
        world = topic(by_type("ab"), **options)
        client = Client(world)
        send(world, "b")
        world.tick(2)
        if is_dead:
            client.nack(client.take(subscription="b"), reject=True)

        def one_round():
            send(world, "az" * 10)
            world.tick(2)
            drain(client, "a")
            world.release_past()

        self.assert_stops_growing(world, one_round)
        world.operate(commands.encode_redrive, subscription="b")
        send(world, "b")
        world.tick(2)
        assert drain(client, "b") == [0, 361]

    def test_forgetting_does_not_spoil_a_truncation_in_flight(self):
        world = topic(by_type("a"))
        send(world, "az" * 20)
        drain(Client(world), "a")
        truncation = world.machine.release_command(world.index, b"c" * 16, (RetentionBound(QUEUE, 0, 10),))
        send(world, "az")
        assert partition_of(world).subscriptions["a"].filtered_from > 10
        assert world.apply(truncation).messages == 10
