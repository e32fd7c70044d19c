"""Goal: a replica is `amnesiac` if its log has lost its end, and never after a mere power cut.

Method: whole runs with the fault `lose_end`, and a scenario of power cuts during slow syncs. `test_sim_bugs.py` plants
the bug that ignores the record of the durable end; the bugs here prove the other rules.
"""

from collections import Counter

import pytest

from raftq.log.host import Group
from raftq.log.storage.log_writer import LogWriter
from raftq.sim.checks.redundancy import ENDS_LOST
from raftq.sim.faults.fault_plan import FURTHER_KINDS, KINDS, LOSE_END
from raftq.sim.simulation import SimPlan, run_plan, simulate

SEEDS = range(1, 11)
POWER_CUTS = 6

pytestmark = pytest.mark.simulation


def lose_ends(seed):
    return simulate(seed, nodes=3, seconds=8, operations=200, faults=3, kinds=[LOSE_END], table=True)


def first_violation(run):
    return next((violation for seed in SEEDS for violation in run(seed).violations), "none")


def test_a_cluster_heals_after_a_stopped_and_a_killed_node_lose_an_end():
    hit = set()
    for seed in SEEDS:
        result = lose_ends(seed)
        assert result.violations == ()
        ended_by = {}
        for event in result.events:
            if event.text in {"stop", "kill"}:
                ended_by[event.node] = event.text
            elif event.text.startswith("lost end: "):
                hit.add(ended_by[event.node])
        if hit == {"stop", "kill"}:
            break
    assert hit == {"stop", "kill"}


def test_a_replica_that_votes_without_its_end_is_found(monkeypatch):
    make_core = Group._make_core
    monkeypatch.setattr(Group, "_make_core", lambda *args, may_vote: make_core(*args, may_vote=True))
    assert "has lost the end of its log, and votes or leads" in first_violation(lose_ends)


@pytest.mark.soak
def test_lost_ends_among_other_faults_are_clean():
    kinds = [*KINDS, *FURTHER_KINDS, *[LOSE_END] * 8]
    results = [simulate(seed, seconds=12, operations=400, faults=7, kinds=kinds) for seed in range(1, 5)]
    assert [result.violations for result in results] == [()] * len(results)
    assert any(result.counters.get(ENDS_LOST) for result in results)


def cut_power(seed, outcomes):
    """Run power cuts, and count in `outcomes` whether each kept the newest names of the records."""

    async def scenario(driver):
        driver.cluster.monitor.amnesia.knows_all_damage = True
        disks = [driver.cluster.machine(node).disk for node in driver.nodes]

        def records():
            return [{path for path in disk.paths() if "/durable-" in path} for disk in disks]

        for _ in range(POWER_CUTS):
            await driver.leader()
            await driver.pause(0.1, 0.4)
            for node in driver.nodes:
                driver.stall(node, 0.05)
            await driver.pause(0.0, 0.15)
            before = records()
            driver.power_loss(*driver.nodes)
            outcomes.update(
                "stored" if old == new else "lost" for old, new in zip(before, records(), strict=True) if old
            )
            driver.restart(*driver.nodes)
            await driver.check_recovery(*driver.nodes)

    return run_plan(seed, SimPlan(nodes=3, seconds=4, operations=150, scenario=scenario, terms=60))


def test_power_cuts_make_no_replica_amnesiac_whether_they_keep_the_record_or_not():
    outcomes = Counter()
    assert cut_power(1, outcomes).violations == ()
    assert set(outcomes) == {"stored", "lost"}


def test_a_record_that_is_ahead_of_the_sync_is_found(monkeypatch):
    sync = LogWriter._sync

    def record_early(writer):
        sync(writer)
        writer._durable_end.record(segment=writer._appender.sequence, unit=writer._appender.number)

    monkeypatch.setattr(LogWriter, "_sync", record_early)
    assert "is amnesiac on a sound disk" in first_violation(lambda seed: cut_power(seed, Counter()))
