"""Goal: no seed makes the real cluster lose, invent, double, reorder or diverge, or stay unavailable.

Method: whole runs (3 or 5 nodes, 12 virtual seconds, 1,000 client operations, 5 faults) of fixed
seeds. `tools/simulate` runs as many as there is time for.
"""

import pytest
from sim_seed import SHORT

from raftq.sim.simulation import simulate

pytestmark = pytest.mark.simulation


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 23))
def test_a_seed_is_clean(seed):
    result = simulate(seed, **SHORT)
    assert result.violations == ()
    assert result.counters["operations"] >= SHORT["operations"]
    assert result.counters["faults"] == 5
