"""The pure parts of a replay with consumers: handling times, scripts and figures. Times are milliseconds."""

import heapq
import random
from statistics import fmean

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from raftq.spark.pipeline.consumers import consumer_slots, recorded_attempts
from raftq.spark.pipeline.consumers.handling_times import busy_slots, estimate, key_contention
from raftq.spark.pipeline.consumers.scripts import RecordedAttempt, ScriptAction, ScriptStep, own_delay, script_of

MS = 1_000


def attempt(delivered, ended, outcome="acked", *, due=0, handling=None, **fields):
    def micros(milliseconds):
        return None if milliseconds is None else round(milliseconds * MS)

    return RecordedAttempt(
        **{"partition": 0, "offset": 0, "session": 1} | fields,
        outcome=outcome,
        sent=0,
        due=micros(due),
        delivered=micros(delivered),
        ended=micros(ended),
        handling=micros(handling),
    )


def handling_times(attempts):
    return [None if one.handling is None else one.handling / MS for one in estimate(attempts)]


def consumed(times, *, slots, prefetch, seed=2):
    """The attempts of a consumer whose messages arrive at random, at nearly its capacity."""
    chance = random.Random(seed)
    free_slots = [0.0] * slots
    free_credit = [0.0] * prefetch
    sent = 0.0
    attempts = []
    for offset, handling in enumerate(times):
        sent += chance.expovariate(0.9 * slots * len(times) / sum(times))
        delivered = max(sent, heapq.heappop(free_credit))
        ended = max(delivered, heapq.heappop(free_slots)) + handling
        heapq.heappush(free_slots, ended)
        heapq.heappush(free_credit, ended)
        attempts.append(attempt(delivered, ended, due=sent, offset=offset, delivery=offset))
    return attempts


@pytest.mark.parametrize("is_constant", [False, True])
@pytest.mark.parametrize(("slots", "prefetch"), [(1, 1), (1, 10), (4, 4), (4, 12), (20, 50)])
def test_the_slots_of_a_consumer_are_found(slots, prefetch, is_constant):
    chance = random.Random(1)
    times = [100 if is_constant else chance.uniform(20, 180) for _ in range(400)]
    attempts = consumed(times, slots=slots, prefetch=prefetch)
    # One slot in twenty hardly changes the order in which messages end.
    assert busy_slots(estimate(attempts)) == pytest.approx(slots, rel=0.15)
    errors = [abs(found - true) for found, true in zip(handling_times(attempts), times, strict=True)]
    assert fmean(errors) < (10 if slots == 20 else 0.01)


def test_a_dependency_that_is_slow_for_a_while_is_no_wait():
    times = [50] * 150 + [500] * 40 + [50] * 150
    assert handling_times(consumed(times, slots=3, prefetch=9)) == pytest.approx(times, abs=0.01)


