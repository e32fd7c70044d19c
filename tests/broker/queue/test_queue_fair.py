"""Fair queues and delivery limits in the state machine."""

from collections import Counter
from random import Random

import pytest
from queue_fair_keys import Keyed
from queue_world import QUEUE, SECOND, CheckedQueue, copy_of, offsets

from raftq.broker.queue import commands
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.ordering.ready_queue import FifoQueue
from raftq.errors import InvalidArgument, UnsupportedVersion


def test_keys_of_a_fair_queue_take_turns():
    world = Keyed(fair=True)
    world.send("aaabbc--")
    assert "".join(world.work(1) for _ in range(8)) == "abc-ab-a"


def test_keys_take_turns_within_one_receive():
    world = Keyed(fair=True)
    world.send("aaaabbbc")
    assert world.get(6) == "abcaba"


@pytest.mark.parametrize("ordering", ["arrival", "key"])
@pytest.mark.parametrize("served", [0, 3])
def test_a_quiet_key_is_next_behind_a_backlog(ordering, served):
    world = Keyed(fair=True, ordering=ordering)
    for _ in range(10):
        world.send("h" * 10_000)
    assert "".join(world.work(1) for _ in range(served)) == "h" * served
    world.send("q")
    assert world.get(1) == "q"


def test_a_slow_key_does_not_take_every_worker():
    world = Keyed(fair=True)
    world.send("s" * 20 + "f" * 20)
    assert world.get(1) == "s"
    assert "".join(world.work(1) for _ in range(21)) == "f" * 20 + "s"


def test_new_keys_do_not_starve_an_old_one():
    world, served = Keyed(fair=True), ""
    world.send("a" * 10)
    for key in "bcdefghij":
        world.send(key)
        served += world.work(1)
    assert served.count("a") >= 3


