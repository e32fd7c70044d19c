"""Goal: no seed makes the real cluster lose, invent, double, reorder or diverge, or stay unavailable.

Method: whole runs (3 or 5 nodes, 12 virtual seconds, 1,000 client operations, 5 faults) of fixed
seeds: those that once failed, which stay in `regressions.txt` with what they found, and a few more.
`tools/simulate` runs as many as there is time for.
"""

import pathlib

import pytest
from sim_seed import SHORT

from raftq.sim.run import simulate

MORE = 6
REGRESSIONS = pathlib.Path(__file__).with_name("regressions.txt")

pytestmark = pytest.mark.simulation


def regressions():
    lines = REGRESSIONS.read_text().splitlines()
    return [int(line.split()[0]) for line in lines if line and not line.startswith("#")]


@pytest.mark.soak
@pytest.mark.parametrize("seed", sorted({*regressions(), *range(1, MORE + 1)}))
def test_a_seed_is_clean(seed):
    result = simulate(seed, **SHORT)
    assert result.violations == ()
    assert result.counters["operations"] >= SHORT["operations"]
    assert result.counters["faults"] == 5
