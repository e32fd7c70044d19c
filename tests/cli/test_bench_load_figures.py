"""The parts of `raftq bench load` that need no cluster: its refusals, histograms and ledgers."""

import asyncio
import pickle
import random
from collections import Counter

import pytest

from raftq.bench.load.generator import Handler
from raftq.bench.load.generator_protocol import Share
from raftq.bench.load.meter import ConsumerLedger, Ledger, Meter
from raftq.bench.load.workload import Workload, choose_key, hottest_share
from raftq.bench.result_rows import Histogram


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("--message-size 8", "--message-size must be 16 to"),
        ("--message-size 1GiB", "--message-size must be 16 to"),
        ("--message-size 16MiB --encrypted", "with its encryption exceeds"),
        ("--message-size 2KiB --max-message-bytes 1KiB", "exceeds the queue's max_message_bytes"),
        ("--rate 0", "--rate must be"),
        ("--rate fast", "--rate is a number per second"),
        (f"--rate 1{'0' * 400}", "--rate"),
        ("--seconds 0", "--seconds must be"),
        ("--consumers -1", "--consumers must be"),
        ("--producers 0", "needs a --backlog"),
        ("--producers 0 --backlog 5 --rate 5", "need at least one of --producers"),
        ("--queues 1000 --producers 1000", "--producers counts for each queue"),
        ("--queues 1000 --partitions 1000", "--queues times --partitions"),
        ("--batch 10 --in-flight 5", "raise --in-flight"),
        ("--handling-time slow", "--handling-time"),
        ("--handling-time -1ms", "--handling-time"),
        ("--handling-time 2h", "--handling-time must be 0 to 3,600"),
        ("--handling-time 5ms --consumers 0", "needs at least one of --consumers"),
        ("--handling-time 2s --max-handling-time 1s", "every message would fail"),
        ("--key-choice zipf", "zipf needs --keys"),
        ("--key-choice pareto --keys 5", "zipf"),
        ("--paused", "add --consumers 0"),
        ("--backlog 100 --max-messages 10", "its max_messages is 10"),
        ("--consumers 0 --rate 1000 --max-bytes 1MiB", "its max_bytes is"),
        ("--secure --url raftq://127.0.0.1:1", "--secure starts temporary nodes"),
    ],
    ids=lambda value: value[:40],
)
def test_an_impossible_load_is_refused_before_anything_starts(run, arguments, advice):
    result = run("bench", "load", *arguments.split())
    assert result.exit_code == 2
    assert advice in " ".join(result.stderr.replace("│", " ").split())
    assert not result.stdout


def test_merged_histograms_give_the_percentiles_of_all_latencies_and_never_less():
    rng = random.Random(1)
    micros = [int(rng.lognormvariate(8, 2)) for _ in range(10_000)]
    merged, other = Histogram(), Histogram()
    for each in micros:
        (merged if each < 5_000 else other).record((each + 0.5) / 1e6)
    merged.add(pickle.loads(pickle.dumps(other)))
    assert sum(count for _, count in merged.row()["histogram"]) == merged.count == len(micros)
    micros.sort()
    for percentile, rank in (50, 5_000), (99, 9_900), (99.9, 9_990), (100, 10_000):
        exact_ms = micros[rank - 1] / 1_000
        assert exact_ms <= merged.percentile_ms(percentile) <= exact_ms * 1.01
    assert Histogram().percentile_ms(50) is None


def test_the_warm_up_is_counted_but_not_measured():
    now = [0.0]
    meter = Meter(lambda: now[0])
    meter.measure_between(10, 20)
    for scheduled, now[0] in (5, 6), (9, 11), (12, 12.0625), (19, 23):
        meter.record(meter.tally.sent, scheduled)
    sent = meter.take_tally().sent
    assert (sent.messages, sent.measured_messages, sent.latency.count) == (4, 2, 2)
    assert sent.latency.percentile_ms(50) == pytest.approx(62.5, rel=0.01)
    assert sent.latency.percentile_ms(100) == pytest.approx(4_000, rel=0.01)


def test_a_message_counts_after_its_handling_which_is_no_part_of_its_latency():
    meter = Meter(lambda: 12.0)
    meter.measure_between(11.5, 20, timed_from=5)
    meter.record(meter.tally.received, 10, handled_seconds=1.5)
    received = meter.take_tally().received
    assert received.measured_messages == 1
    assert received.latency.percentile_ms(100) == pytest.approx(500, rel=0.01)


