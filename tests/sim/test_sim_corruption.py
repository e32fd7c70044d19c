"""Goal: rot on any node, of any kind, different on each, is healed and seen by no client.

Method: whole runs in which files rot again and again, alone and among all other faults; in the end
everything is read through, every replica must be whole, and all replicas one log.
"""

import random

import pytest
from sim_seed import SHORT

from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.faults.fault_plan import KINDS
from raftq.sim.faults.log_damage import corrupt
from raftq.sim.simulation import simulate

SMALL = {"nodes": 3, "seconds": 8, "operations": 600}

pytestmark = pytest.mark.simulation


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 4))
def test_rot_among_other_faults_is_clean(seed):
    assert simulate(seed, kinds=[*KINDS, *["rot"] * 6], faults=8, **SHORT).violations == ()


@pytest.mark.campaign("seeds")
@pytest.mark.parametrize(("seeds", "size"), [((1,), SMALL), ((1, 2, 3), SHORT)], ids=["one", "all"])
def test_rot_alone_is_clean(seeds, size, monkeypatch):
    """Also: a run does make rot, on more than one node."""
    hit = []
    original = SimCluster.corrupt

    def watched(self, node, choose):
        said = original(self, node, choose)
        if said.startswith("rot: "):
            hit.append((node, said))
        return said

    monkeypatch.setattr(SimCluster, "corrupt", watched)
    for seed in range(1, 20):  # A short log may have room for rot on one node only, of one kind.
        assert simulate(seed, kinds=["rot"], faults=12, **size).violations == ()
        done = {node for node, _ in hit}
        kinds = {said.split(" of ")[0].split(" at ")[0] for _, said in hit}
        if seed >= max(seeds) and len(done) > 1 and len(kinds) > 1:
            break
    assert len(done) > 1
    assert len(kinds) > 1


def test_nothing_rots_on_an_empty_disk():
    class Empty:
        def paths(self):
            return []

    assert corrupt(Empty(), random.Random(1)) == "nothing to rot"
