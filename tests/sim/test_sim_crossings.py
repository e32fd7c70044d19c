"""The main simulation crosses every queue option with every action, and knows which pairs it has judged."""

import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.base.queue_options import OPTIONS
from raftq.sim.bugs import KNOWN_BUGS
from raftq.sim.checks.committed_history import CommittedHistory, Window
from raftq.sim.checks.feature_coverage import (
    ACTIONS,
    APPENDS,
    LIMITS,
    ON_A_COPY,
    PIPELINE,
    RECOVERY,
    SAMPLES,
    UPGRADE,
    WORKLOADS,
    Coverage,
    CoveragePair,
)
from raftq.sim.checks.partition_locations import PartitionLocations
from raftq.sim.deployment.cluster_setup import ClusterSetup, draw_setup
from raftq.sim.faults.mutations import planted
from raftq.sim.feature_mix import FeatureMix, draw_feature_mix
from raftq.sim.refused_combinations import refused_among
from raftq.sim.simulation import SimPlan, run_plan, simulate
from raftq.sim.workloads.sample_queues import draw_options, smallest_with, values_of

pytestmark = pytest.mark.simulation


def test_every_option_is_drawn_in_many_seeds():
    draws = [draw_options(random.Random(seed), FEATURE_LEVEL) for seed in range(20)]
    counts = Counter(name for queues in draws for options in queues for name in options)
    assert [name for name in OPTIONS if counts[name] < 2] == []
    assert all(next(smallest_with(name), None) for name in OPTIONS)


def test_a_new_option_gets_values_and_a_row_without_a_change_of_the_simulator(monkeypatch):
    monkeypatch.setitem(OPTIONS, "new", replace(OPTIONS["backoff"], name="new"))
    assert values_of(OPTIONS["new"])
    assert {CoveragePair("new", action) for action in ACTIONS} <= set(Coverage().unjudged())


def test_a_campaign_meets_every_combination_several_times():
    seeds = range(1_000, 1_200)
    crossings = list(map(draw_feature_mix, seeds))
    for workload in APPENDS, PIPELINE, LIMITS:
        own = [each for each in crossings if each.workload == workload]
        assert sum(each.scales for each in own) >= 5
        assert all(sum(each.action == action for each in own) >= 4 for action in ON_A_COPY)
    setups = [(each.has_users, each.needs_upgrade) for each in map(draw_setup, seeds)]
    assert len({(each.action, setup) for each, setup in zip(crossings, setups, strict=True)}) == 16


def test_only_what_raftq_refuses_counts_as_refused():
    newer = [name for name, option in OPTIONS.items() if option.needs and not option.needs.at(LOWEST_LIVE_LEVEL)]
    assert "implicit_limit" in newer
    refused = {CoveragePair("dedicated", "move"), *(CoveragePair(name, UPGRADE) for name in newer)}
    others = {
        CoveragePair("dedicated", UPGRADE),
        CoveragePair("index_keys", UPGRADE),
        CoveragePair("index_keys", "move"),
        CoveragePair("fair", RECOVERY),
    }
    others |= {
        CoveragePair("delivery_burst", "move"),
        CoveragePair("encrypted", "move"),
        CoveragePair(APPENDS, UPGRADE),
    }
    assert refused_among(sorted(refused | others)) == refused


def test_a_copy_may_have_only_the_options_of_its_window():
    clock = SimpleNamespace(now=0)
    history = CommittedHistory(lambda: clock.now, PartitionLocations(), bytes)
    configs = [{"delivery_limit": limit} for limit in (1, 2, 3, 4)]
    for config in configs:
        queues = [SimpleNamespace(name="q", queue=1, groups=(1,), config=config)]
        users = SimpleNamespace(accounts={})
        history.metadata_changed(SimpleNamespace(groups=list, queues=queues.copy, directory=users))
        clock.now += 10
    assert history.original("q", Window(15, 25)).expected.configs == configs[1:3]


def test_an_upgrade_that_finds_the_level_raised_counts_for_nothing(monkeypatch):
    monkeypatch.setattr(ClusterSetup, "with_levels", lambda _, config, is_pinned: config)
    plan = SimPlan(1, 5, 5, faults=0, setup=ClusterSetup(level=LOWEST_LIVE_LEVEL), mix=FeatureMix(None, None))
    result = run_plan(1, plan)
    assert (result.violations, result.counters["upgrades"]) == ((), 1)
    assert UPGRADE not in {each.action for each in result.pairs}


def test_a_short_run_judges_a_recovered_copy_and_the_upgraded_primary():
    crossing = FeatureMix(APPENDS, RECOVERY)
    plan = SimPlan(3, 5, 30, faults=0, setup=ClusterSetup(has_users=True, level=LOWEST_LIVE_LEVEL), mix=crossing)
    result = run_plan(1, plan)
    assert result.violations == ()
    assert result.counters["copies checked"] == 3
    assert {CoveragePair(SAMPLES, RECOVERY), CoveragePair(SAMPLES, UPGRADE)} <= result.pairs
    assert sum(CoveragePair(name, RECOVERY) in result.pairs for name in OPTIONS) > 5
    assert sum(CoveragePair(name, UPGRADE) in result.pairs for name in OPTIONS) > 5
    assert not [each for each in result.pairs if each.action in {"move", "restore", "promotion"}]


@pytest.mark.soak
def test_an_ordinary_seed_finds_that_a_promoted_log_shows_skipped_batches():
    """`test_sim_bugs.py` finds it with a shorter run of the same kind."""
    promoting = [seed for seed in range(1, 40) if draw_feature_mix(seed).action == "promotion"]
    with planted("skipped_batches_visible"):
        results = map(simulate, promoting)
        assert any(map(KNOWN_BUGS["skipped-batches-visible"].is_found_in, results))


@pytest.mark.soak
def test_a_full_run_is_repeatable_although_it_encrypts():
    first = simulate(5)
    assert first == simulate(5)
    assert {each.subject for each in first.pairs} & set(WORKLOADS)
