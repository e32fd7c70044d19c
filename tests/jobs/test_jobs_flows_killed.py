"""Flows keep their guarantee while real workers are killed and paused, and leaders are killed."""

import asyncio
import importlib
import json
import os
import random
import signal
import sys
import time
from collections import Counter
from pathlib import Path

import jobs_flow_app
import pytest
from support.waiting import until

import raftq
from raftq.bench.brokers.broker_processes import BrokerProcesses
from raftq.embedded.launcher.processes import Processes
from raftq.jobs.calls.format import decode

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(sys.platform != "linux", reason="uses prctl")]

LEASE_SECONDS = 2
WORKERS = {"threads": ["--concurrency=4"], "processes": ["--processes=1", "--concurrency=4"]}
FLOWS_PER_FAULT = 4


class Trial:
    """Three nodes, two workers, and the flows that they have been given."""

    def __init__(self, directory, nodes, client, seed):
        self.nodes = nodes
        self.client = client
        self.choose = random.Random(seed)
        self.directory = directory
        self.events = directory / "events"
        self.events.touch()
        self.workers = BrokerProcesses(directory)
        self.step_sizes = []
        self.flows = []

    def start_worker(self, name):
        command = [sys.executable, "-m", "raftq", "worker", "--app=jobs_flow_app:jobs"]
        command += ["--url", self.nodes.url, *WORKERS[name]]
        self.workers.start(name, command, {"PYTHONPATH": str(Path(__file__).parent)})

    def start_flow(self):
        number = len(self.flows)
        sizes = [self.choose.choice([1, 1, 3, 8]) for _ in range(self.choose.randint(2, 5))]
        with jobs_flow_app.jobs.flow() as flow:
            for step, size in enumerate(sizes):
                for member in range(size):
                    add = flow.add if member else flow.then
                    seconds = self.choose.random() * 0.05
                    add(jobs_flow_app.work, str(self.events), number, step, member, seconds)
        self.step_sizes.append(sizes)
        self.flows.append(flow.job)

    def start_flows(self):
        """Return once a job has run since, so that the next fault meets flows under way."""
        size = self.events.stat().st_size
        for _ in range(FLOWS_PER_FAULT):
            self.start_flow()
        until(lambda: self.events.stat().st_size > size, seconds=120, every=0.005)
        time.sleep(self.choose.random() * 0.05)

    def kill_worker(self, name):
        self.workers.kill(name)
        self.start_worker(name)

    def pause_worker(self, name):
        """It wakes up after its leases have ended, and goes on with what it was doing."""
        os.kill(self.workers.process_id(name), signal.SIGSTOP)
        time.sleep(LEASE_SECONDS * 1.5)
        os.kill(self.workers.process_id(name), signal.SIGCONT)

    def kill_leader(self, queue):
        leader = until(lambda: self.client.describe_queue(queue).partitions[0].leader)
        self.nodes.kill(leader)
        self.nodes.start_node(leader)
        asyncio.run(self.nodes.ready(seconds=100))

    def calls(self):
        return [
            (flow, step, member)
            for flow, sizes in enumerate(self.step_sizes)
            for step, size in enumerate(sizes)
            for member in range(size)
        ]

    def stored_calls(self):
        """Read every message of the members' queue from a subscription that no worker uses."""
        stored = Counter()
        while messages := self.client.receive("default", subscription="witness", max_messages=500):
            stored.update(tuple(decode(message.body).args[1:4]) for message in messages)
            self.client.ack(messages)
        return stored

    def assert_steps_ran_in_order(self):
        ended = set()
        for line in self.events.read_text().splitlines():
            event, flow, step, member, previous = json.loads(line)
            earlier = range(self.step_sizes[flow][step - 1] if step else 0)
            expected = [[flow, step - 1, each] for each in earlier]
            if event == "began":
                assert ended.issuperset(map(tuple, expected)), line
            else:
                assert previous == expected
                ended.add((flow, step, member))
        assert ended == set(self.calls())


FAULTS = [
    *((Trial.kill_worker, name) for name in WORKERS),
    *((Trial.pause_worker, name) for name in WORKERS),
    *((Trial.kill_leader, queue) for queue in ("default", "raftq-flows", "raftq-journal")),
]


def run_faults(trial, count):
    trial.start_flow()
    trial.client.update_queue("raftq-flows", visibility_timeout=LEASE_SECONDS)
    trial.client.subscribe("default", "witness")
    for name in WORKERS:
        trial.start_worker(name)
    # One fault of each kind comes first, so that the shortest run has them all.
    faults = [FAULTS[2], FAULTS[4], FAULTS[1], FAULTS[0]]
    faults += trial.choose.choices(FAULTS, k=count - len(faults))
    for fault, victim in faults:
        trial.start_flows()
        fault(trial, victim)
    for number, (job, sizes) in enumerate(zip(trial.flows, trial.step_sizes, strict=True)):
        assert job.result(200) == [number, len(sizes) - 1, sizes[-1] - 1]


@pytest.mark.campaign("seed")
@pytest.mark.parametrize(("seed", "faults"), [(1, 4), (2, 20), (3, 20), (4, 60)])
def test_each_call_is_stored_once_and_after_the_previous_step(tmp_path, seed, faults):
    nodes = Processes(3, data=tmp_path / "nodes")
    jobs = importlib.reload(jobs_flow_app).jobs
    try:
        asyncio.run(nodes.start())
        jobs.configure(nodes.url)
        with raftq.Client(nodes.url) as client:
            trial = Trial(tmp_path, nodes, client, seed)
            try:
                run_faults(trial, faults)
                assert all(map(trial.workers.is_running, WORKERS))
            finally:
                trial.workers.kill_all()
            assert trial.stored_calls() == Counter(trial.calls())
    finally:
        jobs.close()
        nodes.kill_all()
    trial.assert_steps_ran_in_order()
    for name in WORKERS:
        assert "Traceback" not in (tmp_path / f"{name}.log").read_text()
