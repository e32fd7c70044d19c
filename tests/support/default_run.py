"""The rule of the default run: every cheap test, and the scenarios marked `end_to_end`.

A test is cheap until a recorded time says otherwise, so a new test runs without being listed anywhere.
"""

from pathlib import Path

from support import timings

CHEAP_TEST = timings.Time(cpu=0.1, wall=1)
CHEAP_FIXTURE = timings.Time(cpu=1, wall=3)
"""A shared fixture may cost more, because its tests pay for it once."""

NEVER_CHEAP = frozenset(("cluster", "spark"))
"""The markers of tests that start nodes or a JVM. It takes no recorded time to know their cost."""

NOT_QUICK = NEVER_CHEAP | {"simulation"}
"""The markers of the tests that `--quick` leaves out of the default run."""


def is_whole_suite(config):
    return all(timings.FILE.is_relative_to(Path(each).resolve()) for each in config.args)


def applies(config):
    """Paths that are narrower than the whole suite take the place of the rule."""
    return is_whole_suite(config) and config.getoption("run") in ("quick", "default")


def includes(item, times):
    marks = {mark.name: mark for mark in item.iter_markers()}
    if "soak" in marks:
        return False
    scenario = marks.get("end_to_end")
    if scenario and (not scenario.args or item.callspec.id in scenario.args):
        return True
    if not NEVER_CHEAP.isdisjoint(marks):
        return False
    if not is_within(times.get(timings.key_of_test(item)), CHEAP_TEST):
        return False
    return all(is_within(times.get(key), CHEAP_FIXTURE) for key in timings.shared_fixtures(item))


def is_within(took, limit):
    return took is None or (took.cpu <= limit.cpu and took.wall <= limit.wall)


def slow_without_a_time(reports, times):
    """Return the keys of the tests that the run included only because they have no recorded time."""
    slow = (report for report in reports if report.duration > CHEAP_TEST.wall)
    unmarked = (report for report in slow if "end_to_end" not in report.keywords)
    keys = {f"{Path(report.fspath).name}::{report.head_line}" for report in unmarked}
    return keys - times.keys()
