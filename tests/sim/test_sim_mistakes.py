"""An operator's mistakes as drawn faults, and that the runs notice when the defences are gone."""

import pytest

from raftq.log.host import copy_guard, generations
from raftq.sim.operators.mistakes import MISTAKES
from raftq.sim.simulation import simulate

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize(("seed", "kind"), list(enumerate(MISTAKES[:4])))
def test_each_mistake_loses_nothing(seed, kind):
    kinds = [kind, "jump_all"][: 1 + seed % 2]
    for tried in range(seed, seed + 40, 4):  # A seed may draw only jumps of the clocks.
        result = simulate(tried, nodes=3, faults=2, kinds=kinds)
        assert result.violations == ()
        if f"fault {kind}" in result.counters:
            return
    pytest.fail(f"no seed draws {kind}")


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(300))
def test_drawn_mistakes_on_one_to_five_nodes(seed):
    assert simulate(seed, faults=3, kinds=MISTAKES).violations == ()


def first_violation(kind):
    runs = (simulate(seed, nodes=3, faults=1, kinds=[kind]) for seed in range(20))
    return next(each.violations[0] for each in runs if each.violations)


def test_a_rollback_that_goes_unnoticed_is_a_violation(monkeypatch):
    monkeypatch.setattr(generations, "history_includes", lambda *_: True)
    assert "was not refused" in first_violation("roll_back")


def test_a_rival_that_keeps_running_is_a_violation(monkeypatch):
    monkeypatch.setattr(copy_guard, "is_rival_shown_by", lambda *_: False)
    assert "to await replacement" in first_violation("wipe")
