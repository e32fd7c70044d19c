"""Goal: a process imports little before its first message, and none of raftq once it runs.

A late import would stall the event loop, fail without a free file descriptor, and read another version's
files after an upgrade in place.

Method: the programs of `bench.start`, and longer ones, run in fresh processes. Nothing is timed.
"""

import pytest

from bench.start import PROGRAMS, QUEUE, THIS_CHECKOUT, run
from raftq.embedded import Node

pytestmark = pytest.mark.cluster

TOOLS = "raftq.cli raftq.gateway raftq.sim raftq.spark raftq.bench raftq.copies.backup raftq.federation"
LIBRARIES = "structlog prometheus_client h11 typer rich scramp pydantic opentelemetry"
SERVER = "raftq.broker raftq.log cryptography"
WORKER = "raftq.worker.worker raftq.worker.dispatch raftq.jobs.handler raftq.jobs.checking.gather"
UNUSED_BY_SENDERS = "raftq.jobs.testing raftq.jobs.core.job_monitor raftq.worker.jobs raftq.worker.schedule cronsim"
TASKS = "raftq.jobs raftq.jobs.calls raftq.worker"

FORBID_IMPORTS = """
class Forbidding:
    def find_spec(self, name, *_):
        if name.startswith("raftq"):
            open(os.path.join(os.environ["LATE"], name), "w").close()

def forbid_imports():
    sys.meta_path.insert(0, Forbidding())
"""
APPLICATION = f"""
import os, sys
from raftq.jobs import Jobs, current
{FORBID_IMPORTS}
jobs = Jobs(on_start=forbid_imports)

@jobs.task(keep_result=True, reject_on=ValueError)
def export(rows: int) -> int:
    current().report(1, 2)
    if rows < 0:
        raise ValueError(rows)
    return rows

def enqueue():
    with jobs.batch() as batch:
        batch.add(export, 1)
    with jobs.flow() as flow:
        flow.add(export, 2)
    export.enqueue(-1).status()
    return jobs.get(export.enqueue(3).id)
"""


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    """Runs a program beside a node, and returns its `Start`."""
    directory = tmp_path_factory.mktemp("start")
    with Node(data=directory / "data") as node:
        with node.client() as client:
            client.create_queue(QUEUE)
        yield lambda program: run(program, node.url, THIS_CHECKOUT, directory / "bytecode")


@pytest.fixture
def imported_late(started, tmp_path, monkeypatch):
    """Runs a program that has `APPLICATION`, and returns what any of its processes imported late."""
    late = tmp_path / "late"
    late.mkdir()
    monkeypatch.setenv("LATE", str(late))
    (tmp_path / "shop.py").write_text(APPLICATION)

    def run_with_application(program):
        started(f"sys.path.append({str(tmp_path)!r})\n{program}")
        return sorted(path.name for path in late.iterdir())

    return run_with_application


@pytest.mark.parametrize(
    ("name", "own_modules_max", "other_modules_max", "unneeded"),
    [
        ("a client", 265, 125, f"{SERVER} {TASKS}"),
        ("`Jobs`", 390, 140, f"{SERVER} {WORKER} {UNUSED_BY_SENDERS}"),
        ("an embedded node", 1050, 175, TASKS),
    ],
    ids=["client", "jobs", "node"],
)
def test_the_first_message_needs_few_modules(started, name, own_modules_max, other_modules_max, unneeded):
    start = started(PROGRAMS[name])
    assert set(start.modules) & set(f"{unneeded} {TOOLS} {LIBRARIES}".split()) == set()
    assert len(start.own_modules) <= own_modules_max
    others = {*start.modules} - {*start.own_modules, *started("import asyncio").modules}
    assert len(others) <= other_modules_max


def test_the_check_of_late_imports_notices_one(imported_late):
    program = "import shop; shop.forbid_imports(); import raftq.federation"
    assert imported_late(program) == ["raftq.federation"]


@pytest.mark.parametrize("processes", [None, 1])
def test_senders_and_workers_import_nothing_while_they_run(imported_late, processes):
    program = f"""
import shop
shop.jobs.configure(url)
shop.forbid_imports()
job = shop.enqueue()
del sys.meta_path[0]
worker = shop.jobs.worker(processes={processes}, burst=True)
shop.forbid_imports()
worker.run()
assert job.result(timeout=60) == 3
"""
    assert imported_late(program) == []


def test_a_worker_that_starts_beside_a_running_node_imports_nothing(imported_late):
    program = """
import shop
from raftq.embedded import Node
node = Node(data="data").open()
shop.forbid_imports()
shop.jobs.configure(node.url)
job = shop.enqueue()
shop.jobs.worker(burst=True).run()
assert job.result(timeout=60) == 3
"""
    assert imported_late(program) == []


def test_the_worker_package_keeps_its_attributes(started):
    program = """
import typing
import raftq.worker
assert "Worker" in dir(raftq.worker) and not hasattr(raftq.worker, "Wroker")
from raftq.worker import *
from raftq.jobs import Jobs
assert Schedule is raftq.Schedule is raftq.worker.schedule.Schedule
assert typing.get_args(typing.get_type_hints(Jobs.testing)["return"]) == (raftq.jobs.Recorded,)
assert typing.get_type_hints(Jobs.worker)["return"] is Worker is raftq.worker.worker.Worker
"""
    assert "raftq.worker.worker" in started(program).modules
