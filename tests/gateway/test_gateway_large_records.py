"""Records that are small on the wire and huge in memory, against the dashboard's pages."""

import json
import tracemalloc
from contextlib import closing

import pytest
from dashboard_support import Visitor
from gateway_support import Site

import raftq
from raftq.base.limits import MIB

pytestmark = pytest.mark.cluster

PEAK_BYTES_MAX = 64 * MIB
"""Of one page, with the node in the same process. Each case has several times that in its records."""
LARGE = 4 * MIB
COUNT = 40


def call(number, **fields):
    return json.dumps({"task": "big", "id": f"j{number}", **fields}, separators=",:").encode()


BATCHES = {
    "long texts": lambda number: [call(number, args=["x" * LARGE])],
    "many values": lambda number: [call(number, args=[[[]] * (LARGE // 3), float("nan")])],
    "long names": lambda number: [call(number, task=f"{number}{'x' * LARGE}")],
    "small jobs in large batches": lambda number: [call(number), bytes(LARGE)],
}


@pytest.fixture
def site(tmp_path):
    with closing(Site(tmp_path)) as site, raftq.Client(site.url) as site.client:
        site.visitor = Visitor(site.gateway())
        site.client.create_queue("default", compression="zstd", max_message_bytes="16MiB")
        site.client.send("default", call("", task="ordinary"))
        yield site


def read_within_budget(site, path):
    tracemalloc.start()
    try:
        text = site.visitor.read(path)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < PEAK_BYTES_MAX, path
    return text


@pytest.mark.parametrize("batch", BATCHES.values(), ids=BATCHES)
def test_large_jobs(site, batch):
    template = batch("NUMBER")
    for number in range(COUNT):
        bodies = [body.replace(b"NUMBER", b"%d" % number) for body in template]
        site.client.append("default", bodies)
    assert "ordinary" in read_within_budget(site, "/ui/jobs/list?queue=default")
    read_within_budget(site, "/ui/jobs")
    read_within_budget(site, "/ui/jobs/job?queue=default&id=0/1")
    read_within_budget(site, "/ui/queues/default/messages?q=big")
    while messages := site.client.receive("default", max_messages=10, wait=0):
        for message in messages:
            message.ack()
    read_within_budget(site, "/ui/jobs/list?queue=default&state=succeeded")
    read_within_budget(site, "/ui/jobs")


def test_large_side_logs(site):
    options = {"compression": "zstd", "max_message_bytes": "16MiB", "retain": "log"}
    for log in "raftq-results", "raftq-journal", "raftq-schedules":
        site.client.create_queue(log, index_keys=True, **options)
    site.client.create_queue("raftq-flows")
    site.client.receive("default")[0].ack()
    plan = {"format": 1, "step_sizes": [], "calls": []}
    site.client.send("raftq-flows", call("", task="raftq.flow", plan=plan))
    text = "x" * LARGE
    for number in range(COUNT):
        site.client.send("raftq-results", call("", value=text), key=b"j")
        waiting = {"type": "waiting", "problem": text}
        site.client.send("raftq-journal", json.dumps(waiting).encode(), key=b"j")
        note = {"worker": f"{number}", "uptime_seconds": 1, "queues": [text], "schedules": []}
        site.client.send("raftq-schedules", json.dumps(note).encode())
    for job_id in "default:0:0:j", "raftq-flows:0:0:j":
        assert "use the command line" in read_within_budget(site, f"/ui/jobs/job?id={job_id}")
    read_within_budget(site, "/ui/jobs")
