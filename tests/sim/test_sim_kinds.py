"""Goal: every kind of fault, in turn or alone and often, is survived; and snapshots, where they are small."""

import math

import pytest
from sim_seed import SHORT

from raftq.base.limits import SECOND
from raftq.log.host.tuning import Tuning
from raftq.sim import run
from raftq.sim.faults.plan import FURTHER_KINDS, KINDS, QUIET_SHARE, Fault
from raftq.sim.run import SimPlan, run_plan, simulate

FAULTS = 6
SMALL = {"nodes": 3, "seconds": 8, "operations": 300}
PARTS = 5
WARM_UP_US = 750_000
TURN_US = 1_500_000

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("part", range(PARTS))
def test_every_kind_in_turn_is_clean(part, monkeypatch):
    """The faults do not overlap, so each finds a free node."""
    kinds = list(KINDS)[part::PARTS]
    faults = [Fault(at=WARM_UP_US + turn * TURN_US, duration=TURN_US - 1, kind=kind) for turn, kind in enumerate(kinds)]
    monkeypatch.setattr(run, "draw_plan", lambda *_, **__: faults)
    last_end = faults[-1].at + TURN_US
    seconds = math.ceil(last_end * QUIET_SHARE / (QUIET_SHARE - 1) / SECOND)
    result = simulate(1 + part, nodes=3, seconds=seconds, operations=20 * seconds, kinds=kinds)
    assert result.violations == ()
    assert [kind for kind in kinds if f"fault {kind}" not in result.counters] == []


@pytest.mark.soak
@pytest.mark.parametrize("size", [SMALL, SHORT], ids=["small", "full"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_kind_alone_is_clean(kind, size):
    result = simulate(1, kinds=[kind], faults=FAULTS, **size)
    assert result.violations == ()
    assert result.counters["faults"] == FAULTS


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 9))
def test_a_node_outlasts_a_full_disk(seed):
    result = simulate(seed, kinds=["disk_full"], faults=FAULTS, table=True, **SHORT)
    assert result.violations == ()
    texts = [event.text for event in result.events]
    assert any(text.startswith("disk full node=") for text in texts), "no node raised the alarm"
    assert [text for text in texts if text.startswith("stops: ")] == []


def test_read_errors_and_corrupted_state_pass():
    kinds = [*FURTHER_KINDS, "kill"]
    missing = kinds
    for seed in range(3, 13):  # A fault needs an opportunity, which a short run may lack.
        result = simulate(seed, nodes=3, seconds=6, operations=50, faults=8, kinds=kinds)
        assert result.violations == ()
        missing = [kind for kind in missing if f"fault {kind}" not in result.counters]
        if not missing:
            break
    assert missing == []


@pytest.mark.end_to_end
def test_a_run_with_few_operations_drains_in_time():
    assert simulate(1, seconds=5, operations=20, kinds=["lose_disk"]).violations == ()


@pytest.mark.soak
@pytest.mark.parametrize("seed", [3, 4])
def test_a_replica_restored_from_a_snapshot_has_the_messages_too(seed):
    plan = SimPlan(kinds=("pause", "power_loss", "isolate_leader"), tuning=Tuning(snapshot_entries=50))
    assert run_plan(seed, plan).violations == ()
