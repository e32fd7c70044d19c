"""Goal: rot on any node, of any kind, different on each, is healed and seen by no client.

Method: whole runs in which files rot again and again, alone and among all other faults; in the end
everything is read through, every replica must be whole, and all replicas one log.
"""

import random

import pytest
from sim_seed import SHORT

from raftq.sim.faults.corruption import MARGIN, Corrupter
from raftq.sim.faults.plan import KINDS
from raftq.sim.run import simulate

SMALL = {"nodes": 3, "seconds": 8, "operations": 600}

pytestmark = pytest.mark.simulation


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 4))
def test_rot_among_other_faults_is_clean(seed):
    assert simulate(seed, kinds=[*KINDS, *["rot"] * 6], faults=8, **SHORT).violations == ()


@pytest.mark.campaign("seeds")
@pytest.mark.parametrize(("seeds", "size"), [((1,), SMALL), ((1, 2, 3), SHORT)], ids=["one", "all"])
def test_rot_alone_is_clean_and_never_hits_an_entry_on_two_nodes(seeds, size, monkeypatch):
    """Else nothing could heal them. Also: a run does make rot, on more than one node."""
    hit = []
    corrupt = Corrupter.corrupt

    def watched(self, node, disk, choose):
        said = corrupt(self, node, disk, choose)
        hit.append((node, said))
        for ranges in self._bad.values():
            for one, first, last in ranges:
                for other, low, high in ranges:
                    assert one == other or last + MARGIN < low or high + MARGIN < first
        return said

    monkeypatch.setattr(Corrupter, "corrupt", watched)
    for seed in range(1, 20):  # A short log may have room for rot on one node only, of one kind.
        assert simulate(seed, kinds=["rot"], faults=12, **size).violations == ()
        done = {node for node, said in hit if said != "nothing to rot"}
        kinds = {said.split(" of ")[0].split(" at ")[0] for _, said in hit} - {"nothing to rot"}
        if seed >= max(seeds) and len(done) > 1 and len(kinds) > 1:
            break
    assert len(done) > 1
    assert len(kinds) > 1


def test_nothing_rots_on_an_empty_disk():
    class Empty:
        def paths(self):
            return []

    assert Corrupter().corrupt("n1", Empty(), random.Random(1)) == "nothing to rot"
