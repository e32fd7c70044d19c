"""`python sim_seed.py SEED...` prints the trace hash of each seed's small run, and its violations."""

import sys

from raftq.sim.simulation import simulate

SHORT = {"seconds": 12, "operations": 1_000}
"""A run that leaves time for more of them."""

if __name__ == "__main__":
    for seed in map(int, sys.argv[1:]):
        result = simulate(seed, nodes=3, seconds=8, operations=300)
        print(seed, result.trace_hash, result.counters["callbacks"], result.violations)
