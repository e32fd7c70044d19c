"""Callers that share one lookup keep their own outcome, timeout and cancellation."""

import asyncio

import pytest

from raftq.base.coalescing import SingleFlight
from raftq.errors import QueueNotFound, Timeout


class Lookup:
    """Each run takes the next of `results`, once there is one."""

    def __init__(self):
        self.flight = SingleFlight()
        self.results = asyncio.Queue()
        self.runs = 0

    async def work(self):
        self.runs += 1
        result = await self.results.get()
        if isinstance(result, Exception):
            raise result
        return result

    async def call(self, seconds=60):
        task = asyncio.create_task(self.flight.run("key", self.work, seconds=seconds))
        await settle()
        return task


async def settle():
    for _ in range(5):
        await asyncio.sleep(0)


def test_a_cancelled_caller_fails_no_other_and_the_last_ends_the_work():
    async def scenario():
        lookup = Lookup()
        first, *others = [await lookup.call() for _ in range(3)]
        first.cancel()
        lookup.results.put_nowait("found")
        assert await asyncio.gather(*others) == ["found", "found"]
        assert lookup.runs == 1
        (await lookup.call()).cancel()
        await settle()
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(scenario())


def test_a_late_caller_tries_again_within_its_own_timeout():
    async def scenario():
        lookup = Lookup()
        first, late, impatient = [await lookup.call(seconds) for seconds in (60, 60, 0)]
        lookup.results.put_nowait(QueueNotFound())
        for task, error in (first, QueueNotFound), (impatient, Timeout):
            with pytest.raises(error):
                await task
        lookup.results.put_nowait("created")
        assert (await late, lookup.runs) == ("created", 2)

    asyncio.run(scenario())
