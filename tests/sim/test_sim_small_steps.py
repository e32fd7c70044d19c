"""The simulator with every delivery stored in chunks, and ticks and releases of a few spans each."""

import pytest

from raftq.broker.queue.administration import operations, tick
from raftq.broker.queue.consuming import checked_sources, session_commands
from raftq.broker.queue.state import deliveries
from raftq.broker.queue.structures import packed_rows
from raftq.sim.simulation import SimPlan, run_plan

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 40))])
def test_small_steps_break_no_guarantee(seed, monkeypatch):
    monkeypatch.setattr(packed_rows, "CHUNK_ROWS", 8)
    monkeypatch.setattr(deliveries, "CROWDED", 0)
    monkeypatch.setattr(deliveries, "LOOSE_ROWS", 2)
    monkeypatch.setattr(deliveries, "LOOSE_SPANS", 2)
    monkeypatch.setattr(tick, "STEP_WORK", 4)
    monkeypatch.setattr(session_commands, "REQUEUE_WORK", 2)
    monkeypatch.setattr(operations, "SORTED_AT_ONCE", 2)
    monkeypatch.setattr(checked_sources, "EXPIRED_SPANS_MAX", 2)
    assert run_plan(seed, SimPlan(nodes=3, seconds=8, operations=300, faults=2)).violations == ()
