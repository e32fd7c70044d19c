"""The rule that keeps CI within its time: a test's costly cases share a budget, and the rest are soak tests.

Every test keeps a case in CI. The release check runs all the further cases, as do named paths and `--changed`.
"""

import re
from collections import Counter

from support import default_run, timings

BUDGET_SECONDS = 2
"""A case is a further one if the test's earlier costly cases have taken this long."""

WHOLE_FOLDERS = re.compile(r"architecture|compat|docs|guarantees")
"""Each of their cases is a check of the tree, a released format, an example of the manual or a promise.

As separate strings, `--changed` would take them for folders that every test reads.
"""


def applies(config):
    is_narrowed = config.getoption("changed") is not None or not default_run.is_whole_suite(config)
    return not is_narrowed and not config.getoption("seed_offset")


def among(items, times):
    spent = Counter()
    further = set()
    for item in items:
        took = times.get(timings.key_of_test(item))
        is_exempt = WHOLE_FOLDERS.fullmatch(item.path.parent.name) or item.get_closest_marker("soak")
        if is_exempt or default_run.is_within(took, default_run.CHEAP_TEST):
            continue
        test = item.nodeid.partition("[")[0]
        if spent[test] >= BUDGET_SECONDS and not default_run.includes(item, times):
            further.add(item)
        spent[test] += took.wall
    return further
