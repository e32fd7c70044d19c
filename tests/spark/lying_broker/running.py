"""Runs a bug's scenario on one simulated node, and saves the node's files and the client's ledger.

`python -m lying_broker.running NAME DIRECTORY SEED` prints the scenario's result as JSON.
"""

import json
import sys
from dataclasses import replace
from pathlib import Path

from support.server_offline import save
from support.server_world import SHORT_LOGS, ServerCluster

from lying_broker.bugs import BUGS
from lying_broker.scenarios import SNAPSHOT_ENTRIES

_NODE = "n1"
_LEDGER = "ledger.jsonl"
_EARLY_SNAPSHOTS = replace(SHORT_LOGS, snapshot_entries=SNAPSHOT_ENTRIES)


def run_scenario(bug, directory, seed=1):
    """Return what the consumer saw, with whichever package this process has imported."""
    results = []

    async def scenario(client):
        results.append(await bug.scenario(client))

    tuning = _EARLY_SNAPSHOTS if bug.before_restart else SHORT_LOGS
    with ServerCluster(_NODE, groups=3, tuning=tuning, seed=seed) as world:
        if bug.lost_consumer:
            bug.lost_consumer(world, directory / _LEDGER)
        if bug.before_restart:
            world.carry_out(bug.before_restart, ledger=directory / _LEDGER)
            world.run(1)
            world.kill(_NODE)
            world.start()
        world.carry_out(scenario, ledger=directory / _LEDGER)
        world.run(1)
        assert not world.failures, "a node that stops is not lying"
        save(world, directory)
    [result] = results
    return result


def audit_arguments(directory):
    """The command line that audits what `run_scenario` has saved."""
    evidence = [str(directory / _NODE), "--ledger", str(directory / _LEDGER), "--complete"]
    return ["audit", *evidence, "--engine", "in-process", "--json"]


def main(name, directory, seed):
    [bug] = [each for each in BUGS if each.name == name]
    json.dump(run_scenario(bug, Path(directory), int(seed)), sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
