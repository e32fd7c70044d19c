"""The mishaps that only `--backups` and `--appends` draw take place, and their checks can fail."""

import pytest

from raftq.sim.backups import copy_operator
from raftq.sim.backups.copy_operator import (
    BACK_UP_STANDBY,
    FAULTY_TARGET,
    FURTHER_MISHAPS,
    LIVE_MIRROR,
    OLDER_BACKUP,
    OUTLAST_FAULTS,
)
from raftq.sim.checks.feature_coverage import APPENDS, PIPELINE, PROMOTION, RESTORE
from raftq.sim.deployment.cluster_setup import OPEN
from raftq.sim.feature_mix import FeatureMix, draw_feature_mix, draw_focused_feature_mix
from raftq.sim.simulation import SimPlan, run_plan
from raftq.sim.workloads import append_load
from raftq.sim.workloads.append_load import CRASH_IN_BURSTS

pytestmark = pytest.mark.simulation


def short_run(workload, action, *mishaps, faults=0):
    crossing = FeatureMix(workload, action, mishaps, is_thorough=True)
    return run_plan(1, SimPlan(3, 5, 10, faults, setup=OPEN, groups=1, mix=crossing))


def test_only_the_flags_draw_the_further_mishaps():
    further, seeds = {*FURTHER_MISHAPS, CRASH_IN_BURSTS}, range(1, 21)
    assert not any(further.intersection(draw_feature_mix(seed).mishaps) for seed in seeds)
    drawn = [draw_focused_feature_mix(seed, each) for seed in seeds for each in (APPENDS, PIPELINE)]
    assert further <= {mishap for each in drawn for mishap in each.mishaps}
    assert all(each.is_thorough for each in drawn)


@pytest.mark.soak
def test_an_older_backup_is_restored_after_a_prune_into_a_cluster_with_faults():
    result = short_run(PIPELINE, RESTORE, OLDER_BACKUP, FAULTY_TARGET)
    assert result.violations == ()
    assert result.counters["backups pruned"] == 1
    assert result.counters["restores of older backups"] == 1
    assert result.counters["faults in restores"] >= 1
    assert result.counters["operation back_up"] >= 3
    assert result.counters["operation restore"] == 1
    assert result.counters["copies checked"] == 3


@pytest.mark.soak
def test_a_standby_is_backed_up_and_promoted_beside_its_mirror():
    result = short_run(None, PROMOTION, BACK_UP_STANDBY, LIVE_MIRROR)
    assert result.violations == ()
    assert result.counters["promotions beside a mirror"] == 1
    assert result.counters["operation back_up_standby"] == result.counters["operation promote"] == 1


def test_a_leader_crashes_in_a_burst_of_appends(monkeypatch):
    monkeypatch.setattr(append_load, "CRASH_ONE_IN", 1)
    result = short_run(APPENDS, None, CRASH_IN_BURSTS)
    assert result.violations == ()
    assert result.counters["crashes in bursts"] >= 1


@pytest.mark.soak
@pytest.mark.parametrize(
    ("action", "what", "bound"),
    [(RESTORE, "a backup", "BACKUP_SECONDS_MAX"), (PROMOTION, "the standby to catch up", "CATCH_UP_SECONDS_MAX")],
)
def test_copying_keeps_its_bound_after_drawn_faults(monkeypatch, action, what, bound):
    result = short_run(PIPELINE, action, OUTLAST_FAULTS, faults=3)
    assert result.violations == ()
    assert result.counters["faults"] == 3
    monkeypatch.setattr(copy_operator, bound, result.counters[f"milliseconds for {what}"] / 2_000)
    [violation] = short_run(PIPELINE, action, OUTLAST_FAULTS, faults=3).violations
    assert violation.endswith(f"waiting for {what}")
