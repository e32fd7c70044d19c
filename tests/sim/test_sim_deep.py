"""Queues that go beyond small bounds deliver in time and by priority, also after an upgrade and in a copy."""

import pytest

from raftq.base.limits import LOWEST_LIVE_LEVEL, MAX_SUBSCRIBE_RANGES
from raftq.broker.queue.administration import operations
from raftq.sim import small_bounds
from raftq.sim.bugs import KNOWN_BUGS
from raftq.sim.checks.delivery_progress import DeliveryProgress
from raftq.sim.checks.feature_coverage import DEEP, ON_A_COPY, RESTORE, UPGRADE, CoveragePair
from raftq.sim.deployment.cluster_setup import OPEN, ClusterSetup, draw_setup
from raftq.sim.faults.mutations import planted
from raftq.sim.feature_mix import WORKLOAD_TURNS, FeatureMix, draw_feature_mix, next_seed_for
from raftq.sim.simulation import SimPlan, run_plan, simulate
from raftq.sim.workloads.deep_load import DeepLoad

pytestmark = pytest.mark.simulation
SEEDS = range(1, 31)


def short_run(seed, action, setup=OPEN):
    crossing = FeatureMix(None, action, pace=1.0, is_deep=True)
    plan = SimPlan(nodes=1, seconds=5, operations=20, faults=0, setup=setup, mix=crossing)
    return run_plan(seed, plan)


def test_a_bound_is_replaced_where_it_was_imported_and_only_for_the_block():
    small = small_bounds.draw_small_bounds(1)
    assert max(small.values()) < small_bounds.BEYOND_BOUNDS
    with small_bounds.replaced(small):
        assert small["base.limits.MAX_SUBSCRIBE_RANGES"] == operations.MAX_SUBSCRIBE_RANGES
    assert operations.MAX_SUBSCRIBE_RANGES == MAX_SUBSCRIBE_RANGES


def test_a_campaign_has_deep_queues_with_every_workload_action_and_setup():
    crossings = {seed: draw_feature_mix(seed) for seed in range(1, 201)}
    deep = {seed: each for seed, each in crossings.items() if each.is_deep}
    assert {each.workload for each in deep.values()} == set(WORKLOAD_TURNS)
    assert len({(each.has_filters, each.scales) for each in deep.values()}) == 4
    for action in ON_A_COPY:
        setups = [draw_setup(seed) for seed, each in deep.items() if each.action == action]
        assert len({(each.has_users, each.needs_upgrade) for each in setups}) == 4
    assert next_seed_for(CoveragePair(DEEP, UPGRADE), 1) == min(deep)


@pytest.mark.campaign("action")
@pytest.mark.parametrize("action", ON_A_COPY)
def test_deep_queues_survive_an_upgrade_and_a_copy(action):
    judged = set()
    wanted = {CoveragePair(DEEP, UPGRADE), CoveragePair(DEEP, action)}
    for seed in SEEDS:
        result = short_run(seed, action, ClusterSetup(level=LOWEST_LIVE_LEVEL))
        assert result.violations == ()
        judged |= result.pairs
        if wanted <= judged:
            break
    assert wanted <= judged


@pytest.mark.soak
@pytest.mark.parametrize(
    ("mutation", "violation"),
    [("window_stalls_keys", "a subscription does not deliver"), ("urgent_not_scanned", "lower priorities went before")],
)
def test_a_copy_that_neglects_a_free_message_is_found(monkeypatch, mutation, violation):
    """The primary has the bug too, so its own checks are turned off."""
    monkeypatch.setattr(DeliveryProgress, "after_entry", lambda *_: None)
    monkeypatch.delattr(DeepLoad, "_check_end")
    with planted(mutation):
        found = (text for seed in SEEDS for text in short_run(seed, RESTORE).violations)
        assert any("the copy by restore" in text and violation in text for text in found)


@pytest.mark.soak
@pytest.mark.parametrize("name", ["window-stalls-keys", "urgent-not-scanned"])
def test_an_ordinary_seed_finds_a_neglected_message(name):
    with planted(name.replace("-", "_")):
        results = map(simulate, filter(small_bounds.is_deep, SEEDS))
        assert any(map(KNOWN_BUGS[name].is_found_in, results))
