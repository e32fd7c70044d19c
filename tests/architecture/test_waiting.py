"""The shared waiting functions return what they waited for, and explain a timeout."""

import asyncio

import pytest
from support.waiting import until, until_async

from raftq.sim.environment.virtual_loop import SimLoop


@pytest.fixture
def loop():
    with SimLoop() as loop:
        yield loop


def test_the_first_value_that_holds_is_returned():
    values = iter([None, [], "found", "later"])
    assert until(values.__next__, every=0) == "found"
    counts = iter([2, 1, 0])
    assert until(counts.__next__, holds=lambda count: count == 0, every=0) == 0


def test_a_timeout_shows_the_condition_and_its_last_value():
    received = []
    with pytest.raises(AssertionError, match=r"0 s for .*lambda: received.*last value was \[\]"):
        until(lambda: received, seconds=0)


def test_the_async_one_polls_by_the_simulated_clock(loop):
    async def hours():
        return loop.time() // 3600

    assert loop.run_until_complete(until_async(hours, seconds=7200, every=1000)) == 1
    assert loop.time() == 4000


def test_an_async_timeout_shows_the_condition_and_its_last_value(loop):
    def backlog():
        return 7

    with pytest.raises(AssertionError, match="waited 3 s for `backlog`; its last value was 7"):
        loop.run_until_complete(until_async(backlog, holds=lambda count: count == 0, seconds=3))
    assert loop.time() == 3


def test_an_async_condition_that_hangs_times_out(loop):
    with pytest.raises(AssertionError, match="it never returned"):
        loop.run_until_complete(until_async(asyncio.Event().wait))


def test_a_timeout_inside_an_async_condition_is_not_hidden(loop):
    def condition():
        raise TimeoutError("its own")

    with pytest.raises(TimeoutError, match="its own"):
        loop.run_until_complete(until_async(condition))
