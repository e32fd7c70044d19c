"""Ordinary runs pass old messages, and repair kept files."""

import pytest

from raftq.sim.deployment.sim_cluster import has_small_budgets
from raftq.sim.simulation import simulate

pytestmark = pytest.mark.simulation


def test_short_seeds_pass_many_releases_and_repair_kept_files():
    def covers(seed):
        result = simulate(seed, seconds=16, operations=400, faults=3)
        assert result.violations == ()
        return result.counters["passing releases"] >= 5 and result.counters["kept repairs"]

    assert any(map(covers, filter(has_small_budgets, range(12, 32))))
