"""Cancelling ready messages beside consumers, through faults, moves, folding and an upgrade."""

import pytest

from raftq.limits import FEATURE_LEVEL
from raftq.sim.deployment.setup import Setup
from raftq.sim.run import Plan, run_plan
from raftq.sim.workloads.queues import READY_CANCELS
from raftq.sim.workloads.workload import Workload

pytestmark = pytest.mark.simulation

COMPANIONS = (
    ("keys", "failures"),
    ("sqs", "failures", "delays"),
    ("log", "lifetimes", "delays"),
    ("limits", "ids", "priorities"),
    ("times",),
)


def count_cancelled(seed, monkeypatch, **options):
    """Run a seed, and return how many messages a client saw cancelled."""
    seen, check = [], Workload.check_cancelled

    def watched(workload, queue, count, statuses):
        seen.extend(each for each in statuses if each.reason == "cancelled")
        check(workload, queue, count, statuses)

    features = (READY_CANCELS, *COMPANIONS[seed % len(COMPANIONS)])
    plan = Plan(nodes=3, features=features, moves=True, old_messages=True, **options)
    with monkeypatch.context() as patch:
        patch.setattr(Workload, "check_cancelled", watched)
        assert run_plan(seed, plan).violations == ()
    return len(seen)


def test_a_short_run(monkeypatch):
    options = {"seconds": 4, "operations": 120, "faults": 0, "setup": Setup(level=FEATURE_LEVEL)}
    assert any(count_cancelled(seed, monkeypatch, **options) for seed in range(10))


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(20))
def test_a_run(seed, monkeypatch):
    count_cancelled(seed, monkeypatch)
