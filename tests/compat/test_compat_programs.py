"""Random seeds of today's simulated programs find the known faults of release 0.8.0's client and nodes."""

import json

import pytest
from compat_overlay import overlay
from compat_processes import EIGHTH, run_script

BROKEN_RULES = {
    "wrong headers",
    "forgotten by close",
    "false not_applied of send_many",
    "stale listing",
    "false QueueNotFound",
    "split producer",
    "false MessageTooLarge",
}


@pytest.mark.soak
@pytest.mark.simulation
def test_the_programs_find_the_faults_of_a_release(tree_of, tmp_path):
    overlay(tree_of(EIGHTH), tmp_path, "programs/*.py", "program_scenario.py")
    output = run_script(tmp_path, "compat_programs.py", *BROKEN_RULES, seconds=540)
    print(output)
    assert json.loads(output).keys() >= BROKEN_RULES
