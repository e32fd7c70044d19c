"""A call that runs out of time names the cause that its attempts met."""

import random
from types import SimpleNamespace

import pytest

from raftq.client.transport.retry import RetryDeadline
from raftq.errors import NoQuorum, RaftqError, Timeout


def final_error(seed, seconds, round_trip_us):
    """Retry against a node that answers NoQuorum. Return the call's error, and the seconds that it took."""
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    outside = SimpleNamespace(clock=clock, entropy=SimpleNamespace(below=random.Random(seed).randrange))
    deadline = RetryDeadline(outside, seconds)
    while True:
        is_answered = deadline.left() * 1e6 >= round_trip_us
        clock.now += round_trip_us
        error = NoQuorum("no quorum", outcome="not_applied") if is_answered else Timeout("late", outcome="unknown")
        try:
            clock.now += deadline.pause_us(error)
        except RaftqError as final:
            return final, clock.now / 1e6


@pytest.mark.parametrize(("seconds", "round_trip_us"), [(0.3, 20_000), (2, 90_000), (30, 90_000)])
def test_no_retry_begins_too_late_for_its_response(seconds, round_trip_us):
    for seed in range(100):
        error, took = final_error(seed, seconds, round_trip_us)
        assert (type(error), error.outcome) == (NoQuorum, "not_applied")
        assert max(seconds / 4, seconds - 0.6) <= took <= seconds
