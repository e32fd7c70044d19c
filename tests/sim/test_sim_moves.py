"""Partitions move under load and faults, and no guarantee breaks."""

import pytest

from raftq.sim.simulation import simulate

pytestmark = pytest.mark.simulation


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 21))
def test_a_run_with_moves_is_clean(seed):
    result = simulate(seed, seconds=8, operations=400, faults=2, moves=True)
    assert result.violations == ()
    assert result.counters["upgrades"] or result.counters["moves"]
