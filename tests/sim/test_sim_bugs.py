"""Each deliberate bug is found by the checker that is meant to find it.

Each bug's scenario runs with successive seeds until then, so no test depends on one trace.
"""

import re
from dataclasses import replace

import pytest

from raftq.log.raft import Raft
from raftq.sim.bugs import BUGS, KNOWN_BUGS, Bug, run_bug
from raftq.sim.checks.redundancy import Redundancy
from raftq.sim.checks.replicated_log import CommitQuorum, Durability, LogAgreement
from raftq.sim.faults.mutations import MUTATIONS, planted
from raftq.sim.progress.conditions import Conditions

SEEDS_MAX = 30
"""Most scenarios find their bug with the first seed. With one seed in two, all would miss once in 10^9."""

SAME_CHECKER_AS = {
    "client-keeps-queues": "node-keeps-queues",
    "columns-not-folded": "node-keeps-queues",
    "completion-for-other-file": "recovered-tail-not-synced",
    "duplicate-answered-early": "no-dedup",
    "failed-sync-repeated": "recovered-tail-not-synced",
    "failures-pass-for-slowness": "no-tunnels",
    "fixed-attempt-limit": "upload-not-reported",
    "incomplete-leads": "kept-file-unsynced",
    "key-read-not-confirmed": "conflict-not-confirmed",
    "last-copy-pruned": "prune-needs-space",
    "older-replies-counted": "answered-before-commit",
    "own-pause-blames-peers": "no-tunnels",
    "slot-not-counted": "refill-on-election",
    "subscribed-in-part": "polls-are-no-use",
}
"""Costly bugs, which are soak tests, each with a cheaper bug that proves the same checker."""

pytestmark = pytest.mark.simulation


def assert_is_found(name, bug):
    """Return the first seed whose run has the expected violation.

    A bug may cause other harm before its checker sees it. Such a seed does not count, and its run
    must be clean without the bug.
    """
    others = []
    for seed in range(1, 1 + SEEDS_MAX):
        result = run_bug(name, seed)
        if bug.is_found_in(result):
            return seed
        if result.violations:
            # A mutation that no longer fits the code it wraps crashes with one of these.
            assert not re.search("TypeError|AttributeError", " ".join(result.violations))
            unrelated = run_bug(name, seed, inject=False).violations
            assert not unrelated, f"seed {seed} fails without the bug"
            others += result.violations
    raise AssertionError(f"no violation matches {bug.expected!r}; the others were {others}")


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.soak if name in SAME_CHECKER_AS else ()) for name in KNOWN_BUGS]
)
@pytest.mark.end_to_end("answered-before-commit")
def test_a_planted_bug_is_found(name):
    assert_is_found(name, KNOWN_BUGS[name])


@pytest.fixture
def unrelated_crash(monkeypatch):
    def crash(_raft):
        raise KeyError("unrelated")

    monkeypatch.setattr(Raft, "ready", crash)


@pytest.mark.usefixtures("unrelated_crash")
def test_a_crash_with_nothing_planted_finds_no_bug():
    for name, bug in KNOWN_BUGS.items():
        result = run_bug(name, 1, inject=False)
        assert "KeyError" in " ".join(result.violations), name
        assert not bug.is_found_in(result), name


@pytest.mark.usefixtures("unrelated_crash")
def test_a_crash_fails_the_search():
    with pytest.raises(AssertionError, match="seed 1 fails without the bug"):
        assert_is_found("no-dedup", KNOWN_BUGS["no-dedup"])


def test_the_violation_of_another_checker_finds_no_bug():
    result = run_bug("vote-not-synced", 1)
    found = [name for name, bug in KNOWN_BUGS.items() if bug.is_found_in(result)]
    assert found == ["vote-not-synced"]


@pytest.mark.parametrize("expected", ["", ".*", "lost update|", ".*Error", "timed out"])
def test_a_bug_needs_an_expectation_that_tells_it_from_a_crash_or_a_hang(expected):
    with pytest.raises(ValueError, match="only the violation of one checker"):
        Bug(BUGS["lost-update"], expected)


@pytest.mark.parametrize("name", [name for name in BUGS if isinstance(BUGS[name], Conditions)])
def test_the_conditions_of_a_progress_bug_are_clean_without_it(name):
    assert run_bug(name, 1, inject=False).violations == ()


@pytest.mark.soak
@pytest.mark.parametrize("name", KNOWN_BUGS)
def test_the_seed_that_finds_a_bug_is_clean_without_it(name):
    seed = assert_is_found(name, KNOWN_BUGS[name])
    assert run_bug(name, seed, inject=False).violations == ()


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "consequence"),
    [
        ("ack-before-fsync", r"group \d+: .* (was committed in term|committed a different log)"),
        ("vote-not-synced", "two leaders in term"),
    ],
)
def test_data_loss_is_found_without_the_durability_checker(name, consequence, monkeypatch):
    """Durability sees a broken rule at once; the other checkers must see its consequences."""
    for rule in ("acknowledged", "voted", "restored"):
        monkeypatch.setattr(Durability, rule, lambda *_, **__: None)
    # It counts the acknowledgements that Durability records, so it would now reject every commit.
    monkeypatch.setattr(CommitQuorum, "committed", lambda *_, **__: None)
    monkeypatch.setattr(Redundancy, "_demand", lambda *_, **__: None)
    # Log matching would end the run at a second leader's first entry, before its election is checked.
    monkeypatch.setattr(LogAgreement, "appended", lambda *_, **__: None)
    assert_is_found(name, replace(KNOWN_BUGS[name], expected=consequence))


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
