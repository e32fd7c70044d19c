"""The simulator's workload of expiring queues passes, and finds a queue that expires too soon or never."""

import pytest

from raftq.broker.server.controller.queue_expiry import QueueExpiry
from raftq.broker.server.subscriptions.use_records import QueueUse
from raftq.sim.deployment.cluster_setup import ClusterSetup
from raftq.sim.feature_mix import FeatureMix
from raftq.sim.simulation import SimPlan, run_plan

PLAN = SimPlan(1, 40, 5, faults=0, setup=ClusterSetup(), mix=FeatureMix(None, None))


def test_queues_are_used_and_expire():
    result = run_plan(1, PLAN)
    assert result.violations == ()
    assert result.counters["uses of expiring queues"] > 5
    assert result.counters["expired queues"] > 0


@pytest.mark.parametrize(
    ("owner", "method", "result", "violation"),
    [
        (QueueUse, "note", False, "has expired although it was in use"),
        (QueueExpiry, "_is_held", True, "an unused queue is still there"),
    ],
)
def test_a_planted_bug_is_found(monkeypatch, owner, method, result, violation):
    monkeypatch.setattr(owner, method, lambda *_: result)
    assert any(violation in str(run_plan(seed, PLAN).violations) for seed in range(1, 6))
