"""Files and objects level off under churn, and the check names what does not."""

import pytest

from raftq.sim.ageing.run import AgeingPlan, run_ageing
from raftq.sim.ageing.sizes import Sizes, growing
from raftq.sim.bugs import run_bug

CULPRITS = {
    "release-stops-at-oldest": "group-1/",
    "columns-not-folded": "Column._values",
    "client-keeps-queues": "AsyncClient._producers",
    "node-keeps-queues": "Guard._allowed",
}


@pytest.mark.simulation
def test_nothing_keeps_growing():
    plan = AgeingPlan(has_users=True, rounds=24)
    assert run_ageing(2, plan).violations == ()


@pytest.mark.simulation
@pytest.mark.parametrize("bug", CULPRITS)
def test_a_violation_names_what_grows(bug):
    [violation] = run_bug(bug, 1).violations
    assert CULPRITS[bug] in violation


def test_a_leak_is_told_from_a_cache_and_a_log():
    history = [Sizes() for _ in range(32)]
    for age, sizes in enumerate(history):
        rows = [0] * age
        roots = {"cache": rows[:20], "log": rows[: age % 11], "buffer": bytes(16 * age)}
        sizes.add_objects(roots | {"closure": lambda rows=rows: rows})
    assert growing(history) == {"buffer": 2, "closure": 1}
