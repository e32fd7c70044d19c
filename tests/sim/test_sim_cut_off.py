"""Goal: a leader that only its peers do not see costs clients an election, and not a timeout.

Method: the leader of a busy group is cut off from all other nodes for some seconds, both ways or one
way, while clients go on to see everybody. Each operation that begins meanwhile is timed, in simulated
time: a seed always gives the same numbers.
"""

import statistics

import pytest
from sim_stopwatch import Stopwatch

from raftq.sim.simulation import SimPlan, run_plan
from raftq.sim.workloads.client_hosts import HOSTS

SEEDS = range(1, 4)
DRAWN = 0
"""The number of nodes with which the seed chooses three or five."""
MEDIAN_MAX = 800
WORST_MAX = 1_200

pytestmark = pytest.mark.simulation


def scenario(watch, way, cut_seconds):
    async def leader_is_cut_off(driver):
        await driver.leader()
        await driver.pause(1.0, 1.5)
        leader = await driver.leader()
        watch.hurt_at = driver.cluster.loop.now
        if way == "both ways":
            driver.cut(leader, driver.others(leader))
        elif way == "deaf":
            driver.block_inbound(leader)
        else:
            driver.block_outbound(leader)
        await driver.pause(cut_seconds, cut_seconds)
        watch.healed_at = driver.cluster.loop.now
        driver.heal()
        await driver.pause(2.0, 2.0)

    return leader_is_cut_off


@pytest.mark.campaign("nodes")
@pytest.mark.parametrize(
    ("seeds", "nodes", "cut_seconds", "operations"),
    [(SEEDS, 3, 3, 400), (SEEDS, DRAWN, 8, 2_000)],
    ids=["short", "long"],
)
@pytest.mark.parametrize("way", [pytest.param("both ways", marks=pytest.mark.soak), "deaf", "mute"])
def test_clients_wait_for_an_election_and_meet_no_error(way, seeds, nodes, cut_seconds, operations, monkeypatch):
    longest = []
    for seed in seeds:
        with monkeypatch.context() as patch:
            watch = Stopwatch(patch)
            plan = SimPlan(
                nodes=nodes,
                seconds=2 * cut_seconds,
                operations=operations,
                scenario=scenario(watch, way, cut_seconds),
                features=(),
            )
            result = run_plan(seed, plan)
        assert result.violations == ()
        assert watch.errors == [], seed
        assert len(watch.operations) > operations / 2
        longest.append(watch.longest())
    assert statistics.median(longest) < MEDIAN_MAX, longest
    assert max(longest) < WORST_MAX, longest


@pytest.mark.soak
def test_a_node_that_fails_again_and_again_is_not_taken_for_slow(monkeypatch):
    watch = Stopwatch(monkeypatch)

    async def leader_is_isolated_five_times(driver):
        await driver.leader()
        await driver.pause(2.0, 2.0)
        leader = await driver.leader()
        watch.hurt_at = driver.cluster.loop.now
        for _ in range(5):
            driver.cut(leader, [*driver.others(leader), *HOSTS])
            await driver.pause(3.0, 3.0)
            driver.heal()
            await driver.pause(5.0, 5.0)
            for other in driver.others(leader):
                driver.transfer(other, leader)
            await driver.pause(1.0, 1.0)
        watch.healed_at = driver.cluster.loop.now

    result = run_plan(1, SimPlan(seconds=50, scenario=leader_is_isolated_five_times, features=()))
    assert (result.violations, watch.errors) == ((), [])
    assert watch.longest() < 2_000
