"""The recorded times of tests and shared fixtures, and the pytest plugin that records them.

The times keep costly tests out of the default run, and spread the test files evenly over the workers.
Test files have unique names, so the times leave out the folder, and survive a move.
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

FILE = Path(__file__).parents[1] / "timings.json"
LISTED_SECONDS = 0.04


class Time(NamedTuple):
    """Seconds. `cpu` includes child processes."""

    cpu: float
    wall: float

    def plus(self, other):
        return Time(self.cpu + other.cpu, self.wall + other.wall)

    def minus(self, other):
        return Time(self.cpu - other.cpu, self.wall - other.wall)


def key_of_test(item):
    """The node id, without the folder and the group that pytest-xdist appends."""
    return f"{item.parent.nodeid.rpartition('/')[2]}::{item.name}"


def key_of_fixture(item, fixture):
    file = "session" if fixture.scope == "session" else item.path.name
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
    existing = {"session", *(path.name for path in FILE.parent.rglob("test_*.py"))}
    files = defaultdict(lambda: defaultdict(dict))
    for key, took in sorted(times.items()):
        file, _, name = key.partition("::")
        function, bracket, case = name.partition("[")
        if took.wall >= LISTED_SECONDS and file in existing:
            files[file][function][bracket + case] = [round(max(each, 0), 2) for each in took]
    lines = (f'"{file}":{json.dumps(each, separators=(",", ":"))}' for file, each in files.items())
    FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")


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
            store(load() | self.received)