def test_many_keys_take_turns_and_a_receive_stays_within_few_batches():
    world, keys = Keyed(fair=True), [chr(0x100 + at) for at in range(4_000)]
    shuffled = Random(1).sample(keys * 5, 20_000)
    world.send(shuffled)
    served, batches = "", 0
    while found := world.work(200):
        served += found
        batches += len({offset // 100 for offset in offsets(*world.held[0].ranges)})
    assert batches < 20_000 / 5
    for rounds in range(1, 6):  # No key is a whole round ahead of or behind its turn.
        counts = Counter(served[: rounds * 4_000])
        assert {counts[key] for key in keys} <= {rounds - 1, rounds, rounds + 1}


def test_the_partitions_of_a_group_share_a_receive():
    world = Keyed(fair=True, partitions=2)
    world.send("h" * 50)
    assert world.get(1) == "h"
    world.send("q" * 9, partition=1)
    assert world.work(1) + world.work(1) == "qq"
    assert Counter(world.get(20)) == {"q": 7, "h": 13}


def test_a_backlog_from_before_is_one_key():
    world = Keyed()
    world.send("abcabc")
    assert world.get(1) == "a"
    world.update(fair=True, max_in_flight_per_key=2)
    world.send("zz")
    assert sorted(world.get()) == ["b", "z", "z"]


@pytest.mark.parametrize(("ordering", "kind"), [("arrival", FifoQueue), ("key", PerKeyQueue)])
def test_turned_off_it_delivers_in_order_and_then_costs_nothing(ordering, kind):
    world = Keyed(fair=True, ordering=ordering)
    world.send("a" * 1_200 + "b")
    world.update(fair=False)
    assert isinstance(world.subscription().ready_queue, FairQueue)
    assert world.work(1_000) == "a" * 1_000
    world.send("c")
    assert type(world.subscription().ready_queue) is kind
    assert world.work(1_000) == "a" * 200 + "bc"


def test_an_ordered_backlog_keeps_its_keys():
    world = Keyed(ordering="key")
    for _ in range(7):
        world.send("h" * 10_000)
    world.send("q")
    assert world.get(1) + world.get(1) == "h"
    world.update(fair=True)
    world.settle_timers()
    assert world.get() == "q"


def test_a_standard_sqs_queue_is_fair_from_its_first_key():
    world = Keyed(semantics="sqs")
    world.send("-" * 100)
    assert type(world.subscription().ready_queue) is FifoQueue
    world.send("q")
    assert world.get(1) == "q"


@pytest.mark.parametrize("options", [{}, {"priorities": 3}, {"ordering": "key"}, {"fair": True}])
def test_max_in_flight_counts_messages_for_each_subscription(options):
    world = Keyed(max_in_flight=3, **options)
    world.subscribe("other")
    world.send("abcdefgh" * 10)
    assert len(world.get()) == 3
    (first,) = world.held
    assert world.get() == ""
    assert world.subscription().limit_reached() == "max_in_flight"
    assert len(world.get(subscription="other")) == 3
    world.client.nack(first, (0, 1), delay_us=SECOND)
    assert len(world.get()) == 1


def test_partitions_split_the_limits():
    world = Keyed(partitions=2, max_in_flight=5, max_in_flight_per_key=4)
    world.send("-" * 9 + "a" * 9)
    world.send("-" * 9, partition=1)
    assert Counter(world.get()) == {"-": 4, "a": 1}


def test_one_in_flight_per_key_makes_an_ordered_batch_parallel():
    world = Keyed(ordering="key", max_in_flight_per_key=1)
    world.send("aabbbc")
    assert [world.work() for _ in range(4)] == ["abc", "ab", "b", ""]


@pytest.mark.parametrize(("rate", "burst", "expected"), [(10, 0, 10 + 100), ("30/m", 0, 1 + 5), ("600/m", 2, 2 + 100)])
def test_a_rate_holds_over_time_and_leader_changes(rate, burst, expected):
    world = Keyed(delivery_rate=rate, delivery_burst=burst, visibility_timeout=3_600)
    world.send("-" * 1_000)
    delivered = len(world.get())
    for step in range(100):
        world.tick(0.1)
        if step % 30 == 0:
            world.machine = copy_of(world.machine)
            world.change_leader(0)
        delivered += len(world.get())
    assert delivered == expected


def test_idle_time_earns_only_the_burst():
    world = Keyed(delivery_rate=5, delivery_rate_per_key=2)
    world.tick(60)
    world.send("aaaabbbbcccc")
    assert world.work() == "aabbc"
    assert not world.machine.has_ready(QUEUE, "default")
    world.tick(0.4)
    assert world.machine.has_ready(QUEUE, "default")
    assert world.work() == "c"
    assert world.subscription().limit_reached() == "delivery_rate"


def test_a_higher_rate_applies_at_once():
    world = Keyed(delivery_rate="1/h")
    world.send("abc")
    assert world.work() + world.work() == "a"
    world.update(delivery_rate=1)
    world.tick(1)
    assert world.work() == "b"


@pytest.mark.parametrize("option", ["delivery_rate", "delivery_rate_per_key"])
def test_a_lower_rate_keeps_what_the_old_one_has_earned(option):
    world = Keyed(**{option: 10})
    world.send("aa")
    assert world.work(1) == "a"
    world.tick(5)
    world.update(**{option: "1/h"})
    assert world.work() == "a"


def test_a_pause_stops_deliveries_and_keeps_an_expiring_subscription():
    world = Keyed(level=4)  # From level 5, the leader decides on expiry.
    world.operate(commands.encode_subscribe, subscription="brief", expires_us=10 * SECOND)
    world.update(paused=True)
    world.send("ab")
    assert world.get() == ""
    world.tick(15)
    world.tick(9)
    world.update(paused=False)
    world.tick(2)
    assert (world.get(), world.get(subscription="brief")) == ("ab", "ab")


def test_a_subscription_expires_only_once_a_rate_no_longer_holds_it_back():
    world = Keyed(level=4, delivery_rate="1/m", delivery_burst=4)
    world.operate(commands.encode_subscribe, subscription="brief", expires_us=10 * SECOND)
    world.send("abcde")
    world.client.ack(world.client.take(subscription="brief"))
    for _ in range(5):
        world.tick(11)
    assert world.subscription("brief").ready_queue.messages == 1
    for _ in range(3):
        world.tick(11)
    assert [each.name for each in world.partition().subscriptions] == ["default"]


@pytest.mark.parametrize("options", [{"fair": True}, {"paused": True}, {"delivery_rate": 1}])
def test_fairness_and_delivery_limits_need_feature_level_3(options):
    assert isinstance(CheckedQueue().update(**options), UnsupportedVersion)


@pytest.mark.parametrize(
    ("given", "stored"), [(10, 10), ("600/m", 10), (0.5, "30/m"), (1 / 3_600, "1/h"), ("100 / 7s", "100/7s"), (None, 0)]
)
def test_a_rate_is_stored_exactly(given, stored):
    config = QueueConfig.from_user({"delivery_rate": given})
    assert config.delivery_rate == stored
    assert QueueConfig.from_map(config.to_map()) == config


@pytest.mark.parametrize(
    "rate", [-1, True, 1e-9, 10**400, float("nan"), "inf", "", "/m", "5/", "5/0s", "5/2", "5/M", "1,5/s", []]
)
def test_a_bad_rate_is_refused(rate):
    with pytest.raises(InvalidArgument, match="delivery_rate"):
        QueueConfig.from_user({"delivery_rate": rate})


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"fair": True, "priorities": 2}, "priorities"),
        ({"max_in_flight_per_key": 1, "ordering": "timestamp"}, "timestamp"),
        ({"fair": True, "ordering": "key", "semantics": "sqs"}, "FIFO"),
        ({"max_in_flight": 3, "partitions": 4}, "split"),
        ({"delivery_rate": 3, "max_partitions": 4}, "elastic"),
        ({"delivery_burst": 3}, "needs a delivery_rate"),
        ({"delivery_burst": 1_000, "delivery_rate": "1/d"}, "year"),
    ],
)
def test_a_combination_that_cannot_work_is_refused(options, reason):
    with pytest.raises(InvalidArgument, match=reason):
        QueueConfig.from_user(options)


def test_partitions_cannot_grow_under_a_limit_that_they_could_exceed():
    with pytest.raises(InvalidArgument, match="max_in_flight"):
        QueueConfig.from_user({"max_in_flight": 8}).updated({"partitions": 2})
