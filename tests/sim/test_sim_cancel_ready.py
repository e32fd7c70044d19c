"""Cancelling ready messages and asking for statuses beside consumers, through faults, moves, folding and an upgrade."""

import pytest

from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.server.admin import message_status
from raftq.broker.server.handlers.awaited_messages import AwaitedMessages
from raftq.sim.checks.feature_coverage import ON_A_COPY
from raftq.sim.checks.status_checks import CANCELLED, CHECKED, FOLDED, WOKEN
from raftq.sim.deployment.cluster_setup import ClusterSetup, draw_setup
from raftq.sim.feature_mix import draw_feature_mix
from raftq.sim.simulation import SimPlan, has_ready_cancels, run_plan, simulate
from raftq.sim.workloads.queue_plans import READY_CANCELS

pytestmark = pytest.mark.simulation

COMPANIONS = (
    ("keys", "failures"),
    ("sqs", "failures", "delays"),
    ("log", "lifetimes", "delays"),
    ("limits", "ids", "priorities"),
    ("times",),
)
SHORT = {"seconds": 4, "operations": 120, "faults": 0, "setup": ClusterSetup(level=FEATURE_LEVEL)}


def run(seed, **options):
    features = (READY_CANCELS, *COMPANIONS[seed % len(COMPANIONS)])
    plan = SimPlan(nodes=3, features=features, moves=True, old_messages=True, **options)
    return run_plan(seed, plan)


def counters_of(result):
    assert result.violations == ()
    return result.counters


def test_a_short_run():
    runs = (counters_of(run(seed, **SHORT)) for seed in range(10))
    assert any(0 < counters.get(CANCELLED, 0) < counters.get(CHECKED, 0) for counters in runs)


def test_an_outdated_status_is_a_violation(monkeypatch):
    current, first_answers = message_status.statuses, {}

    def outdated(partition, subscription, offsets):
        found = zip(offsets, current(partition, subscription, offsets), strict=True)
        return [first_answers.setdefault((partition.queue, at), status) for at, status in found]

    monkeypatch.setattr(message_status, "statuses", outdated)
    plan = SimPlan(nodes=1, groups=1, features=(READY_CANCELS,), **SHORT)
    for seed in range(10):
        first_answers.clear()
        if "but during the call it had" in " ".join(run_plan(seed, plan).violations):
            return
    pytest.fail("no run has noticed it")


def test_waiters_are_woken_and_one_that_is_not_is_a_violation(monkeypatch):
    plan = SimPlan(nodes=1, groups=1, features=(READY_CANCELS,), **SHORT)
    assert any(counters_of(run_plan(seed, plan)).get(WOKEN) for seed in range(10))
    monkeypatch.setattr(AwaitedMessages, "_compare", lambda *_: None)
    assert any("has not woken" in " ".join(run_plan(seed, plan).violations) for seed in range(10))


def test_a_campaign_draws_them_with_every_copy_and_with_upgrades():
    seeds = filter(has_ready_cancels, range(1, 301))
    met = {(draw_feature_mix(seed).action, draw_setup(seed).needs_upgrade) for seed in seeds}
    assert met >= {(action, upgrades) for action in ON_A_COPY for upgrades in (False, True)}


@pytest.mark.soak
def test_an_ordinary_seed_cancels_and_asks_about_folded_messages():
    runs = (counters_of(simulate(seed)) for seed in filter(has_ready_cancels, range(1, 100)))
    assert any(counters.get(CANCELLED) and counters[FOLDED] for counters in runs)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(20))
def test_a_run(seed):
    assert counters_of(run(seed))[CHECKED]
