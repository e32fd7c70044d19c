"""Random seeds of today's simulated copies find the known faults of release 0.8.0's backups and standbys."""

import json

import pytest
from compat_overlay import overlay
from compat_processes import EIGHTH, run_script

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
    overlay(tree_of(EIGHTH), tmp_path, "copies/*.py", "copy_scenario.py")
    (tmp_path / "raftq/standby/resending.py").touch()  # The failback imports it, and does not run.
    output = run_script(tmp_path, "compat_copies.py", *BROKEN_RULES, seconds=540)
    print(output)
    assert json.loads(output).keys() >= BROKEN_RULES
