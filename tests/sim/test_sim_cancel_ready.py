"""Cancelling ready messages beside consumers, through faults, moves, folding and an upgrade."""

import pytest

from raftq.limits import FEATURE_LEVEL
from raftq.sim.checks.queue_model import QueueModel
from raftq.sim.deployment.setup import Setup
from raftq.sim.run import Plan, run_plan
from raftq.sim.workloads.producing import DelayedSender

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(400)]

COMPANIONS = (("keys", "failures"), ("sqs", "failures"), ("log", "lifetimes"), ("limits", "ids"))


def count_judged(seed, monkeypatch, **options):
    """Run a seed, and return how many cancels of ready messages the model has judged."""
    judged, judge = [], QueueModel._cancel

    def watched(model, meta, command, reply):
        judged.append(command.ready)
        judge(model, meta, command, reply)

    monkeypatch.setattr(QueueModel, "_cancel", watched)
    monkeypatch.setattr(DelayedSender, "share", 0.3)
    features = ("delays", *COMPANIONS[seed % len(COMPANIONS)])
    plan = Plan(nodes=3, features=features, moves=True, old_messages=True, **options)
    assert run_plan(seed, plan).violations == ()
    return sum(judged)


def test_a_short_run(monkeypatch):
    options = {"seconds": 20, "operations": 250, "faults": 1, "setup": Setup(level=FEATURE_LEVEL)}
    assert any(count_judged(seed, monkeypatch, **options) for seed in range(4))


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(16))
def test_a_run(seed, monkeypatch):
    count_judged(seed, monkeypatch)