def test_slots_in_step_are_not_taken_for_one():
    attempts = [attempt(101 * (n // 4), 101 * (n // 4) + 100) for n in range(40)]
    assert set(handling_times(attempts)) == {100}


def test_blocks_continue_each_other(monkeypatch):
    monkeypatch.setattr(recorded_attempts, "BLOCK_ATTEMPTS", 100)
    attempts = [attempt(0 if n < 5 else 10 * (n - 4), 10 * (n + 1), offset=n) for n in range(300)]
    blocks = list(recorded_attempts.estimated_blocks(iter(attempts)))
    assert [len(block) for block in blocks] == [100] * 3
    assert {one.handling for block in blocks for one in block} == {10 * MS}


def test_messages_that_are_acked_together_share_their_time():
    attempts = []
    now = 0
    for delivery, size in enumerate([10, 3, 7, 1, 10, 5, 2, 8]):
        attempts += [attempt(now, now + 20 * size, delivery=delivery) for _ in range(size)]
        now += 20 * size + 1
    assert set(handling_times(attempts)) == {20}


def test_a_worker_handles_one_message_of_a_key_at_a_time():
    attempts = [attempt(0, 30 * (n + 1), key=b"hot") for n in range(12)]
    attempts += [attempt(0, 30 * (n + 1) + 0.001, key=b"warm") for n in range(12)]
    assert handling_times(attempts) == pytest.approx([30] * 24, abs=0.01)


def test_sessions_and_leases_do_not_wait_for_each_other():
    sessions = [attempt(0, 100 + n, session=n + 1) for n in range(3)]
    leases = [attempt(0, 200 + n, session=0, delivery=n) for n in range(3)]
    groups = [attempt(0, 300 + n, session=1, group=n + 1, partition=n + 1) for n in range(3)]
    wanted = [start + n for start in (100, 200, 300) for n in range(3)]
    assert handling_times(sessions + leases + groups) == wanted


def test_messages_that_were_given_back_have_had_no_slot():
    skipped = [attempt(0, 5_000, "given back")] * 20
    attempts = [*skipped, attempt(0, 400), attempt(0, 800, "nacked"), attempt(0, 1200)]
    assert handling_times(attempts) == [None] * 20 + [400] * 3
    assert busy_slots(estimate(attempts)) == 1


def test_the_tasks_of_spark_do_not_divide_a_subscription(spark):
    attempts = [attempt(0, 10 * (n + 1), offset=n) for n in range(40)]
    columns = ["partition", "offset", "delivery", "session", "sent", "due", "delivered", "ended"]
    table = {name: [getattr(one, name) for one in attempts] for name in [*columns, "outcome"]}
    names = {"queue_name": ["jobs"] * 40, "subscription": ["default"] * 40}
    session = spark.newSession()
    session.conf.set("spark.sql.shuffle.partitions", 2)
    try:
        rows = session.createDataFrame(list(zip(*(table | names).values(), strict=True)), [*table, *names])
        [block] = recorded_attempts.blocks_of(rows).collect()
    finally:
        # Creating a DataFrame activates its session. Later tests need the shared one to be active.
        spark.createDataFrame([], "offset bigint")
    assert (block.handling, block.slots) == (400 * MS, 1)


def test_attempts_that_no_handler_ended_have_no_handling_time():
    attempts = [attempt(0, None, "open"), attempt(0, 30_000, "expired"), attempt(1, 1, "requeued")]
    assert handling_times(attempts) == [None] * 3
    assert estimate([]) == []


def played(*attempts, speed=1):
    script = script_of(attempts, typical=7 * MS, speed=speed)
    return [(step.action.name, step.hold / MS, step.retry_delay / MS) for step in script]


def test_a_script_fails_where_the_recording_did():
    failed = attempt(0, 20, "nacked", handling=20)
    assert played(failed, attempt(150, 160, due=120, handling=10), speed=10) == [("NACK", 20, 100), ("ACK", 10, 0)]
    assert played(failed, attempt(20, 25, "dead", due=20, handling=5)) == [("NACK", 20, 0), ("DEAD_LETTER", 5, 0)]


@pytest.mark.parametrize("outcome", ["requeued", "given back"])
def test_a_requeue_is_part_of_the_wait(outcome):
    attempts = [attempt(5, 500, outcome, due=1), attempt(600, 610, due=500, handling=10)]
    [step] = script_of(attempts, typical=0, speed=1)
    assert (step.due, step.left) == (1 * MS, 600 * MS)


def test_an_expired_message_stays_away_but_holds_no_slot():
    again = attempt(30_000, 30_010, due=30_000, handling=10)
    assert played(attempt(0, 30_000, "expired"), again) == [("NACK", 7, 29_993), ("ACK", 10, 0)]


@pytest.mark.parametrize(("speed", "delay"), [(1, 1_000), (10, 100), (None, 0)])
def test_a_redrive_is_an_arrival(speed, delay):
    attempts = attempt(0, 5, "dead", handling=5), attempt(1_005, 1_010, due=1_005, handling=5)
    assert played(*attempts, speed=speed) == [("NACK", 5, delay), ("ACK", 5, 0)]


def test_every_script_settles_its_message_without_waiting_for_the_future():
    failed = attempt(0, 20, "nacked", handling=20)
    assert played() == [("ACK", 0, 0)]
    assert played(attempt(0, None, "open")) == [("ACK", 7, 0)]
    assert played(attempt(0, 5, "requeued")) == [("ACK", 7, 0)]
    assert played(attempt(None, None, "waiting")) == [("ACK", 7, 0)]
    assert played(attempt(None, 9, "discarded")) == [("ACK", 0, 0)]
    assert played(*estimate([attempt(0, 30_000, "abandoned")])) == [("DEAD_LETTER", 7, 0)]
    assert played(attempt(None, 9, "dead")) == [("DEAD_LETTER", 0, 0)]
    assert played(failed) == [("NACK", 20, 0), ("ACK", 7, 0)]
    next_year = attempt(None, None, "scheduled", due=1e11)
    assert played(failed, next_year) == [("NACK", 20, 0), ("ACK", 0, 0)]
    assert own_delay([next_year]) is None
    assert own_delay([attempt(None, None, "waiting", due=60)]) == 60 * MS
    assert own_delay([attempt(90, 95, due=60)]) == 60 * MS


def test_figures_stay_small_and_keep_the_peak(monkeypatch):
    monkeypatch.setattr(consumer_slots, "_TICKS_MAX", 500)
    tally = consumer_slots.SubscriptionTally()
    step = ScriptStep(ScriptAction.ACK, due=0, is_recorded=True)
    hour = 3_600_000 * MS
    for number in range(1_000):
        tally.add(step, due=number * hour, left=number * hour + 100 * MS)
    for _ in range(5):
        tally.add(step, due=500 * hour, left=600 * hour)
    tally.add(ScriptStep(ScriptAction.DEAD_LETTER), due=990 * hour, left=None)
    found = tally.figures(slots=2)
    assert (found.attempts, found.dead, found.backlog_max) == (1_005, 1, 5)
    assert len(found.backlog) <= 200
    assert found.backlog[-1].messages == 1
    assert found.wait_seconds["p99"] == pytest.approx(0.1, rel=0.011)
    assert found.wait_seconds["max"] == pytest.approx(360_000, rel=0.011)


@pytest.mark.parametrize(
    ("step", "key", "is_in_turn"), [(100, b"hot", True), (90, b"hot", True), (25, b"hot", False), (100, None, False)]
)
def test_keys_were_taken_in_turn_unless_their_handling_overlapped(step, key, is_in_turn):
    attempts = [
        attempt(1, n * step + 100, due=1, handling=100, key=key)._replace(started=n * step * MS) for n in range(1, 20)
    ]
    assert key_contention(attempts).is_in_turn == is_in_turn
