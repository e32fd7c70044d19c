"""The estimate of handling times when jobs slow down: it is right, or says that it is doubtful."""

import heapq
import random
from statistics import fmean

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from raftq.base.limits import SECOND
from raftq.spark.pipeline.consumers.handling_times import busy_slots, estimate
from raftq.spark.pipeline.consumers.scripts import RecordedAttempt

SLOTS = 10
SUDDEN = [1] * 90 + [2] * 160
PASSING = [1] * 80 + [3] * 60 + [1] * 110
GRADUAL = [1 + number / 100 for number in range(100)]


def recorded(factors, *, spread=0.0, is_regular=True):
    """The attempts of five jobs a second that take 1.1 s times their factors, and their true mean."""
    chance = random.Random(1)
    free_slots = [0] * SLOTS
    sent = 0
    attempts = []
    times = []
    for offset, factor in enumerate(factors):
        sent += round(SECOND * (0.2 if is_regular else chance.expovariate(5)))
        seconds = 1.1 * factor * chance.uniform(1 - spread, 1 + spread) + chance.uniform(0, 0.02)
        times.append(round(seconds * SECOND))
        ended = max(sent, heapq.heappop(free_slots)) + times[-1]
        heapq.heappush(free_slots, ended)
        attempts.append(RecordedAttempt(0, offset, "acked", sent, sent, sent, ended, session=1))
    return attempts, fmean(times)


def mean_handling(estimated):
    return fmean(one.handling for one in estimated if one.handling is not None)


def is_doubtful(estimated):
    return any(one.is_doubtful for one in estimated)


@pytest.mark.parametrize("is_regular", [True, False])
@pytest.mark.parametrize("spread", [0, 0.05])
@pytest.mark.parametrize("factors", [SUDDEN, PASSING], ids=["sudden", "passing"])
def test_a_slowdown_is_not_taken_for_fewer_slots(factors, spread, is_regular):
    attempts, mean = recorded(factors, spread=spread, is_regular=is_regular)
    estimated = estimate(attempts)
    assert busy_slots(estimated) == SLOTS
    assert mean_handling(estimated) == pytest.approx(mean, rel=0.02)
    assert not is_doubtful(estimated)


def test_known_slots_settle_a_log_that_one_slot_could_have_left():
    attempts, mean = recorded(GRADUAL)
    assert is_doubtful(estimate(attempts))
    estimated = estimate(attempts, SLOTS)
    assert mean_handling(estimated) == pytest.approx(mean, rel=0.02)
    assert not is_doubtful(estimated)


@pytest.mark.parametrize("slots", [2, 100])
def test_given_slots_that_the_log_contradicts_are_used_and_doubted(slots):
    attempts, mean = recorded(SUDDEN)
    estimated = estimate(attempts, slots)
    assert mean_handling(estimated) != pytest.approx(mean, rel=0.15)
    assert is_doubtful(estimated)


def test_the_messages_of_a_dead_consumer_keep_none_of_the_known_slots():
    attempts, mean = recorded(GRADUAL)
    abandoned = [RecordedAttempt(1, 0, "expired", 0, 0, 0, 60 * SECOND, session=2)] * SLOTS
    assert mean_handling(estimate(abandoned + attempts, SLOTS)) == pytest.approx(mean, rel=0.02)
    assert {one.handling for one in estimate(abandoned, SLOTS)} == {None}
