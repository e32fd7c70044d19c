"""Clusters of every size survive jumps of all clocks, and the checks notice when one does not."""

from random import Random

import pytest

from raftq.log.host.tuning import Tuning
from raftq.log.raft.clock import LogClock
from raftq.sim.faults.clock_jumps import CONFIRM_US, jump_all_clocks
from raftq.sim.run import SimPlan, run_plan, simulate

pytestmark = pytest.mark.simulation


def run_with(jump, confirm_us):
    async def scenario(driver):
        jump_all_clocks(driver.cluster.loop, driver.cluster, Random(5), jump)
        await driver.pause(10, 10)

    tuning = Tuning(clock_confirm_us=confirm_us)
    return run_plan(1, SimPlan(nodes=1, seconds=10, operations=200, scenario=scenario, tuning=tuning))


@pytest.mark.soak
@pytest.mark.parametrize("seed", [2, 0, *range(3, 60)])
def test_jumps_of_all_clocks_are_survived(seed):
    nodes = seed % 5 + 1
    result = simulate(seed, nodes=nodes, kinds=["jump_all"], faults=3, seconds=20, operations=300)
    assert result.violations == ()
    assert result.counters["fault jump_all"] == 3


def test_a_node_that_follows_a_brief_jump_is_caught():
    assert run_with("forward_briefly", CONFIRM_US).violations == ()
    violation, *_ = run_with("forward_briefly", 0).violations
    assert "ahead after a brief clock jump" in violation


def test_log_time_that_waits_for_the_clocks_is_caught(monkeypatch):
    assert run_with("backward", 0).violations == ()
    monkeypatch.setattr(LogClock, "read", lambda *_, quorum_time, last: max(quorum_time, last))
    (violation,) = run_with("backward", 0).violations
    assert "log time has stalled" in violation
