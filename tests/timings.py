"""The recorded times of tests and shared fixtures, and the pytest plugin that records them.

A shared fixture has a time of its own, because whichever test comes first pays for it.
Most tests take too little to be listed.
"""

import json
import os
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

FILE = Path(__file__).with_name("timings.json")
LISTED_SECONDS = 0.04


class Time(NamedTuple):
    """Seconds. `cpu` includes child processes."""

    cpu: float
    wall: float

    @property
    def cost(self):
        """CPU time, unless the test mostly waits: it then holds up one of three workers."""
        return max(self.cpu, self.wall / 3)

    def plus(self, other):
        return Time(self.cpu + other.cpu, self.wall + other.wall)

    def minus(self, other):
        return Time(self.cpu - other.cpu, self.wall - other.wall)


def key_of_test(item):
    """The node id, without the group that pytest-xdist appends."""
    return f"{item.parent.nodeid}::{item.name}"


def key_of_fixture(item, fixture):
    file = "tests/conftest.py" if fixture.scope == "session" else item.nodeid.partition("::")[0]
    return f"{file}::fixture {fixture.argname}"


def shared_fixtures(item):
    used = (overrides[-1] for overrides in item._fixtureinfo.name2fixturedefs.values())
    return {key_of_fixture(item, fixture) for fixture in used if fixture.scope != "function"}


def load():
    files = json.loads(FILE.read_text()) if FILE.exists() else {}
    return {
        f"{file}::{function}{case}": Time(*seconds)
        for file, functions in files.items()
        for function, cases in functions.items()
        for case, seconds in cases.items()
    }


def store(times):
    """Write one line for each test file that still exists."""
    files = defaultdict(lambda: defaultdict(dict))
    for key, took in sorted(times.items()):
        file, _, name = key.partition("::")
        function, bracket, case = name.partition("[")
        if took.cost >= LISTED_SECONDS and (FILE.parents[1] / file).exists():
            files[file][function][bracket + case] = [round(max(each, 0), 2) for each in took]
    lines = (f'"{file}":{json.dumps(each, separators=(",", ":"))}' for file, each in files.items())
    FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def outdated_keys(times, items, arguments):
    """The keys in `times` of tests that are gone or marked `soak`, and of fixtures only those use.

    Only a file that was collected whole can show that a test is gone. One that was named with
    `::`, or that skipped itself while it was imported, keeps its times.
    """
    narrowed = {Path(each.partition("::")[0]).resolve() for each in arguments if "::" in each}
    whole_files, current, soak_fixtures = set(), set(), set()
    for item in items:
        if item.path.resolve() not in narrowed:
            whole_files.add(item.nodeid.partition("::")[0])
        if item.get_closest_marker("soak"):
            soak_fixtures |= shared_fixtures(item)
        else:
            current |= {key_of_test(item), *shared_fixtures(item)}
    # A test can ask for a fixture while it runs, so one that no test declares may still be in use.
    return [
        key
        for key in times
        if key.partition("::")[0] in whole_files
        and key not in current
        and ("::fixture " not in key or key in soak_fixtures)
    ]


def running_children_ticks(pid):
    """Zero without Linux's /proc, where a child counts only once it has ended."""
    ticks = 0
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                for child in (thread / "children").read_text().split():
                    fields = Path(f"/proc/{child}/stat").read_bytes().rpartition(b")")[2].split()
                    ticks += sum(map(int, fields[11:15])) + running_children_ticks(child)
    return ticks


def now():
    times = os.times()
    running = running_children_ticks(os.getpid()) / os.sysconf("SC_CLK_TCK")
    ended = times.children_user + times.children_system
    return Time(time.process_time() + ended + running, times.elapsed)


class Recorder:
    """Workers measure, and send the times with their reports. The main process stores them."""

    def __init__(self):
        self.item = self.began = None
        self.measured = {}
        self.received = {}
        self.not_passed = set()
        self.outdated = []

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, config, items):
        """Runs after conftest.py has marked the campaigns, and before -m or -k drops any test."""
        self.outdated = outdated_keys(load(), items, config.args)
        getattr(config, "workeroutput", {})["outdated"] = self.outdated

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        self.outdated = getattr(node, "workeroutput", {}).get("outdated", self.outdated)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_setup(self, item):
        self.item, self.measured, self.began = item, {}, now()
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope == "function":
            return (yield)
        began = now()
        value = yield
        took = self.measured[key_of_fixture(self.item, fixturedef)] = now().minus(began)
        self.began = self.began.plus(took)
        return value

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item):
        report = yield
        report.key = key_of_test(item)
        if report.when == "teardown" and not item.get_closest_marker("soak"):
            self.measured[report.key] = now().minus(self.began)
            report.times = {key: list(took) for key, took in self.measured.items()}
        return report

    def pytest_runtest_logreport(self, report):
        if not report.passed:
            self.not_passed.add(getattr(report, "key", None))  # A crashed worker's has none.
        for key, seconds in getattr(report, "times", {}).items():
            if key not in self.not_passed:
                self.received[key] = Time(*seconds)

    def pytest_sessionfinish(self, session):
        if not hasattr(session.config, "workerinput"):
            kept = {key: took for key, took in load().items() if key not in self.outdated}
            store(kept | self.received)
