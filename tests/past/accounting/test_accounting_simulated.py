"""The audits find nothing in what simulated clusters commit under faults, wherever the intervals end."""

from functools import partial

import pytest
from support.books import apply_commands, audit_simulation, audited, recorded_states

from raftq.past.accounting.stretches import History
from raftq.sim.copy_scenario import run_copies
from raftq.sim.failover_mode import run_failover
from raftq.sim.simulation import simulate

SHORT = {"nodes": 3, "seconds": 8, "operations": 300, "faults": 6}


def check(simulation):
    result, (whole, in_intervals) = audit_simulation(simulation, lengths=(10**9, 211))
    findings, balances = whole
    assert result.is_clean
    assert findings == []
    assert in_intervals == whole
    assert sum(each.acknowledged for each in balances) > 0
    assert not any(each.unexplained or each.unchecked < 0 for each in balances)


@pytest.mark.simulation
def test_moved_partitions_are_accounted_for():
    check(partial(simulate, 2, moves=True, **SHORT))


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 61))
def test_full_runs_with_all_features_are_accounted_for(seed):
    check(partial(simulate, seed, moves=seed % 3 == 1, limits=seed % 3 == 2))


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 11))
def test_failovers_are_accounted_for(seed):
    check(partial(run_failover, seed))


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 21))
def test_restores_standbys_and_recoveries_are_accounted_for(seed):
    with recorded_states() as logs:
        assert run_copies(seed).is_clean
    balances = []
    for start, entries in logs:
        findings, stretches = audited(entries, 97, start=start, apply=apply_commands)
        assert findings == []
        balances += History(stretches).balances({})
    assert sum(each.stored for each in balances) > 0
    assert not any(each.unexplained or each.unchecked < 0 for each in balances)
