"""Which tests `tools/test` and `tools/test --quick` leave out.

A tier has a share of all recorded time. It spends that on the tests that it always runs, and then
on the cheapest others. A test without a time runs, as do files with uncommitted changes.
"""

import subprocess
from collections import Counter
from typing import NamedTuple


class Tier(NamedTuple):
    share: float
    always: tuple[str, ...]
    """Prefixes of node ids."""
    without: tuple[str, ...] = ()
    """Markers whose tests are left out, whatever their time."""


QUICK = Tier(
    share=0.025,
    always=(
        "tests/architecture/test_checks.py::test_the_tree_passes[format]",
        "tests/architecture/test_checks.py::test_the_tree_passes[lint]",
        "tests/architecture/test_layers.py::test_the_tree_keeps_every_contract",
        "tests/cli/test_cli_processes.py::test_a_node_stops_in_order_on_sigterm",
        "tests/sim/test_sim_kinds.py::test_a_run_with_few_operations_drains_in_time",
    ),
    without=("spark", "cluster", "simulation"),
)
DEFAULT = Tier(
    share=0.28,
    always=(
        *QUICK.always,
        "tests/architecture/test_checks.py",
        "tests/architecture/test_style.py",
        "tests/cluster/test_cluster_kills.py::test_killed_nodes_lose_and_double_nothing",
        "tests/compat/test_compat_later_releases.py::test_a_rolling_upgrade_from_level_5",
        "tests/docs/test_first_hour.py::test_the_tutorial",
        "tests/sim/test_sim_bugs.py::test_a_planted_bug_is_found",
        "tests/spark/test_spark_audit_run.py::test_the_whole_audit_fails",
    ),
)
FIXTURE_WORTH = 5
"""A shared fixture may cost as much as this many tests."""


def too_costly(times, tier):
    """The keys of the tests and fixtures that do not fit in the tier's share."""
    prices, cases = {}, Counter()
    left = tier.share * sum(took.cost for took in times.values())
    for key in sorted(times, key=lambda key: times[key].cost):
        if key.startswith(tier.always):
            left -= times[key].cost
        elif "::fixture " in key:
            prices[key] = times[key].cost / FIXTURE_WORTH
        else:
            # Each further case of a function is less likely to find a fault that the others miss.
            function = key.partition("[")[0]
            cases[function] += 1
            prices[key] = times[key].cost * cases[function]
    return {key for key in sorted(prices, key=prices.get) if (left := left - times[key].cost) < 0}


def changed_files(root):
    """The files that differ from the last commit; none outside a git checkout."""
    command = ["git", "-c", "core.fileMode=false", "diff", "--name-only", "--relative", "HEAD"]
    try:
        output = subprocess.check_output(command, cwd=root, text=True, stderr=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):
        return set()
    return set(output.splitlines())
