"""A single embedded node of release 0.8.0 grows to three, of which one still runs that release."""

import asyncio
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest
from compat_processes import EIGHTH, WAIT_SECONDS, spawn, wait_for

from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.embedded import Node
from raftq.embedded.address import free_addresses

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2")]

HOSTS = {"n1": "127.0.0.1", "n2": "127.0.0.2", "n3": "127.0.0.3"}
FIRST_EXAMPLE = """
import sys
from raftq.embedded import Node

with Node(data=sys.argv[1]) as node, node.client() as client:
    client.create_queue("orders")
    client.send("orders", b"old")
"""
REPLICA = """
import ast, sys
from raftq.embedded import Node

with Node(**ast.literal_eval(sys.argv[1])):
    sys.stdin.read()
"""


def test_a_released_single_node_grows_once_it_is_upgraded(tree_of, tmp_path):
    release = tree_of(EIGHTH)
    clients, peers = asyncio.run(free_addresses(RealNetwork(), RealEntropy(), 2))

    def arguments(name):
        return {
            "name": name,
            "data": str(tmp_path / name),
            "listen": f"{HOSTS[name]}:{clients.port}",
            "seeds": [f"{each}={host}:{peers.port}" for each, host in HOSTS.items()],
        }

    @contextmanager
    def released(name):
        with spawn(release, "-c", REPLICA, arguments(name), stdin=subprocess.PIPE):
            yield

    def survives_the_first(client):
        return all(group["quorum"] for group in client.cluster.what_if("n1")["groups"])

    with spawn(release, "-c", FIRST_EXAMPLE, tmp_path / "n1") as example:
        assert example.wait(WAIT_SECONDS) == 0

    with ExitStack() as stack:
        third = stack.enter_context(Node(**arguments("n3")))
        stack.enter_context(released("n2"))
        with released("n1"):
            wait_for("the remedy", lambda: "a release after 0.8.0" in third.not_ready()[0])
        with Node(**arguments("n1")) as first, first.client(timeout=WAIT_SECONDS) as client:
            third.ready(seconds=WAIT_SECONDS)
            wait_for("three replicas", lambda: survives_the_first(client))
        with third.client(timeout=WAIT_SECONDS) as client:
            [order] = client.receive("orders", wait=30)
    assert order.body == b"old"
