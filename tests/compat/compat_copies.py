"""`python compat_copies.py RULE...` runs seeds of the simulated copies until each rule has been violated.

It prints the first seed for each rule, as JSON.
"""

import json
import sys

from raftq.sim.copy_scenario import run_copies

SEEDS_MAX = 120


def search(rules):
    first_seeds = {}
    for seed in range(1, SEEDS_MAX + 1):
        # Release 0.8.0 has no `accept_loss`, and cannot resend.
        for violation in run_copies(seed, accepts_loss=False, resends=False).violations:
            first_seeds.setdefault(violation.partition(":")[0], seed)
        if first_seeds.keys() >= rules:
            break
    return first_seeds


if __name__ == "__main__":
    print(json.dumps(search(set(sys.argv[1:]))))
