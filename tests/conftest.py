"""What all tests share: one Spark session, and the rules that select and distribute the tests."""

import asyncio
import gc
import hashlib
import logging
import math
import os
import sys
import zlib
from collections import Counter, defaultdict
from functools import cache

import pytest
import typer.main
import typer.testing
from support import clean_start, collecting, default_run, further_cases, scenarios, seeds, spark_workers, timings
from support.affected.plugin import AffectedOnly

from raftq.base.env.loop import loop_factory
from raftq.client.internal.client_state import outside_of
from raftq.spark.java import SparkUnavailableError
from raftq.spark.session import session

RUNS = ("quick", "default", "all")
UNLISTED = timings.Time(cpu=0.01, wall=0.02)


def pytest_addoption(parser):
    parser.addoption("--half", type=int, choices=(0, 1), help="run this half of the tests, and all in tests/base/env")
    for name in RUNS:
        parser.addoption(f"--{name}", dest="run", action="store_const", const=name, help="see tools/test --help")
    parser.addoption(
        "--changed",
        nargs="?",
        const="HEAD",
        metavar="BASE",
        help="run only what the uncommitted changes, and the commits since BASE, can affect",
    )
    parser.addoption("--seed-offset", type=int, default=0, metavar="N", help="add N to every seed of the tests")
    parser.addoption("--scenarios", action="store_true", help="run the soak tests that are not further seeds")
    parser.addoption("--sample", type=int, metavar="N", help="run only N of the selected tests")
    parser.addoption("--sample-seed", default="", metavar="TEXT", help="draw another sample")
    parser.addoption(
        "--record-times",
        action="store_true",
        help=f"merge the times of the tests that pass into tests/{timings.FILE.name}",
    )


def pytest_configure(config):
    config.pluginmanager.register(collecting)
    config.addinivalue_line("markers", "together(name): tests with one name share a worker")
    config.addinivalue_line("markers", "end_to_end(*ids): the default run includes this scenario, or these cases of it")
    if (base := config.getoption("changed")) is not None:
        config.pluginmanager.register(AffectedOnly(config, base))
    if config.getoption("record_times"):
        config.pluginmanager.register(timings.Recorder())
    if offset := config.getoption("seed_offset"):
        patch = pytest.MonkeyPatch()
        config.add_cleanup(patch.undo)
        seeds.shift_all(patch, offset)


def pytest_report_header(config):
    offset = config.getoption("seed_offset")
    return [f"seed offset: {offset}"] if offset else []


@pytest.hookimpl(wrapper=True)
def pytest_collection(session):
    """Hide the imported modules from the garbage collector; scanning them took a seventh of the time."""
    clean_start.reset(session.config)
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
    mark_soak_cases(items)
    for item in items:
        mark_spark(item)
        if "s3_endpoint" in item.fixturenames:  # The server takes 15 s to start.
            item.add_marker(pytest.mark.together("s3"))
    times = timings.load()
    further = mark_further_cases(config, items, times)
    left_out = outside_quick(config, items) | outside_half(config, items)
    left_out |= outside_scenarios(config, items, further) | outside_default(config, items, times)
    deselect(config, items, left_out)
    workers = getattr(config, "workerinput", {}).get("workercount", 1)
    assign_workers(items, times, workers)
    # JVM tests are the longest. Started last, they would leave the other workers idle.
    items.sort(key=lambda item: not item.get_closest_marker("spark"))
    yield  # pytest applies -m and -k here.
    deselect(config, items, outside_sample(config, items))


def deselect(config, items, left_out):
    dropped = [item for item in items if item in left_out]
    items[:] = [item for item in items if item not in left_out]
    config.hook.pytest_deselected(items=dropped)


def file_of(item):
    return item.nodeid.partition("::")[0]


def keys_of(item):
    return {timings.key_of_test(item), *timings.shared_fixtures(item)}


def outside_default(config, items, times):
    if not default_run.applies(config):
        return set()
    return {item for item in items if not default_run.includes(item, times)}


def outside_quick(config, items):
    if config.getoption("run") != "quick":
        return set()
    return {item for item in items if any(map(item.get_closest_marker, default_run.NOT_QUICK))}


def outside_half(config, items):
    """Split by name, so that adding a test moves no other."""
    if (half := config.getoption("half")) is None:
        return set()
    return {item for item in items if item.path.parent.name != "env" and zlib.crc32(item.name.encode()) % 2 != half}


def outside_scenarios(config, items, further):
    if not config.getoption("scenarios"):
        return set()
    return set(items) - scenarios.among(items) - further


def outside_sample(config, items):
    """Take one case of each function before a second, or the largest campaigns would fill it."""
    size = config.getoption("sample")
    if size is None:
        return set()
    seed = config.getoption("sample_seed")

    def draw(item):
        return hashlib.sha256(f"{seed} {timings.key_of_test(item)}".encode()).digest()

    cases = Counter()
    rank = {}
    for item in sorted(items, key=draw):
        function = item.nodeid.partition("[")[0]
        cases[function] += 1
        rank[item] = cases[function]
    return set(sorted(rank, key=rank.get)[size:])


