"""Calls end in failover time while a fast, connected majority exists, and only then must they."""

import pytest

from raftq.sim.checks.call_bounds import ClusterSituation, Hosts, MajorityBound
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.failover_mode import run_failover


def overdue_after(faults_at, groups=("123",)):
    """When a call that begins at 0 s and never ends is reported. "1" is a node, "1c" a link."""
    bound = MajorityBound()

    def observe(now):
        faults = frozenset(map(Hosts, faults_at(now).split()))
        voters = frozenset(map(Hosts, groups))
        bound.observe(ClusterSituation(Hosts("".join(groups)), "c", voters, faults), now)

    observe(-10)
    with bound.call("send", 0):
        for now in range(30):
            try:
                observe(now)
            except ViolationError:
                return now - 1
    return None


@pytest.mark.parametrize("faults", ["", "1", "12", "12 13", "1c", "1 12 13 1c"])
def test_a_faulty_minority_excuses_nothing(faults):
    assert overdue_after(lambda _: faults) == 2


@pytest.mark.parametrize("faults", ["1 2", "1 23", "12 13 23", "c", "1c 2c"])
def test_without_a_majority_there_is_no_bound(faults):
    assert overdue_after(lambda _: faults) is None


def test_a_majority_has_a_quorum_of_every_group():
    assert overdue_after(lambda _: "1 2", ("12345", "123")) is None
    assert overdue_after(lambda _: "1 4", ("12345", "123")) == 2


def test_a_node_that_keeps_failing_restarts_the_time_once():
    assert overdue_after(lambda now: "1" * (now % 2)) == 1 + 2


def test_a_new_majority_and_a_new_partial_cut_get_time():
    assert overdue_after(lambda now: "1 2" if now < 10 else "1") == 10 + 3
    assert overdue_after(lambda now: "12" if now >= 0 else "") == 5
    assert overdue_after(lambda now: "12 13" if now >= 0 else "") == 2


@pytest.mark.simulation
@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(2, 14))
def test_a_seed_is_clean(seed):
    result = run_failover(seed)
    assert result.violations == ()
    assert result.counters["probes during faults"] > 0
