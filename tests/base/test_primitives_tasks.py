"""Task groups, on the simulator's loop: order, limits, errors and cancellation."""

import asyncio

import pytest

from raftq.base.task_groups import at_most, cancel_all, finish_all, shielded, together
from raftq.sim.environment.virtual_loop import SimLoop


class Jobs:
    """Jobs that sleep, take a second to clean up when cancelled, and record what happens."""

    def __init__(self):
        self.events = []
        self.running = self.peak = 0

    async def run(self, name, seconds, error=None):
        self.events.append(f"start {name}")
        self.running += 1
        self.peak = max(self.peak, self.running)
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            self.events.append(f"cancel {name}")
            await asyncio.sleep(1)
            self.events.append(f"cleaned {name}")
            raise
        finally:
            self.running -= 1
        if error is not None:
            raise error
        return name


def simulate(work):
    with SimLoop() as loop:
        return loop.run_until_complete(work)


@pytest.mark.parametrize("group", [together, finish_all])
def test_results_are_in_the_order_of_the_work(group):
    async def main():
        jobs = Jobs()
        return await group([jobs.run("a", 2), jobs.run("b", 1)]), await group([])

    assert simulate(main()) == (["a", "b"], [])


def test_the_earliest_error_is_raised_after_the_others_are_cancelled_in_order():
    jobs, error = Jobs(), KeyError("b")

    async def fail_when_cancelled():
        try:
            await asyncio.sleep(9)
        finally:
            raise OSError

    work = [fail_when_cancelled(), jobs.run("a", 9), jobs.run("b", 1, error), jobs.run("c", 9)]
    with pytest.raises(KeyError) as raised:
        simulate(together(work))
    assert raised.value is error
    assert jobs.events[3:] == ["cancel a", "cancel c", "cleaned a", "cleaned c"]


def test_a_cancelled_caller_waits_for_every_cleanup():
    jobs = Jobs()

    async def main():
        async with asyncio.timeout(1):
            await together([asyncio.sleep(9), jobs.run("a", 9)])

    with pytest.raises(TimeoutError):
        simulate(main())
    assert jobs.events == ["start a", "cancel a", "cleaned a"]


def test_at_most_keeps_its_limit_and_the_order():
    jobs = Jobs()
    simulate(at_most(3, (jobs.run(each, 1 + each % 4) for each in range(10))))
    assert jobs.events == [f"start {each}" for each in range(10)]
    assert (jobs.peak, jobs.running) == (3, 0)


def test_at_most_starts_nothing_after_an_error():
    jobs = Jobs()
    steps = [("a", 1, KeyError()), ("b", 1), ("c", 1)]  # "b" succeeds before it can be cancelled.
    with pytest.raises(KeyError):
        simulate(at_most(2, (jobs.run(*each) for each in steps)))
    assert jobs.events == ["start a", "start b"]


def test_finish_all_lets_the_others_finish():
    jobs = Jobs()
    with pytest.raises(KeyError):
        simulate(finish_all([jobs.run("a", 2, KeyError()), jobs.run("b", 1, OSError())]))
    assert (jobs.events, jobs.running) == (["start a", "start b"], 0)


def test_cancel_all_waits_and_discards_errors():
    jobs = Jobs()

    async def main():
        work = [jobs.run("a", 0, KeyError()), jobs.run("b", 9)]
        tasks = list(map(asyncio.create_task, work))
        await asyncio.sleep(1)
        await cancel_all(iter(tasks))

    simulate(main())
    assert jobs.events[2:] == ["cancel b", "cleaned b"]


def test_shielded_work_outlives_a_cancelled_waiter_and_gives_its_error_only_to_the_other():
    async def scenario():
        unhandled = []
        asyncio.get_running_loop().set_exception_handler(lambda _loop, context: unhandled.append(context))
        work = asyncio.get_running_loop().create_future()
        cancelled, patient = (asyncio.ensure_future(shielded(work)) for _ in range(2))
        await asyncio.sleep(0)
        await cancel_all([cancelled])
        work.set_exception(KeyError("late"))
        with pytest.raises(KeyError, match="late"):
            await patient
        assert cancelled.cancelled()
        assert unhandled == []

    asyncio.run(scenario())
