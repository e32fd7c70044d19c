"""Runs with filters reach what they are meant to judge, and the simulator's matcher is right."""

import json
import random

import pytest

from raftq.base.filters import Exact, Matcher, encode_filter
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.broker.queue.producing import filtering
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.server.subscriptions import revisions
from raftq.past.accounting.queue_rules import wants
from raftq.sim.checks import feature_coverage
from raftq.sim.checks.feature_coverage import ON_A_COPY, CoveragePair
from raftq.sim.checks.partition_model import WANTED_BY_ALL
from raftq.sim.deployment.cluster_setup import ClusterSetup, draw_setup
from raftq.sim.feature_mix import WORKLOAD_TURNS, FeatureMix, draw_feature_mix, next_seed_for
from raftq.sim.simulation import SimPlan, run_plan
from raftq.sim.workloads.header_filters import draw_filter, draw_headers

pytestmark = pytest.mark.simulation


def short_run(action, setup, seed=1, *, changes=False):
    crossing = FeatureMix(None, action, pace=1.0, has_filters=True, changes_filters=changes)
    return run_plan(seed, SimPlan(1, 8, 50, faults=0, setup=setup, mix=crossing))


@pytest.mark.parametrize(
    ("value", "matching", "others"),
    [
        ("a.*", ["a.b", "a."], ["a", "a.b.c", b"a.b"]),
        ("a.#.c", ["a.c", "a.c.c", "a...c"], ["a.c.b", "c"]),
        ("#", ["", "a.b"], [1]),
        (1, [1], [True, "1"]),
        (b"*", [b"*"], ["*", b"a"]),
        (Exact("*"), ["*"], ["a"]),
    ],
)
def test_the_model_follows_the_definition(value, matching, others):
    stored = json.loads(encode_filter({"type": value}))
    assert all(wants(stored, {"type": each}) for each in matching)
    assert not any(wants(stored, {"type": each}) for each in others)
    assert not wants(stored, {"other": matching[0]})


def test_drawn_filters_want_about_half_of_the_messages_and_both_matchers_agree():
    choose, matches = random.Random(1), 0
    for _ in range(1_000):
        given, headers = draw_filter(choose), draw_headers(choose)
        assert wants(given, WANTED_BY_ALL)
        assert wants(given, headers) == Matcher([encode_filter(given)]).match(headers)
        matches += wants(given, headers)
    assert 300 < matches < 700


def test_a_campaign_has_filters_with_every_workload_action_and_setup():
    seeds = [seed for seed in range(1, 201) if draw_feature_mix(seed).has_filters]
    assert {draw_feature_mix(seed).workload for seed in seeds} == set(WORKLOAD_TURNS)
    for action in ON_A_COPY:
        setups = [draw_setup(seed) for seed in seeds if draw_feature_mix(seed).action == action]
        assert len({(each.has_users, each.needs_upgrade) for each in setups}) == 4
    assert next_seed_for(CoveragePair("fair", feature_coverage.FILTERING), 12) == 14


@pytest.mark.parametrize("level", [LOWEST_LIVE_LEVEL, FEATURE_LEVEL])
def test_a_topic_has_every_effect(level):
    result = short_run(None, ClusterSetup(has_users=True, level=level))
    assert result.violations == ()
    assert result.counters["unmatched messages"]
    if level == FEATURE_LEVEL:
        assert not result.counters.get("foreign letters passed over")
    assert result.counters["calls denied in other subscriptions"]


def test_filtered_ranges_that_pile_up_are_found(monkeypatch):
    monkeypatch.setattr("raftq.sim.simulation.FILTERED_RANGES", (1,))
    monkeypatch.setattr(Subscription, "forget_filtered", lambda *_, **__: None)
    [found] = short_run(None, ClusterSetup()).violations
    assert "filtered ranges" in found


@pytest.mark.parametrize("action", ON_A_COPY)
def test_a_copy_keeps_its_filters(action):
    result = short_run(action, ClusterSetup(has_users=True))
    assert result.violations == ()
    assert CoveragePair(feature_coverage.FILTERS, action) in result.pairs
    assert any(each.action == feature_coverage.FILTERING for each in result.pairs)


@pytest.mark.parametrize(("wants_all", "violation"), [(True, "has delivered the unwanted"), (False, "lacks")])
@pytest.mark.soak
def test_a_copy_that_filters_wrongly_is_found(monkeypatch, wants_all, violation):
    """Only the check of a copy writes this body, so no queue model sees it."""
    masks_of = filtering.masks_of

    def wrong_masks(partition, header, body):
        if b"written" not in bytes(body):
            return masks_of(partition, header, body)
        subscriptions = enumerate(partition.subscriptions.values())
        mask = sum(1 << bit for bit, each in subscriptions if wants_all or not each.filter)
        return [mask] * header.count

    monkeypatch.setattr(filtering, "masks_of", wrong_masks)
    [found] = short_run(feature_coverage.RESTORE, ClusterSetup()).violations
    assert found.startswith("the backup of the copy by restore")
    assert violation in found


def test_filters_change_in_a_run_and_its_copy_keeps_them():
    result = short_run(feature_coverage.PROMOTION, ClusterSetup(has_users=True), changes=True)
    assert result.violations == ()
    assert CoveragePair(feature_coverage.CHANGED_FILTERS, feature_coverage.PROMOTION) in result.pairs
    assert any(each.action == feature_coverage.FILTER_CHANGE for each in result.pairs)


def test_a_change_that_misses_partitions_is_found(monkeypatch):
    change = revisions._change_filter

    def only_the_first(cluster, queue, behind, target, *, is_new):
        return change(cluster, queue, behind[:1], target, is_new=is_new)

    monkeypatch.setattr(revisions, "_change_filter", only_the_first)
    assert "a confirmed change is missing" in short_run(None, ClusterSetup(), changes=True).violations[0]
