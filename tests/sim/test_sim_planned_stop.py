"""Goal: a planned restart of every node, under load, costs clients less than a blink and no error.

Method: each node in turn is stopped as SIGTERM stops it and started again when its process has ended,
while clients publish, receive and settle. In a second story the network loses the node, its chosen
successor dies, or its disk stalls just then: that may cost an election, and still no message.
"""

import statistics

import pytest
from sim_stopwatch import Stopwatch

from raftq.sim.simulation import SimPlan, run_plan

SEEDS = range(1, 4)
MEDIAN_MAX = 25
WORST_MAX = 50
"""Of simulated milliseconds: disks and network cost what they cost here, computing costs nothing."""

pytestmark = pytest.mark.simulation


async def ended(driver, node):
    while node in driver.cluster.servers:
        await driver.pause(0.01, 0.01)


def every_node_in_turn(watch):
    async def scenario(driver):
        await driver.leader()
        await driver.pause(2.0, 2.5)
        watch.hurt_at = driver.cluster.loop.now
        for node in driver.others():
            driver.stop(node)
            await ended(driver, node)
            await driver.pause(0.1, 0.3)
            driver.restart(node)
            await driver.pause(1.0, 1.5)
        watch.healed_at = driver.cluster.loop.now

    return scenario


@pytest.mark.campaign("seeds")
@pytest.mark.parametrize("seeds", [SEEDS[:1], SEEDS], ids=["one", "all"])
def test_a_rolling_restart_is_hardly_noticed(seeds, monkeypatch):
    longest = []
    for seed in seeds:
        with monkeypatch.context() as patch:
            watch = Stopwatch(patch)
            scenario = every_node_in_turn(watch)
            plan = SimPlan(nodes=3, seconds=11, operations=1_375, scenario=scenario, features=())
            result = run_plan(seed, plan)
        assert result.violations == ()
        assert watch.errors == [], seed
        assert len(watch.operations) > 1_000
        longest.append(watch.longest())
    assert statistics.median(longest) < MEDIAN_MAX, longest
    assert max(longest) < WORST_MAX, longest


async def hand_overs_go_wrong(driver):
    await driver.leader()
    await driver.pause(1.0, 1.5)
    for _ in range(4):
        node = await driver.leader()
        other = driver.choose.choice(driver.others(node))
        what = driver.choose.randrange(5)
        driver.stop(node)
        await driver.pause(0.0, 0.02)
        if what == 0:
            driver.cut(node, driver.others(node))
        elif what == 1:
            driver.kill(other)
        elif what == 2:
            driver.power_loss(other)
        elif what == 3:
            driver.stall(other, 0.2, times=10)
        else:
            driver.power_loss(node)
        await driver.pause(0.2, 1.0)
        if what != 4:
            await ended(driver, node)
            driver.restart(node)
        driver.heal()
        await driver.pause(0.5, 1.0)


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 5))
def test_faults_during_a_planned_stop_lose_no_message(seed):
    result = run_plan(seed, SimPlan(nodes=3, seconds=8, operations=600, scenario=hand_overs_go_wrong))
    assert result.violations == ()
    assert result.counters["acknowledged"] > 90