def mark_campaigns(items):
    """`@pytest.mark.campaign("seed")` marks all values of `seed` but the first as `soak`."""
    first = {}
    for item in items:
        for mark in item.iter_markers("campaign"):
            [name] = mark.args
            value = item.callspec.params[name]
            if first.setdefault((item.function, name), value) != value:
                item.add_marker(pytest.mark.soak)


def mark_soak_cases(items):
    """`@pytest.mark.soak_cases("a-1", "b-2")` marks the cases with these ids as `soak`."""
    for item in items:
        if any(item.callspec.id in mark.args for mark in item.iter_markers("soak_cases")):
            item.add_marker(pytest.mark.soak)


def mark_further_cases(config, items, times):
    further = further_cases.among(items, times) if further_cases.applies(config) else set()
    for item in further:
        item.add_marker(pytest.mark.soak)
    return further


def mark_spark(item):
    if "spark" in item.fixturenames:
        item.add_marker(pytest.mark.spark)
        item.add_marker(pytest.mark.together("spark"))


def wall_seconds(items, times):
    keys = {key for item in items if not item.get_closest_marker("soak") for key in keys_of(item)}
    return math.fsum(times.get(key, UNLISTED).wall for key in keys) or UNLISTED.wall


def assign_workers(items, times, workers):
    """With `--dist loadgroup`, give each file a fixed worker: longest first, to the least loaded.

    A test then follows the same tests in every run, so a failure caused by state left in the
    process repeats on every machine.
    """
    units = defaultdict(list)
    for item in items:
        mark = item.get_closest_marker("together")
        units[mark.args[0] if mark else file_of(item)].append(item)
    seconds = {unit: wall_seconds(tests, times) for unit, tests in units.items()}
    loads = [0] * workers
    for unit in sorted(units, key=lambda unit: (-seconds[unit], unit)):
        worker = loads.index(min(loads))
        loads[worker] += seconds[unit]
        group = pytest.mark.xdist_group(f"worker{worker}")
        for item in units[unit]:
            item.add_marker(group)


def pytest_terminal_summary(terminalreporter, config):
    run = config.getoption("run")
    if run == "all":
        terminalreporter.write_line("tools/soak --tests runs the long campaigns, and the further cases of slow tests.")
    elif default_run.applies(config):
        passed = terminalreporter.getreports("passed")
        if slow := default_run.slow_without_a_time(passed, timings.load()):
            terminalreporter.write_line(
                f"Slow tests that ran because they have no recorded time: {len(slow)}."
                " tools/test --default --record-times records it."
            )
        terminalreporter.write_line(
            "The default run has the cheap tests and a few scenarios."
            " tools/test --changed runs all that your changes can affect."
        )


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
    if origins := sys.modules.get("raftq.broker.queue.state.origins"):
        assert not origins.NO_ORIGINS.encoded()
    if empties := sys.modules.get("raftq.broker.queue.state.empties"):
        assert empties.SCHEDULE.is_unused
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
def seed_offset(pytestconfig):
    """What to add to a seed that goes to a child process; see support/seeds.py."""
    return pytestconfig.getoption("seed_offset")


@pytest.fixture(scope="session")
def s3_endpoint(tmp_path_factory):
    from support import seaweed

    with seaweed.seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as endpoint:
        yield endpoint


@pytest.fixture
def s3(s3_endpoint, monkeypatch):
    """An empty prefix in SeaweedFS, to which the AWS variables lead."""
    from support import seaweed

    seaweed.configure(monkeypatch, s3_endpoint)
    return f"s3://{seaweed.BUCKET}/{next(seaweed.PREFIXES)}"


@pytest.fixture
def s3_proxy(s3, s3_endpoint, monkeypatch):
    from support import seaweed

    with seaweed.proxy(s3_endpoint) as proxy:
        monkeypatch.setenv("AWS_ENDPOINT_URL", proxy.url)
        yield proxy


@pytest.fixture(scope="session")
def spark():
    """The session that all tests share: they must not stop it, nor change its settings."""
    try:
        starting = session(
            app_name="raftq tests", master="local[1]", memory="1g", short_job=True, settings=spark_workers.SETTINGS
        )
        running = starting.__enter__()
    except SparkUnavailableError as error:
        pytest.skip(str(error))
    try:
        yield running
    finally:
        starting.__exit__(None, None, None)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Escape lone surrogates in captured logs. pytest-xdist cannot send one, and would end the run."""
    report = yield
    report.sections = [(title, text.encode(errors="backslashreplace").decode()) for title, text in report.sections]
    return report


@pytest.fixture
def known_schedules(monkeypatch):
    """The schedules of this process's workers are not new, so a starting worker catches up with their latest tick."""

    async def just_before_latest_tick(past, schedule):
        return schedule.timing.latest_tick(outside_of(past._client).clock.wall()) - 1

    monkeypatch.setattr("raftq.worker.past_ticks.PastTicks.noted_at", just_before_latest_tick)


@pytest.fixture
def unchecked_lifetimes(monkeypatch):
    """Clients send messages that expire before they are due, as those of 0.9.0 do."""
    monkeypatch.setattr("raftq.client.options._check_due_in_time", lambda *_, **__: None)
