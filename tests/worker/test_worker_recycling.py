"""The scheduling rules hold in a simulated fleet whose processes are replaced."""

from collections import Counter
from functools import partial

import pytest

from raftq.sim.fleet.fleet_plan import FleetPlan, PlannedJob, WorkerPlan
from raftq.sim.fleet.fleet_run import SimulatedHandlers, run_fleet
from raftq.worker import channel
from raftq.worker.channel import ProcessLimits

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("concurrency", [1, 3])
def test_replacing_processes_interrupts_no_job(concurrency, monkeypatch):
    runs, handle = Counter(), SimulatedHandlers.handle

    def counted(handlers, worker, copy, process):
        runs[process] += 1
        return handle(handlers, worker, copy, process)

    monkeypatch.setattr(SimulatedHandlers, "handle", counted)
    monkeypatch.setattr(channel, "Setup", partial(channel.Setup, limits=ProcessLimits(tasks=4)))
    jobs = [PlannedJob(1, "q", 0.1, b"%d" % (number % 5)) for number in range(42)]
    workers = [WorkerPlan(("q",), concurrency=concurrency, processes=1)]
    assert run_fleet(1, FleetPlan({"q": {}}, workers, jobs)).violations == ()
    assert list(runs.values()) == [*[4] * 10, 2]
