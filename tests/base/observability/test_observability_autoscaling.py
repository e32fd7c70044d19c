"""The worker Deployment and the KEDA query of docs/operating/kubernetes.md."""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
import yaml
from server_prometheus import NEEDS_PROMETHEUS, check_queries, prometheus_server
from support.waiting import until

from raftq import Client
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.embedded import Node
from raftq.embedded.address import free_addresses

PAGE = (Path(__file__).parents[3] / "docs/operating/kubernetes.md").read_text()
DEPLOYMENT, SCALED = yaml.safe_load_all(re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL)[0])
POD = DEPLOYMENT["spec"]["template"]["spec"]
ARGS = POD["containers"][0]["args"]
TRIGGER = SCALED["spec"]["triggers"][0]["metadata"]
QUERY = TRIGGER["query"]
TASKS = """
import pathlib, time
def resize(message):
    while not pathlib.Path("finish").exists():
        time.sleep(0.05)
"""


def test_the_numbers_of_the_example_agree():
    options = dict(each.split("=") for each in ARGS[2:])
    assert options["--concurrency"] == TRIGGER["threshold"]
    assert int(options["--shutdown-timeout"][:-1]) + 5 < POD["terminationGracePeriodSeconds"]
    assert options["--admin-listen"] == f"[::]:{POD['containers'][0]['ports'][0]['containerPort']}"
    assert SCALED["spec"]["scaleTargetRef"]["name"] == DEPLOYMENT["metadata"]["name"]


@pytest.mark.skipif(not shutil.which("kubernetes-validate"), reason="needs kubernetes-validate")
def test_the_deployment_is_valid(tmp_path):
    (path := tmp_path / "deployment.yaml").write_text(yaml.safe_dump(DEPLOYMENT))
    assert b"passed" in subprocess.check_output(["kubernetes-validate", "--strict", path])


@NEEDS_PROMETHEUS
def test_a_partition_that_is_seen_twice_or_not_at_all_leaves_the_value(tmp_path):
    """Group 1 has two leaders at 30 s and none at 60 s. From 90 s on, no node is scraped."""
    series = {}
    for job, instance, group, values in [
        ("raftq", "n1", 1, "{0}x3 stale"),
        ("raftq", "n2", 1, "_x3 {0}x2 stale _ {0} stale"),
        ("raftq", "n3", 2, "{0}x8 stale"),
        ("raftq-other", "n1", 1, "{0}x30"),
    ]:
        target = f'job="{job}",instance="{instance}"'
        for name, value in {"deliverable": 7, "in_flight": 3}.items():
            labels = f'{target},queue="pictures",subscription="default"'
            series[f"raftq_queue_{name}{{{labels}}}"] = values.format(value)
        series[f'raftq_group_is_leader{{{target},group="{group}"}}'] = values.format(1)
    series['raftq_group_is_leader{job="raftq",instance="n3",group="1"}'] = "0x8 stale"
    expected = [(QUERY, f"{at}s", {"{}": 20}) for at in range(0, 200, 5)]
    check_queries(tmp_path, series, [*expected, (QUERY, "220s", {})], interval="10s")


def start_nodes(stack, root):
    free = list(map(str, asyncio.run(free_addresses(RealNetwork(), RealEntropy(), 3))))
    members = dict(zip(("n1", "n2", "n3"), free, strict=True))
    nodes = [Node(name, data=root / name, members=members, admin_listen="127.0.0.1:0") for name in members]
    return [stack.enter_context(node) for node in nodes]


@NEEDS_PROMETHEUS
@pytest.mark.cluster
def test_the_query_follows_a_real_worker_through_a_failover(tmp_path):
    def values(query):
        return [float(row["value"][1]) for row in api("query", {"query": query})["result"]]

    def until_result(query, value):
        until(lambda: values(query), holds=lambda found: found == [value], seconds=40, every=0.1)

    with ExitStack() as stack:
        nodes = start_nodes(stack, tmp_path)
        url = "raftq://" + ",".join(node.client_address for node in nodes)
        client = stack.enter_context(Client(url))
        targets = [{"targets": [node.admin_address for node in nodes]}]
        job = {"job_name": "raftq", "scrape_interval": "1s", "static_configs": targets}
        (tmp_path / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
        api = stack.enter_context(prometheus_server(tmp_path))
        for queue in ("pictures", "other"):
            client.create_queue(queue, partitions=3, visibility_timeout=600)
        client.send("other", b"another queue")
        client.send("pictures", b"not due", delay=3600)
        until_result(QUERY, 0)
        assert values(QUERY.replace("pictures", "misspelt")) == []

        for key in range(30):
            client.send("pictures", b"work", key=b"%d" % key)
        until_result(QUERY, 30)
        started = time.time()
        (tmp_path / "tasks.py").write_text(TASKS)
        [admin] = asyncio.run(free_addresses(RealNetwork(), RealEntropy(), 1))
        # The handlers wait through the whole test, and the port must be a free one.
        own = ["--json", "--max-handling-time=1h", f"--admin-listen={admin}"]
        command = [sys.executable, "-m", "raftq", *ARGS, *own]
        environment = os.environ | {"RAFTQ_URL": url}
        worker = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE)
        stack.enter_context(worker)
        stack.callback(worker.kill)
        until_result("sum(raftq_queue_in_flight) >= bool 8", 1)
        for probe in ("livenessProbe", "readinessProbe"):
            path = POD["containers"][0][probe]["httpGet"]["path"]
            with build_opener(ProxyHandler({})).open(f"http://{admin}{path}") as response:
                assert response.status == 200

        leading = 'topk(1, raftq_queue_depth{queue="pictures"})'
        [leader] = api("query", {"query": leading})["result"]
        next(each for each in nodes if each.admin_address == leader["metric"]["instance"]).kill()
        until_result("sum(up)", 2)
        until_result("sum(raftq_group_is_leader)", 4)
        time.sleep(1.5)
        assert values("max by (member) (raftq_member_is_self) == 0") == [0]
        span = {"query": QUERY, "start": started, "end": time.time(), "step": 0.1}
        [history] = api("query_range", span)["result"]
        assert {value for _, value in history["values"]} == {"30"}
        assert len(history["values"]) >= (span["end"] - started) // 0.1 - 1

        worker.terminate()
        until_result("sum(raftq_queue_in_flight)", 8)
        (tmp_path / "finish").touch()
        stats = json.loads(worker.communicate(timeout=60)[0])
        assert (worker.returncode, stats["abandoned"]) == (0, 0)
        until_result(QUERY, 22)
