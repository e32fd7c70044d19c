"""Runs whose redrives, purges and retries take many small steps and chunks pass the simulator's checks."""

import pytest

from raftq.broker.queue.state import operation_progress, retries
from raftq.broker.queue.structures import packed_rows
from raftq.sim.simulation import SimPlan, run_plan
from raftq.sim.workloads.consuming_workers import Redriver

pytestmark = pytest.mark.simulation

FEATURES = (("failures",), ("failures", "limits"), ("failures", "keys", "lifetimes"), ("failures", "sqs", "delays"))


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(24))
def test_a_run(seed, monkeypatch):
    monkeypatch.setattr(operation_progress, "STEP_SPANS", 2)
    monkeypatch.setattr(packed_rows, "CHUNK_ROWS", 2)
    monkeypatch.setattr(retries, "BEHIND_SPANS", 1)
    monkeypatch.setattr(Redriver, "share", 0.05)
    result = run_plan(seed, SimPlan(nodes=3, features=FEATURES[seed % len(FEATURES)]))
    assert result.violations == ()
