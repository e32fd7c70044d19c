"""What all tests share: one Spark session, and the rules that select and distribute the tests."""

import asyncio
import gc
import json
import logging
import os
import sys
import zlib
from collections import Counter, defaultdict
from functools import cache
from pathlib import Path

import pytest
import typer.main
import typer.testing

from raftq.env.loop import loop_factory
from raftq.spark.java import SparkUnavailableError
from raftq.spark.session import session

SAMPLE = 2
"""Of a file marked `sampled`, --quick runs the first case of this many test functions."""
NOT_QUICK = {
    "spark": "start a JVM",
    "cluster": "start node processes",
    "simulation": "run whole simulations",
    "slow": "are slow, such as the type check and the docs build",
    "sampled": f"follow the first {SAMPLE} tests of a costly file",
}
"""The markers that --quick leaves out, unless a test is also marked `quick`."""
LEFT_OUT = pytest.StashKey[dict[str, int]]()
DURATIONS = Path(__file__).with_name("durations.json")
"""Seconds per file or `together` group. They only balance the workers, so they may be out of date."""
SHORT_SECONDS = 2
"""The duration assumed for what is not listed there."""


def pytest_addoption(parser):
    parser.addoption(
        "--half", type=int, choices=(0, 1), help="run this half of the tests, and all in tests/env"
    )
    parser.addoption(
        "--quick", action="store_true", help=f"leave out tests marked {', '.join(NOT_QUICK)}"
    )
    parser.addoption(
        "--store-durations",
        action="store_true",
        help=f"rewrite tests/{DURATIONS.name} after the run",
    )


def pytest_configure(config):
    config.addinivalue_line("markers", "together(name): tests with one name share a worker")
    config.addinivalue_line("markers", "slow: takes half a second or more; --quick leaves it out")
    config.addinivalue_line("markers", "sampled: a costly file; --quick runs its first few tests")
    config.addinivalue_line("markers", "quick: --quick runs it, whatever its other markers")


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Hide the imported modules from the garbage collector; scanning them took a seventh of the time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(10_000)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    mark_campaigns(items)
    for item in items:
        mark_spark(item)
        if "s3_endpoint" in item.fixturenames:  # The server takes 15 s to start.
            item.add_marker(pytest.mark.slow)
            item.add_marker(pytest.mark.together("s3"))
    assign_workers(items, getattr(config, "workerinput", {}).get("workercount", 1))
    # JVM tests are the longest. Started last, they would leave the other workers idle.
    items.sort(key=lambda item: not item.get_closest_marker("spark"))
    yield  # pytest applies -m and -k here.
    if config.getoption("quick"):
        keep_quick(config, items)
    if (half := config.getoption("half")) is not None:
        keep_half(config, items, half)


def keep_half(config, items, half):
    """Split by name, so that adding a test moves no other."""
    kept, dropped = [], []
    for item in items:
        is_kept = item.path.parent.name == "env" or zlib.crc32(item.name.encode()) % 2 == half
        (kept if is_kept else dropped).append(item)
    items[:] = kept
    config.hook.pytest_deselected(items=dropped)


def mark_campaigns(items):
    """`@pytest.mark.campaign("seed")` marks all values of `seed` but the first as `soak`."""
    first = {}
    for item in items:
        for mark in item.iter_markers("campaign"):
            [name] = mark.args
            value = item.callspec.params[name]
            if first.setdefault((item.function, name), value) != value:
                item.add_marker(pytest.mark.soak)


def mark_spark(item):
    if "spark" in item.fixturenames:
        item.add_marker(pytest.mark.spark)
        item.add_marker(pytest.mark.together("spark"))
    if item.get_closest_marker("spark"):
        item.add_marker(pytest.mark.timeout(300))  # A test's own timeout comes first.


def assign_workers(items, workers):
    """With `--dist loadgroup`, give each file a fixed worker: longest first, to the least loaded.

    A test then follows the same tests in every run, so a failure caused by state left in the
    process repeats on every machine.
    """
    seconds = json.loads(DURATIONS.read_text()) if DURATIONS.exists() else {}
    units = defaultdict(list)
    for item in items:
        mark = item.get_closest_marker("together")
        units[mark.args[0] if mark else item.nodeid.partition("::")[0]].append(item)
    loads = [0] * workers
    for unit in sorted(units, key=lambda unit: (-seconds.get(unit, SHORT_SECONDS), unit)):
        worker = loads.index(min(loads))
        loads[worker] += seconds.get(unit, SHORT_SECONDS)
        for item in units[unit]:
            item.user_properties.append(("unit", unit))
            item.add_marker(pytest.mark.xdist_group(f"worker{worker}"))


def store_durations(reports):
    seconds = Counter()
    for report in reports:
        if unit := dict(getattr(report, "user_properties", ())).get("unit"):
            seconds[unit] += report.duration
    long = {unit: round(total) for unit, total in seconds.items() if total > 2 * SHORT_SECONDS}
    DURATIONS.write_text(json.dumps(long, indent=2, sort_keys=True) + "\n")


