"""Queues come and go under drawn faults and upgrades, while the metadata log is truncated."""

from dataclasses import replace

import pytest

from raftq.errors import QueueNotFound
from raftq.sim import simulation
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.sim_cluster import draw_tuning
from raftq.sim.environment.entropy import generator
from raftq.sim.workloads.client_hosts import HOSTS
from raftq.sim.workloads.main_workload import WorkloadWorker


class Churner(WorkloadWorker):
    """Creates a queue twice, and deletes it."""

    name = "churner"
    share = 0.2
    produces = True

    async def work(self):
        name = f"scratch-{self.done}"
        made = [await self.call("create_queue", self.client.create_queue(name, audit_retention=0)) for _ in range(2)]
        if None not in made and made[0].id != made[1].id:
            raise ViolationError(f"{name} was created twice")
        await self.call_ok("delete_queue", self.client.delete_queue(name), (QueueNotFound,))


def run_with_churn(seed, monkeypatch, **plan):
    """Returns where the metadata logs begin at the end."""
    bases, compare = [], simulation.compare

    def compare_history(cluster, ledger, queues):
        compare(cluster, ledger, queues)
        for replica in cluster.replicas(0).values():
            bases.append(replica.log.compaction.base.index)
        metadata = replica.machine
        # As long as no queue log is truncated, every queue that ever existed must be known.
        groups = [each.group for each in metadata.groups() if each.group]
        if not any(r.machine.released[0] for g in groups for r in cluster.replicas(g).values()):
            known = sorted(metadata.queue_history)
            assert not metadata.is_self_contained or known == list(range(1, max(known) + 1))

    monkeypatch.setitem(HOSTS, "c1", (*HOSTS["c1"], Churner))
    monkeypatch.setattr(simulation, "compare", compare_history)
    tuning = replace(draw_tuning(generator(seed, "tuning")), snapshot_entries=20)
    result = simulation.run_plan(seed, simulation.SimPlan(tuning=tuning, **plan))
    assert result.violations == ()
    return bases


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", [1, 2])
def test_churn_under_faults(seed, monkeypatch):
    assert all(run_with_churn(seed, monkeypatch, nodes=3, seconds=10, operations=500))


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(3, 103))
def test_churn_under_faults_with_many_seeds(seed, monkeypatch):
    assert any(run_with_churn(seed, monkeypatch, seconds=20, operations=1_000))
