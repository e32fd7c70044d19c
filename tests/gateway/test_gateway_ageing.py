"""Under churn and behind old messages, a deployment's disk, memory and descriptors level off.

RAFTQ_SOAK_ROUNDS sets the length. With fewer than 160 rounds, the segments are still growing.
"""

import asyncio
import os
import sys
from contextlib import closing
from pathlib import Path
from statistics import median

import pytest
from gateway_support import connect, http

import raftq
from raftq.bench.ageing import file_sizes
from raftq.bench.brokers.processes import Children, costs_of, free_ports
from raftq.launcher.processes import Processes
from raftq.limits import MIB, SEGMENT_BYTES_MAX

ROUNDS = int(os.environ.get("RAFTQ_SOAK_ROUNDS", "600"))
JOBS = 250
BODY = bytes(16_000)
PASSWORD = "a password for the soak test"
GROWTH_MAX = {
    "segments": SEGMENT_BYTES_MAX,
    "other files": 4 * MIB,
    "memory": 16 * MIB,
    "descriptors": 4,
}
"""Between the medians of the second and the last quarter. Audit records and sessions outlive the test."""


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
        segments = sum(
            size for path, size in sizes.items() if path.name.startswith(("segment", "spare"))
        )
        found[name, "segments"] = segments
        found[name, "other files"] = sum(sizes.values()) - segments
    return found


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
        endpoint, worker = f"http://127.0.0.1:{port}", "worker tasks:job -q jobs --concurrency 16"
        commands = {"gateway": f"gateway --listen 127.0.0.1:{port}", "w1": worker, "w2": worker}
        processes = {name: nodes.process_id(name) for name in nodes.names}
        for name, command in commands.items():
            children.start(
                name, [sys.executable, "-m", "raftq", *command.split(), "--url", nodes.url], {}
            )
            processes[name] = children.process_id(name)
        await children.until(lambda: asyncio.to_thread(http, "GET", endpoint))

        samples, url = [], f"raftq://{nodes.url.rpartition('@')[2]}"
        for number in range(ROUNDS):
            await churn(admin, url, endpoint, f"user{number}")
            samples.append(sample(nodes, processes))

        assert [each.body for each in await admin.dead_letters("jobs")] == [b"dead"]
        assert (await admin.describe_queue("reminders")).depth == 1
        await admin.subscribe("events", "late")
        [first] = await admin.receive("events", subscription="late", wait=20)
        assert first.body == b"user0"
    return samples


@pytest.mark.soak
@pytest.mark.cluster
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.timeout(120 + 5 * ROUNDS)
def test_a_deployment_levels_off(tmp_path):
    (tmp_path / "tasks.py").write_text("async def job(message): pass\n")
    children = Children(tmp_path)
    try:
        samples = asyncio.run(run(tmp_path, children))
    finally:
        children.kill_all()
    quarters = samples[ROUNDS // 4 : ROUNDS // 2], samples[-ROUNDS // 4 :]
    grown = []
    for name, figure in samples[0]:
        early, late = (median(each[name, figure] for each in some) for some in quarters)
        print(f"{name} {figure}: {early:,.0f}, then {late:,.0f}")
        if late - early > GROWTH_MAX[figure]:
            grown.append((name, figure))
    assert not grown