def keep_quick(config, items):
    kept, dropped, counts = [], [], dict.fromkeys(NOT_QUICK, 0)
    samples = defaultdict(set)
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        reason = next((name for name in NOT_QUICK if name in marks), None)
        sample = samples[item.path]
        if reason == "sampled" and len(sample) < SAMPLE and item.originalname not in sample:
            sample.add(item.originalname)
            reason = None
        if reason is None or "quick" in marks:
            kept.append(item)
        else:
            dropped.append(item)
            counts[reason] += 1
    items[:] = kept
    config.hook.pytest_deselected(items=dropped)
    config.stash[LEFT_OUT] = counts
    getattr(config, "workeroutput", {})["left_out"] = counts


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node):
    """With pytest-xdist the workers select the tests, and another process prints the summary."""
    if counts := getattr(node, "workeroutput", {}).get("left_out"):
        node.config.stash[LEFT_OUT] = counts


def pytest_terminal_summary(terminalreporter, config):
    if config.getoption("store_durations") and not hasattr(config, "workerinput"):
        store_durations(report for reports in terminalreporter.stats.values() for report in reports)
    if LEFT_OUT not in config.stash:
        return
    write = terminalreporter.write_line
    terminalreporter.section("left out by --quick; tools/test runs them")
    for name, count in config.stash[LEFT_OUT].items():
        write(f"{count:5} tests that {NOT_QUICK[name]} (-m {name})")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item):
    """Restore the format of captured logs. PySpark's loggers switch any handler they get to JSON."""
    capture = item.config.pluginmanager.get_plugin("logging-plugin")
    for handler in (capture.caplog_handler, capture.report_handler):
        handler.setFormatter(capture.formatter)


@pytest.fixture(scope="session", autouse=True)
def _build_commands_once():
    """typer's CliRunner would rebuild all commands for each call, which takes 0.1 s."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(typer.testing, "_get_command", cache(typer.main.get_command), raising=False)
        yield


@pytest.fixture(scope="session", autouse=True)
def _run_on_the_chosen_loop():
    """With RAFTQ_EVENT_LOOP=uvloop, `asyncio.run` uses it too, as in an application under uvicorn."""
    with pytest.MonkeyPatch.context() as patch:
        if os.environ.get("RAFTQ_EVENT_LOOP") == "uvloop":
            patch.setattr(asyncio.events, "new_event_loop", loop_factory())
        yield


@pytest.fixture(autouse=True)
def _keep_shared_structures_empty():
    """Idle partitions share them, so a change that lacks its `touch` would reach them all."""
    yield
    if empties := sys.modules.get("raftq.queue.state.empties"):
        assert empties.SCHEDULE.is_unused
        assert not sys.modules["raftq.queue.state.origins"].NO_ORIGINS.encoded()
        dead = empties.DEAD_LETTERS
        sized = (empties.DEDUP, empties.RETRIES, empties.DELIVERIES, dead, empties.LEASE_REQUESTS)
        assert not any(map(len, sized))
        assert not any((empties.SCHEDULE.waiting, empties.RANGES, dead.forwarding, dead.shipment))
        assert not any((empties.EVICTED.periods, empties.READY.last))


@pytest.fixture(autouse=True)
def _restore_logging():
    """Undo `logs.configure`, whose handler would outlive the test's standard error."""
    log = logging.getLogger("raftq")
    handlers, level, propagate = log.handlers[:], log.level, log.propagate
    yield
    log.handlers[:], log.propagate = handlers, propagate
    if log.level != level:
        log.setLevel(level)


@pytest.fixture(scope="session")
def s3_endpoint(tmp_path_factory):
    import seaweed

    with seaweed.seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as endpoint:
        yield endpoint


@pytest.fixture
def s3(s3_endpoint, monkeypatch):
    """An empty prefix in SeaweedFS, to which the AWS variables lead."""
    import seaweed

    seaweed.configure(monkeypatch, s3_endpoint)
    return f"s3://{seaweed.BUCKET}/{next(seaweed.PREFIXES)}"


@pytest.fixture
def s3_proxy(s3, s3_endpoint, monkeypatch):
    import seaweed

    with seaweed.proxy(s3_endpoint) as proxy:
        monkeypatch.setenv("AWS_ENDPOINT_URL", proxy.url)
        yield proxy


@pytest.fixture(scope="session")
def spark():
    """The session that all tests share: they must not stop it, nor change its settings."""
    try:
        starting = session(app_name="raftq tests", master="local[1]", memory="1g", short_job=True)
        running = starting.__enter__()
    except SparkUnavailableError as error:
        pytest.skip(str(error))
    try:
        yield running
    finally:
        starting.__exit__(None, None, None)
