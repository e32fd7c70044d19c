"""The simulator's loop: virtual time, order, processes, failures, and what must not leak."""

import asyncio
import gc
import weakref

import pytest

from raftq.sim.environment import collector
from raftq.sim.environment.clock import EPOCH, RATE_ONE, SimClock
from raftq.sim.environment.entropy import SimEntropy, derived_seed, generator
from raftq.sim.environment.loop import COLLECT_EVERY_US, SimLoop, SimulationError
from raftq.sim.environment.process import Process


@pytest.fixture
def loop():
    with SimLoop() as loop:
        yield loop


def test_time_passes_only_by_timers(loop):
    seen = []

    async def main():
        begun = loop.time()
        await asyncio.sleep(3600)
        seen.append(loop.time() - begun)
        async with asyncio.timeout(0.25):
            await loop.create_future()

    with pytest.raises(TimeoutError):
        loop.run_until_complete(main())
    assert seen == [3600.0]
    assert loop.now == 3_600_250_000


def test_callbacks_run_in_the_order_of_time_then_of_making(loop):
    seen = []
    loop.call_later(0.002, seen.append, "d")
    loop.call_later(0.001, seen.append, "b")
    loop.call_at(0.001, seen.append, "c")
    loop.call_soon(seen.append, "a")
    cancelled = loop.call_later(0.0015, seen.append, "never")
    cancelled.cancel()
    loop.call_later(-1, seen.append, "a2")
    loop.run_until(5_000)
    assert seen == ["a", "a2", "b", "c", "d"]
    assert loop.now == 5_000


def test_run_until_a_moment_includes_it_and_nothing_after(loop):
    seen = []
    for moment in (999, 1_000, 1_001):
        loop.call_at_us(moment, seen.append, moment)
    loop.run_until(1_000)
    assert seen == [999, 1_000]
    assert loop.now == 1_000
    loop.run_for(1)
    assert seen == [999, 1_000, 1_001]


def test_run_until_true(loop):
    seen = []
    loop.call_later(1, seen.append, 1)
    loop.call_later(2, seen.append, 2)
    loop.run_until_true(lambda: bool(seen), limit=5_000_000)
    assert seen == [1]
    assert loop.now == 1_000_000
    with pytest.raises(SimulationError, match="did not hold"):
        loop.run_until_true(lambda: len(seen) > 2, limit=5_000_000)


def test_a_runner_drives_it():
    async def main():
        await asyncio.sleep(1)
        return 7

    with asyncio.Runner(loop_factory=SimLoop) as runner:
        assert runner.run(main()) == 7


def test_waiting_for_nothing_is_told(loop):
    async def main():
        await loop.create_future()

    with pytest.raises(SimulationError, match="nothing is left to happen"):
        loop.run_until_complete(main())


