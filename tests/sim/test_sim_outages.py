"""One lost disk loses nothing, whatever outages came before; and the simulator's check of that reads the disks."""

import random

import pytest

from raftq.log.storage.segment import is_segment
from raftq.sim.checks.partition_model import PartitionModel
from raftq.sim.checks.redundancy import INSTALLS
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.faults.fault_plan import ROLLING_LOSS
from raftq.sim.outage_scenario import OUTAGE_PLANS, OutagePlan, run_outages
from raftq.sim.simulation import simulate

pytestmark = pytest.mark.simulation

NO_MAJORITY = "acknowledged messages are on no majority of disks"


@pytest.mark.parametrize("name", OUTAGE_PLANS)
def test_the_survivors_serve_the_backlog(name):
    for seed in range(1, 6):
        result = run_outages(seed, OUTAGE_PLANS[name])
        assert result.violations == ()
        assert bool(result.counters["passing releases"]) == OUTAGE_PLANS[name].is_passing
        if result.counters[INSTALLS] >= 3:  # One is for the replacement.
            return
    pytest.fail("in no run did both outages end with a snapshot")


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(2, 12))
@pytest.mark.parametrize("name", OUTAGE_PLANS)
def test_the_survivors_serve_the_backlog_whenever_the_disk_is_lost(name, seed):
    assert run_outages(seed, OUTAGE_PLANS[name]).violations == ()


def test_a_run_with_rolling_outages_loses_a_disk():
    result = simulate(1, nodes=3, seconds=8, operations=20, faults=1, kinds=[ROLLING_LOSS])
    assert result.violations == ()
    assert result.counters["disks lost"] == 1


def segments(disk):
    return [path for path in disk.paths() if "group-1/" in path and is_segment(path.split("/")[1])]


def remove_segments(disk):
    for path in segments(disk):
        disk.remove(path)


def after_backlog(act):
    """Call `act` with the cluster and its three disks, once each has a backlog. Return the violations."""

    async def scenario(stage):
        await stage.driver.pause(0.2, 0.2)
        act(stage.cluster, *(stage.cluster.machine(node).disk for node in stage.cluster.nodes))
        raise ViolationError("the end")

    return " ".join(run_outages(1, OutagePlan(scenario)).violations)


def test_one_replica_may_give_up_a_message_but_not_two():
    def act(cluster, first, second, _third):
        remove_segments(first)
        cluster.monitor.redundancy.check()
        remove_segments(second)
        cluster.monitor.redundancy.check()

    violation = after_backlog(act)
    assert f"{NO_MAJORITY} after n2 has removed" in violation
    assert violation.endswith("readable on n3 of n1+n2+n3")


def test_a_lost_disk_counts_for_what_it_had():
    def act(cluster, first, second, _third):
        first.lose_all()
        remove_segments(second)
        cluster.monitor.redundancy.check()

    assert after_backlog(act) == "the end"


def test_a_lost_disk_does_not_count_for_what_it_lacked():
    def act(cluster, first, second, _third):
        remove_segments(first)
        cluster.monitor.redundancy.check()
        first.lose_all()
        remove_segments(second)
        cluster.monitor.redundancy.check()

    assert NO_MAJORITY in after_backlog(act)


def test_a_copy_that_is_not_synced_does_not_count():
    def act(cluster, first, second, _third):
        for disk in first, second:
            contents = {path: disk.contents(path) for path in segments(disk)}
            remove_segments(disk)
            for path, data in contents.items():
                disk.open(path, create=True).write(0, [data])
            disk.sync_directory("group-1")
        cluster.monitor.redundancy.check()

    assert NO_MAJORITY in after_backlog(act)


@pytest.mark.parametrize("is_certainly_needed", [True, False])
def test_corruption_may_hit_every_copy_but_the_last(is_certainly_needed, monkeypatch):
    monkeypatch.setattr(PartitionModel, "is_certainly_needed", lambda *_: is_certainly_needed)
    if not is_certainly_needed:  # As for a kept file, whose messages are in no entry.
        monkeypatch.setattr("raftq.sim.checks.redundancy._have_entries", lambda *_: True)

    def flip_message(disk, _choose):
        path = next(path for path in segments(disk) if b"message 2" in disk.contents(path))
        disk.flip_bit(path, disk.contents(path).index(b"message 2"))
        return "flipped"

    def act(cluster, *_disks):
        done = [cluster.damage(node, flip_message, random.Random(1)) for node in cluster.nodes]
        assert done == ["flipped", "flipped", None]
        cluster.replace_disk("n3")
        assert cluster.disks_lost == 0
        cluster.replace_disk("n1")
        assert cluster.disks_lost == 1

    assert after_backlog(act) == "the end"
