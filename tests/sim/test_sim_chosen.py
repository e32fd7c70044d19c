"""Runs with skips and redeliveries reach what they are meant to judge, and find wrong ones."""

import pytest

from raftq.broker.queue.administration import chosen_messages
from raftq.broker.queue.state.in_flight import DeliveryMarks
from raftq.sim.checks.feature_coverage import ON_A_COPY
from raftq.sim.deployment.cluster_setup import ClusterSetup
from raftq.sim.feature_mix import FeatureMix, draw_feature_mix
from raftq.sim.simulation import SimPlan, run_plan

pytestmark = pytest.mark.simulation


def short_run(seed=1):
    mix = FeatureMix(None, None, has_filters=True, changes_filters=True, has_chosen_messages=True)
    setup = ClusterSetup(has_users=True)
    return run_plan(seed, SimPlan(1, 20, 100, faults=0, features=(), setup=setup, mix=mix))


def test_a_campaign_has_them_with_every_kind_of_copy():
    mixes = [each for each in map(draw_feature_mix, range(1, 401)) if each.has_chosen_messages]
    assert {each.action for each in mixes} >= set(ON_A_COPY)


def test_a_run_skips_and_redelivers_without_a_violation():
    result = short_run()
    assert result.violations == ()
    assert all(result.counters[f"chosen messages {each}"] for each in ("skipped", "redelivered", "after_delivery"))


@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        (chosen_messages, "is_unfinished", lambda *_: False),
        (chosen_messages, "_give_again", lambda *_: None),
        (DeliveryMarks, "with_skipped", lambda marks, _: marks),
    ],
)
def test_a_planted_bug_is_found(owner, name, bug, monkeypatch):
    monkeypatch.setattr(owner, name, bug)
    assert any(short_run(seed).violations for seed in range(1, 6))