def test_an_exception_in_a_callback_fails_the_run(loop):
    loop.call_later(1, lambda: 1 // 0)
    loop.call_later(2, lambda: None)
    with pytest.raises(SimulationError, match=r"at 1\.000000 s") as caught:
        loop.run_for(5_000_000)
    assert isinstance(caught.value.__cause__, ZeroDivisionError)


def test_an_exception_of_a_task_that_nobody_awaits_fails_the_run(loop):
    async def broken():
        await asyncio.sleep(0.5)
        raise LookupError("lost")

    tasks = {loop.create_task(broken())}
    tasks.clear()
    with pytest.raises(SimulationError, match="never retrieved") as caught:
        loop.run_for(5_000_000)
    assert isinstance(caught.value.__cause__, LookupError)


@pytest.mark.parametrize("by_timer", [False, True])
def test_code_that_lets_no_time_pass_is_found(loop, monkeypatch, by_timer):
    monkeypatch.setattr("raftq.sim.environment.loop.CALLBACKS_PER_INSTANT_MAX", 1_000)

    def again():
        return loop.call_later(0, again) if by_timer else loop.call_soon(again)

    again()
    with pytest.raises(SimulationError, match="livelock"):
        loop.run_for(1)


def test_what_needs_a_real_loop_is_refused(loop):
    with pytest.raises(NotImplementedError):
        loop.run_in_executor(None, print)
    with pytest.raises(NotImplementedError):
        loop.add_reader(0, print)


def test_cancelled_timers_do_not_pile_up(loop):
    keep = loop.call_later(10, lambda: None)
    for _ in range(10_000):
        loop.call_later(5, lambda: None).cancel()
    assert len(loop._timers) < 3_000
    loop.run_for(6_000_000)
    assert len(loop._timers) == 1
    assert keep.when() == 10.0


def test_timer_slack_is_seeded_and_bounded():
    def run(seed):
        with SimLoop(seed=seed, timer_slack=1_000) as loop:
            seen = []
            for _ in range(20):
                loop.call_later(1, lambda: seen.append(loop.now))
            loop.run_for(2_000_000)
            return seen

    first = run(1)
    assert first == run(1)
    assert first != run(2)
    assert len(set(first)) > 10
    assert all(1_000_000 <= moment < 1_001_000 for moment in first)


def test_tasks_hash_by_serial_number(loop):
    async def nothing():
        pass

    tasks = [loop.create_task(nothing()) for _ in range(3)]
    assert [hash(task) for task in tasks] == [1, 2, 3]
    assert [task.get_name() for task in tasks] == ["task-1", "task-2", "task-3"]
    loop.run_for(1)


def test_task_groups_work(loop):
    seen = []

    async def one(number):
        await asyncio.sleep(number)
        seen.append(number)

    async def main():
        async with asyncio.TaskGroup() as group:
            for number in (3, 1, 2):
                group.create_task(one(number))

    loop.run_until_complete(main())
    assert seen == [1, 2, 3]


def test_the_collector_runs_at_fixed_times_only():
    assert gc.isenabled()
    with SimLoop() as loop:
        assert not gc.isenabled()
        seen = []

        class Cycle:
            def __init__(self):
                self.me = self

            def __del__(self):
                seen.append(loop.now)

        loop.call_later(0.3, Cycle)
        for tenth in range(100):
            loop.call_later(tenth / 10, lambda: None)
        loop.run_for(9_500_000)
        assert seen == [COLLECT_EVERY_US]
    assert gc.isenabled()


def test_a_dropped_generator_is_closed_by_a_task(loop):
    seen = []

    async def numbers():
        try:
            yield 1
            yield 2
        finally:
            await asyncio.sleep(1)
            seen.append(loop.now)

    async def main():
        async for number in numbers():
            seen.append(number)
            break

    loop.run_until_complete(main())
    assert seen == [1]
    loop.run_for(5_000_000)
    assert seen == [1, 1_000_000]


# --- Processes -------------------------------------------------------------------------------------


def ticker(seen, name):
    async def tick():
        while True:
            await asyncio.sleep(1)
            seen.append((name, asyncio.get_running_loop().now // 1_000_000))

    return tick()


def test_a_paused_process_is_late_and_the_others_are_not(loop):
    seen = []
    one, other = Process(loop, "one"), Process(loop, "other")
    one.spawn(ticker(seen, "one"))
    other.spawn(ticker(seen, "other"))
    loop.run_for(1_500_000)
    one.pause()
    loop.run_for(2_000_000)
    assert seen == [("one", 1), ("other", 1), ("other", 2), ("other", 3)]
    one.resume()
    loop.run_for(0)
    assert seen[4:] == [("one", 3)]
    loop.run_for(1_000_000)
    assert seen[5:] == [("other", 4), ("one", 4)]


def test_what_a_process_starts_belongs_to_it(loop):
    seen = []
    process = Process(loop, "one")

    def later():
        loop.call_later(1, seen.append, "timer")
        loop.call_soon(seen.append, "soon")
        task = loop.create_task(asyncio.sleep(2))
        task.add_done_callback(lambda _: seen.append("task"))

    process.call(later)
    loop.run_for(500_000)
    assert seen == ["soon"]
    process.kill()
    loop.run_for(5_000_000)
    assert seen == ["soon"]


def test_a_killed_process_runs_nothing_not_even_finally(loop):
    seen = []

    async def careful():
        try:
            await asyncio.sleep(100)
        finally:
            seen.append("finally")

    async def generating():
        async def numbers():
            try:
                yield 1
                await asyncio.sleep(100)
            finally:
                seen.append("generator")

        async for _ in numbers():
            pass

    process = Process(loop, "one")
    process.spawn(careful())
    process.spawn(generating())
    loop.run_for(1_000_000)
    process.kill()
    loop.run_for(200_000_000)
    gc.collect()
    assert seen == []
    with pytest.raises(AssertionError, match="is not running"):
        process.call(print)


@pytest.mark.filterwarnings("error")
def test_a_task_that_is_started_while_the_loop_closes_is_closed_too():
    """Otherwise it would warn that it was never awaited, in whichever test collects it."""
    late = asyncio.sleep(1)

    async def work():
        try:
            await asyncio.sleep(100)
        finally:
            loop.create_task(late)

    with SimLoop() as loop:
        loop.create_task(work())
        loop.run_for(1)
    assert late.cr_frame is None


def test_closing_with_work_unfinished_is_quiet():
    async def stubborn():
        try:
            await asyncio.sleep(100)
        finally:
            await asyncio.sleep(1)

    async def numbers():
        try:
            yield 1
        finally:
            await asyncio.sleep(1)

    async def generating():
        async for _ in numbers():
            await asyncio.sleep(100)

    with SimLoop() as loop:
        process = Process(loop, "one")
        process.spawn(stubborn())
        loop.create_task(stubborn())
        loop.create_task(generating())
        loop.run_for(1)
        process.kill()
        loop.run_for(1)
    gc.collect()


class Ring:
    """Only the collector can free it."""

    def __init__(self):
        self.me = self


def test_the_processes_of_a_run_are_gone_when_the_next_begins():
    """The loop itself is frozen, so it must let go of them, or a campaign would grow with every seed."""

    async def numbers():
        yield 1

    async def count():
        return [each async for each in numbers()]

    with SimLoop() as loop:
        process = Process(loop, "p")
        loop.run_until_complete(process.spawn(count()))
    left = weakref.ref(process.context)
    del loop, process
    with SimLoop():
        assert left() is None


def test_what_a_run_leaves_behind_is_gone_when_the_next_begins():
    """Else it would be frozen again and again, and a process with many runs would grow for ever."""
    with SimLoop():
        left = weakref.ref(Ring())
        assert left() is not None
    with SimLoop():
        assert left() is None


def test_what_was_in_use_when_a_run_began_is_looked_at_again_some_runs_later():
    ring = Ring()
    left = weakref.ref(ring)
    with SimLoop():
        del ring
    for _ in range(collector.RUNS_FROZEN):
        with SimLoop():
            pass
    assert left() is None
    assert gc.isenabled()


# --- Clock and entropy -----------------------------------------------------------------------------


def test_clocks_differ_by_offset_rate_and_jumps(loop):
    clock = SimClock(loop, offset=5_000_000, wall_offset=-1_000)
    assert clock.monotonic() == 5_000_000
    assert clock.wall() == EPOCH - 1_000
    loop.run_for(1_000_000)
    assert clock.monotonic() == 6_000_000
    clock.set_rate(2 * RATE_ONE)
    loop.run_for(1_000_000)
    assert clock.monotonic() == 8_000_000
    clock.set_rate(RATE_ONE // 2)
    loop.run_for(1_000_000)
    assert clock.monotonic() == 8_500_000
    assert clock.wall() == EPOCH - 1_000 + 3_500_000
    clock.jump_wall(-10_000_000)
    assert clock.monotonic() == 8_500_000
    assert clock.wall() == EPOCH - 1_000 - 6_500_000


def test_seeds_depend_on_seed_and_names_alone():
    # Golden: a changed derivation would make every recorded seed another run.
    assert derived_seed(1, "network") == derived_seed(1, "network")
    assert derived_seed(1, "network") != derived_seed(2, "network")
    assert derived_seed(1, "a", "b") != derived_seed(1, "ab")
    assert generator(7, "n1").getrandbits(32) == generator(7, "n1").getrandbits(32)
    assert [SimEntropy(7, "n1").below(1_000) for _ in range(2)] == [SimEntropy(7, "n1").below(1_000)] * 2
    entropy = SimEntropy(7, "n1")
    assert all(0 < entropy.bits(2) < 4 for _ in range(50))
