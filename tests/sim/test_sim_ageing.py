"""Files and objects level off under churn. `test_sim_bugs.py` shows that the check names what does not."""

import pytest

from raftq.sim.ageing import AgeingPlan, ProcessSizes, growing, run_ageing


@pytest.mark.simulation
def test_nothing_keeps_growing():
    plan = AgeingPlan(has_users=True, rounds=24)
    assert run_ageing(2, plan).violations == ()


def test_a_leak_is_told_from_a_cache_and_a_log():
    history = [ProcessSizes() for _ in range(32)]
    for age, sizes in enumerate(history):
        rows = [0] * age
        roots = {"cache": rows[:20], "log": rows[: age % 11], "buffer": bytes(16 * age)}
        sizes.add_objects(roots | {"closure": lambda rows=rows: rows})
    assert growing(history) == {"buffer": 2, "closure": 1}
