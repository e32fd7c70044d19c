"""Random worlds whose groups change: the core survives them, and mistakes in counting are found."""

from collections import Counter

import pytest
from raft_harness import Violated
from raft_membership_explorer import KINDS, ChangingExplorer

from raftq.log.raft import RefusalReason
from raftq.sim.faults.mutations import planted

SPLITS = {
    "kinds": ("join", "promote", "promote", "promote", "remove"),
    "crash_some": 0, "lose_message": 0, "cut_some": 0, "compact_some": 0, "transfer_some": 0,
    "read_some": 0, "break_link": 0, "repeat_message": 0, "cut_leader": 0, "split_some": 0,
    "split_change": 10, "change_some": 20, "heal_some": 1, "sync_some": 100, "pass_time": 60,
}  # fmt: skip
"""Calm but for splits: a leader changes the group while it hears only some of it."""


@pytest.mark.campaign("seeds")
@pytest.mark.parametrize("seeds", [range(10), range(10, 30)], ids=["first", "more"])
@pytest.mark.parametrize("size", [1, 2, 3, 4, pytest.param(5, marks=pytest.mark.soak)])
def test_changing_groups_survive_random_worlds(size, seeds):
    for seed in seeds:
        ChangingExplorer(size, seed).run()


@pytest.mark.campaign("seeds")
@pytest.mark.parametrize("seeds", [range(4), range(4, 12)], ids=["first", "more"])
@pytest.mark.parametrize("size", [2, 3, 4])
def test_changing_groups_survive_splits(size, seeds):
    for seed in seeds:
        ChangingExplorer(size, seed, **SPLITS).run()


def test_worlds_change_in_every_way():
    runs = [ChangingExplorer(3, seed).run() for seed in range(500, 530)]
    changes = sum((run.changes for run in runs), Counter())
    refusals = sum((run.refusals for run in runs), Counter())
    assert set(changes) == set(KINDS) - {"reuse"}
    assert sum(changes.values()) > 150
    assert {
        RefusalReason.NO_OP_PENDING, RefusalReason.IN_PROGRESS, RefusalReason.NOT_CAUGHT_UP, RefusalReason.TRANSFERRING,
        RefusalReason.ID_USED,
    } <= set(refusals)  # fmt: skip


def test_same_seed_same_changing_world():
    first, second = (ChangingExplorer(3, 7).run() for _ in range(2))
    assert first.committed == second.committed
    assert first.changes == second.changes


def assert_is_found(switch, complaint, *, promises):
    """Some seed must end with this complaint. Others do not count: the mistake has several effects."""
    others = []
    for seed in range(200):
        try:
            with planted(switch):
                ChangingExplorer(3, seed, promises=promises).run()
        except Violated as violated:
            if complaint in str(violated):
                return
            others.append(str(violated))
    pytest.fail(f"no seed complains that {complaint!r}; the others were {others}")


@pytest.mark.parametrize("switch", ["new_half_counted", "learners_counted", "membership_when_committed"])
def test_wrong_majorities_are_seen_as_they_are_counted(switch):
    assert_is_found(switch, "is committed on", promises=True)


def test_a_configuration_that_waits_for_its_commit_stalls_a_group():
    """The harm of the other mistakes is rare, so `test_raft_membership_scenarios.py` builds it."""
    assert_is_found("membership_when_committed", "no agreement within", promises=False)
