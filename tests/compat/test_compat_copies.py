"""Random seeds of today's simulated copies find the known faults of release 0.8.0's backups and standbys."""

import json
import shutil

import pytest
from compat_processes import CURRENT, EIGHTH, run_script

BROKEN_RULES = {
    "wrong standby",
    "only copy overwritten",
    "only copy deleted",
    "full standby stuck",
    "needless refusal",
    "hold survives",
    "split transaction",
}


@pytest.mark.soak
@pytest.mark.simulation
def test_the_copies_find_the_faults_of_a_release(tree_of, tmp_path):
    shutil.copytree(tree_of(EIGHTH) / "raftq", tmp_path / "raftq")
    shutil.copytree(CURRENT / "raftq/sim/copies", tmp_path / "raftq/sim/copies")
    shutil.copy(CURRENT / "raftq/sim/copy_scenario.py", tmp_path / "raftq/sim")
    (tmp_path / "raftq/copies/standby/resending.py").touch()
    output = run_script(tmp_path, "compat_copies.py", *BROKEN_RULES, seconds=540)
    print(output)
    assert json.loads(output).keys() >= BROKEN_RULES
