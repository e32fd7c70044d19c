"""Under churn and behind old messages, a deployment's disk, memory, objects and descriptors level off.

RAFTQ_SOAK_ROUNDS sets the length, at least 60. A short run gets smaller segments and more frequent snapshots.
"""

import asyncio
import json
import os
import signal
import sys
from contextlib import closing
from pathlib import Path
from statistics import median

import pytest
from gateway_support import connect, http

import raftq
from raftq.base.limits import MIB, SEGMENT_BYTES_MAX
from raftq.bench.ageing import file_sizes
from raftq.bench.brokers.broker_processes import BrokerProcesses, costs_of, free_ports
from raftq.embedded.launcher.processes import Processes
from raftq.sim.ageing import ProcessSizes, growing

ROUNDS = int(os.environ.get("RAFTQ_SOAK_ROUNDS", "600"))
SHRINK = 1 if ROUNDS >= 160 else 4
JOBS = 250
BODY = bytes(16_000)
PASSWORD = "a password for the soak test"
GROWTH_MAX = {
    "segments": SEGMENT_BYTES_MAX // SHRINK,
    "other files": 128 * JOBS * ROUNDS // 2,  # Less for each job than its packed entries take.
    "memory": 16 * MIB,
    "descriptors": 4,
}
"""Between the medians of the second and the last quarter. Audit records and sessions outlive the test."""
ROUNDS_PER_WALK = ROUNDS // 20
WORDS_PER_JOB_MAX = 0.5
"""In any one attribute. Resident memory is too coarse to show a leak of this size."""
STILL_FILLING = ("RaftLog._window", "KeptFiles._tables", "Producer.window")
"""Two bounded caches, and the producers of departed clients, which expire after a day."""

LIMITS = f"""
from raftq.base import limits
limits.SEGMENT_BYTES_MAX //= {SHRINK}
limits.SNAPSHOT_EVERY_ENTRIES //= {SHRINK}
"""
WALKER = """
import asyncio, json, os, pathlib, signal

def walk(*_):
    from raftq.sim.ageing import ProcessSizes
    sizes = ProcessSizes()
    sizes.add_objects({"loop": asyncio.get_running_loop(), "tasks": asyncio.all_tasks()})
    with pathlib.Path(__file__).with_name(f"{os.getpid()}.sizes").open("a") as file:
        print(json.dumps(sizes.words), file=file)

signal.signal(signal.SIGVTALRM, walk)
"""
TASKS = """
async def job(message): pass

async def leaky_job(message, offsets=[]):
    offsets += [message.offset] * 4
"""


def use_sqs(endpoint, key, name):
    with closing(connect(endpoint, key.id, key.secret)) as sqs:
        [url] = sqs.list_queues(QueueNamePrefix=name)["QueueUrls"]
        sqs.send_message(QueueUrl=url, MessageBody=name)
        [message] = sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"]
        sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])


async def churn(admin, url, endpoint, name):
    """A user comes with a queue, a client and new keys, and leaves nothing but one event."""
    await admin.create_user(name, PASSWORD)
    await admin.grant(name, ["send", "receive"], "*")
    await admin.create_queue(name, partitions=1, audit_retention=0)
    key = await admin.create_access_key(name)
    async with raftq.AsyncClient(url, user=name, password=PASSWORD) as client:
        for number in range(JOBS):
            await client.send("jobs", BODY, key=f"{name}-{number}".encode())
        await client.send("events", name.encode())
    await asyncio.to_thread(use_sqs, endpoint, key, name)
    await admin.delete_queue(name)
    await admin.delete_user(name)
    async with asyncio.timeout(120):
        while (await admin.describe_queue("jobs")).depth:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


