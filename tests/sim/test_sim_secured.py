"""Half of the seeds have users, and half raise the feature level during the run."""

from unittest.mock import Mock

import pytest

from raftq.broker.server.admin import session_operations
from raftq.sim.deployment.cluster_setup import draw_setup
from raftq.sim.failover_mode import run_failover
from raftq.sim.simulation import simulate
from raftq.sim.workloads.main_workload import PERMISSIONS

TINY = {"nodes": 3, "seconds": 5, "operations": 100, "faults": 0}

pytestmark = pytest.mark.simulation


def test_four_successive_seeds_have_every_combination():
    for first in range(40):
        setups = [draw_setup(seed) for seed in range(first, first + 4)]
        assert len({(each.has_users, each.needs_upgrade) for each in setups}) == 4


def test_a_run_with_logins_and_an_upgrade_is_clean_and_repeatable():
    first, again = simulate(2, **TINY), simulate(2, **TINY)
    assert first.violations == ()
    assert first.counters["secured"] == first.counters["upgrades"] == 1
    assert first.trace_hash == again.trace_hash


def test_a_users_own_session_attaches_in_one_commit(monkeypatch):
    attach, claim = Mock(wraps=session_operations.commands.encode_attach), Mock(wraps=session_operations.encode_claim)
    monkeypatch.setattr(session_operations.commands, "encode_attach", attach)
    monkeypatch.setattr(session_operations, "encode_claim", claim)
    assert run_failover(4, ["power_loss_of_all"]).violations == ()
    assert (attach.called, claim.called) == (True, False)


def test_a_host_has_only_the_permissions_that_it_was_granted(monkeypatch):
    monkeypatch.setitem(PERMISSIONS, "c2", "receive")
    assert "AccessDenied" in simulate(4, **TINY).violations[0]
