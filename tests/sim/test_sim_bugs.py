"""The checkers find deliberate bugs.

Each bug's scenario runs with successive seeds until it fails, so no test depends on one trace.
"""

import re

import pytest

from raftq.sim.bugs import BUGS, run_bug
from raftq.sim.checks.replication import Durability
from raftq.sim.faults.mutations import MUTATIONS, planted
from raftq.sim.progress.conditions import Conditions

SEEDS_MAX = 30
"""The weakest scenarios find their bug with about one seed in three."""

FIRST_SEEDS = {
    "failures-pass-for-slowness": 5,
    "older-replies-counted": 19,
    "recovered-tail-not-synced": 3,
}
"""Where to begin in costly scenarios. This only saves time."""

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(400)]


def first_failing_seed(name):
    first = FIRST_SEEDS.get(name, 1)
    for seed in range(first, first + SEEDS_MAX):
        found = " ".join(run_bug(name, seed).violations)
        # A mutation that no longer fits the code it wraps crashes, which proves nothing.
        assert not re.search("TypeError|AttributeError", found)
        if found:
            return seed
    return None


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name):
    assert first_failing_seed(name) is not None


@pytest.mark.parametrize("name", [name for name in BUGS if isinstance(BUGS[name], Conditions)])
def test_the_conditions_of_a_progress_bug_are_clean_without_it(name):
    assert run_bug(name, 1, inject=False).violations == ()


@pytest.mark.soak
@pytest.mark.parametrize("name", BUGS)
def test_the_seed_that_finds_a_bug_is_clean_without_it(name):
    seed = first_failing_seed(name)
    assert seed is not None
    assert run_bug(name, seed, inject=False).violations == ()


@pytest.mark.soak
@pytest.mark.parametrize("name", ["ack-before-fsync", "vote-not-synced"])
def test_data_loss_is_found_without_the_durability_checker(name, monkeypatch):
    """Durability sees a broken rule at once; the other checkers must see its consequences."""
    for rule in ("acknowledged", "voted", "restored"):
        monkeypatch.setattr(Durability, rule, lambda *_, **__: None)
    assert first_failing_seed(name) is not None


@pytest.mark.parametrize("name", MUTATIONS)
def test_a_mutation_is_removed_even_after_an_error(name):
    def targets():
        return [vars(wrap.owner)[wrap.name] for wrap in MUTATIONS[name]]

    originals = targets()

    @planted(name)
    def fail():
        assert not set(targets()) & set(originals)
        raise RuntimeError

    with pytest.raises(RuntimeError):
        fail()
    assert targets() == originals