def sample(nodes, processes):
    found = {}
    for name, process in processes.items():
        found[name, "memory"] = costs_of([process]).resident_bytes
        found[name, "descriptors"] = len(list(Path(f"/proc/{process}/fd").iterdir()))
        assert found[name, "memory"], f"{name} has ended"
    for name in nodes.names:
        sizes = file_sizes(nodes.directory(name))
        segments = sum(size for path, size in sizes.items() if path.name.startswith(("segment", "spare")))
        found[name, "segments"] = segments
        found[name, "other files"] = sum(sizes.values()) - segments
    return found


def walks(directory, process):
    history = []
    for line in (directory / f"{process}.sizes").read_text().split("\n")[:-1]:
        history.append(ProcessSizes())
        history[-1].words.update(json.loads(line))
    assert len(history) >= 16
    return history


async def run(directory, children):
    nodes = Processes(3, data=directory / "data", groups=1, admin_password=PASSWORD)
    async with nodes, nodes.client() as admin:
        await admin.create_queue("jobs", partitions=1, ordering="key", audit_retention=0)
        await admin.create_queue("reminders", partitions=1, audit_retention=0)
        await admin.create_queue("events", partitions=1, retain="log")
        await admin.send("jobs", b"dead", key=b"dead")
        await admin.nack(await admin.receive("jobs", wait=20), reject=True)
        await admin.send("reminders", b"later", delay="300d")

        [port] = await free_ports(1)
        endpoint, worker = f"http://127.0.0.1:{port}", "worker -q jobs --concurrency 16"
        commands = {
            "gateway": f"gateway --listen 127.0.0.1:{port}",
            "worker": f"{worker} tasks:job",
            "leaky": f"{worker} tasks:leaky_job",
        }
        processes = {name: nodes.process_id(name) for name in nodes.names}
        for name, command in commands.items():
            children.start(name, [sys.executable, "-m", "raftq", *command.split(), "--url", nodes.url], {})
            processes[name] = children.process_id(name)
        await children.until(lambda: asyncio.to_thread(http, "GET", endpoint))

        samples, url = [], f"raftq://{nodes.url.rpartition('@')[2]}"
        for number in range(ROUNDS):
            await churn(admin, url, endpoint, f"user{number}")
            samples.append(sample(nodes, processes))
            for process in () if number % ROUNDS_PER_WALK else processes.values():
                os.kill(process, signal.SIGVTALRM)

        assert [each.body for each in await admin.dead_letters("jobs")] == [b"dead"]
        assert (await admin.describe_queue("reminders")).depth == 1
        await admin.subscribe("events", "late")
        [first] = await admin.receive("events", subscription="late", wait=20)
        assert first.body == b"user0"
    return samples, processes


@pytest.mark.soak
@pytest.mark.cluster
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.timeout(600 + 10 * ROUNDS)
def test_a_deployment_levels_off(tmp_path, monkeypatch):
    (tmp_path / "tasks.py").write_text(TASKS)
    (tmp_path / "sitecustomize.py").write_text(LIMITS + WALKER)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    children = BrokerProcesses(tmp_path)
    try:
        samples, processes = asyncio.run(run(tmp_path, children))
    finally:
        children.kill_all()
    quarters = samples[ROUNDS // 4 : ROUNDS // 2], samples[-ROUNDS // 4 :]
    grown = []
    for name, figure in samples[0]:
        early, late = (median(each[name, figure] for each in some) for some in quarters)
        print(f"{name} {figure}: {early:,.0f}, then {late:,.0f}")
        if late - early > GROWTH_MAX[figure]:
            grown.append((name, figure))
    leaks = [
        (name, attribute, words / ROUNDS_PER_WALK / JOBS)
        for name, process in processes.items()
        for attribute, words in growing(walks(tmp_path, process)).items()
        if words > WORDS_PER_JOB_MAX * JOBS * ROUNDS_PER_WALK and not attribute.endswith(STILL_FILLING)
    ]
    assert [name for name, _, _ in leaks] == ["leaky"], f"only the planted leak may show: {leaks}"
    assert not grown