@pytest.mark.parametrize("seconds", [0.0001, 0.002, 0.5])
@pytest.mark.parametrize("timer_error", [-0.0005, 0.001])
def test_the_handling_time_is_right_on_average_with_an_inexact_timer(monkeypatch, seconds, timer_error):
    now = [0.0]

    async def sleep(wanted):
        now[0] += wanted + timer_error

    async def handle_all():
        handler = Handler(seconds, lambda: now[0])
        return sum([await handler.handle() for _ in range(1_000)])

    monkeypatch.setattr(asyncio, "sleep", sleep)
    assert asyncio.run(handle_all()) == pytest.approx(now[0])
    assert now[0] == pytest.approx(1_000 * seconds, abs=0.002)


@pytest.mark.parametrize("keys", [1, 2, 10, 100_000])
def test_the_nth_key_of_zipf_has_an_nth_of_the_messages_of_the_first(monkeypatch, keys):
    monkeypatch.setattr("raftq.bench.load.workload.random", random.Random(1))
    counts = Counter(choose_key("zipf", keys, turn) for turn in range(100_000))
    hottest = 1 / sum(1 / rank for rank in range(1, keys + 1))
    assert hottest_share("zipf", keys) == pytest.approx(hottest)
    assert 0 <= min(counts) <= max(counts) < keys
    for key in range(min(keys, 10)):
        assert counts[key] / 100_000 == pytest.approx(hottest / (key + 1), rel=0.1)


@pytest.mark.parametrize(
    ("options", "choice", "rate_max"),
    [
        ({"ordering": "key"}, "zipf", 300),
        ({"ordering": "key"}, "random", 400),
        ({"max_in_flight_per_key": 1}, "zipf", 300),
        ({}, "zipf", None),
    ],
)
def test_a_key_bounds_the_rate_only_if_consumers_cannot_share_it(options, choice, rate_max):
    clients = {"queues": 2, "subscriptions": 3, "consumers": 5}
    workload = Workload(**clients, handling_time=0.01, keys=2, key_choice=choice, queue_options=options)
    assert (workload.consumers_rate_max, workload.hottest_key_rate_max) == (1_000, pytest.approx(rate_max))


def test_duplicates_and_unacknowledged_messages_hide_no_loss_in_merged_ledgers():
    first, second = Ledger(), Ledger()
    for sequence in range(5_000):
        first.acknowledged[7].add(sequence)
    for sequence in range(3_000):
        ConsumerLedger(first, 0).deliver(7, sequence, lane=0)
    for sequence in [2_999, *range(3_002, 5_001)]:
        ConsumerLedger(second, 0).deliver(7, sequence, lane=0)
    first.add(pickle.loads(pickle.dumps(second)))
    assert (first.sent, first.received, first.duplicated) == (5_000, 4_999, 1)
    assert first.missing(subscriptions=1) == 2
    assert first.missing(subscriptions=2) == 5_002


def test_only_an_overtaken_message_of_the_same_producer_and_lane_is_reordered():
    ledger = Ledger()
    consumer = ConsumerLedger(ledger, 0)
    for producer, sequence, lane in (0, 5, "a"), (0, 1, "b"), (1, 0, "a"), (0, 5, "a"):
        consumer.deliver(producer, sequence, lane)
    assert (ledger.reordered, ledger.duplicated) == (0, 1)
    consumer.deliver(0, 4, "a")
    assert ledger.reordered == 1


@pytest.mark.parametrize(("producers", "consumers"), [(1, 1), (7, 1), (1, 7), (5, 4), (0, 3), (3, 0)])
def test_each_client_runs_once_and_producers_share_no_generator_with_consumers(producers, consumers):
    workload = Workload(producers=producers, consumers=consumers, backlog=1)
    for count in range(1, producers + consumers + 1):
        shares = [Share(workload, None, ("queue",), number, count) for number in range(count)]
        numbers = [each for s in shares for each in (*s.producers, *s.consumers, *s.fillers)]
        assert sorted(numbers) == list(range(producers + consumers + 1))
        assert count == 1 or all(bool(s.producers) != bool(s.consumers) for s in shares)
