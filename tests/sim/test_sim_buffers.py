"""Runs with a small budget for buffers are clean, and reach the situations that they exist for.

`test_sim_bugs.py` shows that their checks find bugs.
"""

import pytest

from raftq.base.limits import KIB
from raftq.sim.checks import buffer_rules
from raftq.sim.checks.call_bounds import FAILOVER_SECONDS, ClusterSituation, Hosts, MajorityBound
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.simulation import SimPlan, run_plan, simulate
from raftq.sim.workloads import hogs

SEEDS_MAX = 30


def assert_reached(situations, run):
    """Run seeds until each of the counters has risen in one of them."""
    missing = set(situations)
    for seed in range(1, 1 + SEEDS_MAX):
        result = run(seed)
        assert result.violations == ()
        missing -= {name for name, count in result.counters.items() if count}
        if not missing:
            return
    raise AssertionError(f"no run has reached {sorted(missing)}")


@pytest.mark.simulation
def test_requests_wait_shrink_and_are_refused_beside_stalled_clients():
    plan = SimPlan(nodes=1, groups=1, seconds=12, operations=10, faults=0, buffer_bytes=256 * KIB)
    situations = (buffer_rules.WAITS, buffer_rules.REFUSALS, buffer_rules.DISCONNECTS, hogs.SHRUNK)
    assert_reached(situations, lambda seed: run_plan(seed, plan))


@pytest.mark.soak
@pytest.mark.simulation
@pytest.mark.timeout(900)
def test_runs_with_faults_and_moves_reach_every_situation():
    def run(seed):
        return simulate(seed, seconds=16, operations=300, faults=2, moves=True, buffers=True)

    assert_reached((*buffer_rules.COUNTERS, *hogs.COUNTERS), run)


@pytest.mark.parametrize(("needs_memory", "deadline"), [(False, 10), (True, 20)])
def test_only_a_call_that_needs_memory_may_wait_for_a_hog(needs_memory, deadline):
    nodes = Hosts(["n1"])
    healthy = ClusterSituation(nodes, "c1", voters=frozenset([nodes]), faults=frozenset())
    bound = MajorityBound()
    bound.observe(healthy, 0)
    with bound.call("call", 10, needs_memory=needs_memory):
        bound.excuse_memory(20)
        bound.observe(healthy, deadline + FAILOVER_SECONDS)
        with pytest.raises(ViolationError, match="has not ended"):
            bound.observe(healthy, deadline + FAILOVER_SECONDS + 0.1)
