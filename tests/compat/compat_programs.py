"""`python compat_programs.py RULE...` runs seeds of the simulated programs until each rule has been violated.

It prints the first seed for each rule, as JSON.
"""

import json
import sys

from raftq.sim.program_scenario import ProgramPlan, run_programs
from raftq.sim.programs.activities import ACTIVITIES, hold

SEEDS_MAX = 60


def search(rules):
    # Release 0.8.0 has no `is_lost`.
    plan = ProgramPlan(activities=tuple(each for each in ACTIVITIES if each is not hold))
    first_seeds = {}
    for seed in range(1, SEEDS_MAX + 1):
        for violation in run_programs(seed, plan).violations:
            first_seeds.setdefault(violation.partition(":")[0], seed)
        if first_seeds.keys() >= rules:
            break
    return first_seeds


if __name__ == "__main__":
    print(json.dumps(search(set(sys.argv[1:]))))
