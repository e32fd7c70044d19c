"""Runs with wakes reach what they are meant to judge, and find a wrong wake."""

import pytest

from raftq.broker.queue.administration import chosen_messages
from raftq.sim.checks.feature_coverage import ON_A_COPY, WAKING, CoveragePair
from raftq.sim.deployment.cluster_setup import ClusterSetup
from raftq.sim.feature_mix import WORKLOAD_TURNS, FeatureMix, draw_feature_mix
from raftq.sim.refused_combinations import refused_among
from raftq.sim.simulation import SimPlan, run_plan

pytestmark = pytest.mark.simulation


def short_run():
    crossing = FeatureMix(None, None, has_wakes=True)
    setup = ClusterSetup(has_users=True)
    return run_plan(1, SimPlan(1, 6, 200, faults=0, features=("delays",), setup=setup, mix=crossing))


def test_a_campaign_has_wakes_with_every_workload_and_action():
    crossings = [each for each in map(draw_feature_mix, range(1, 401)) if each.has_wakes]
    assert {each.workload for each in crossings} == set(WORKLOAD_TURNS)
    assert {each.action for each in crossings} >= set(ON_A_COPY)


def test_only_the_options_of_sqs_and_of_timestamp_order_count_as_refused():
    pairs = [CoveragePair(name, WAKING) for name in ("semantics", "reorder_window", "ordering", "fair")]
    assert refused_among(pairs) == set(pairs[:2])


def test_an_early_delivery_is_no_violation_after_a_wake():
    result = short_run()
    assert result.violations == ()
    assert any(each.action == WAKING for each in result.pairs)


def test_a_wake_that_does_nothing_is_found(monkeypatch):
    monkeypatch.setattr(chosen_messages, "_take_scheduled", lambda *_: [])
    monkeypatch.setattr(chosen_messages, "_wake_retries", lambda *_: [])
    [found] = short_run().violations
    assert "has left offset" in found
