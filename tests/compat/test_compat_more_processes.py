"""A data directory of release 0.7.0 gains processes, and one of 0.8.0 keeps them."""

import sys
from contextlib import closing

import pytest
from compat_processes import EIGHTH, SEVENTH, spawn
from compat_site import drain, numbered
from support.waiting import until

from bench.machines import Machines
from raftq import Client

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.0/8 and /proc")]


def test_a_released_node_is_restarted_with_two_processes(tree_of, tmp_path):
    with Machines(tmp_path, 1) as machines, closing(Client(f"raftq://{machines.addresses}", timeout=180)) as client:
        options = ("--cluster", machines.cluster, *machines.options("n1", 1))
        with spawn(tree_of(SEVENTH), "-m", "raftq", "node", *options) as old:
            try:
                client.create_queue("orders")
                client.send("orders", b"from 0.7.0")
                assert client.status()["version"] == "0.7.0"
            finally:
                old.terminate()
        machines.start("n1", 2)
        until(lambda: [node["up"] for node in client.status()["nodes"]] == [True] * 2, seconds=180)
        [message] = until(lambda: client.receive("orders", wait=1))
        assert message.body == b"from 0.7.0"


def test_the_processes_of_a_released_node_keep_their_backlog(tree_of, tmp_path):
    def are_both_up():
        return [node["up"] for node in client.status()["nodes"]] == [True] * 2

    bodies = numbered(range(100))
    with Machines(tmp_path, 1) as machines, closing(Client(f"raftq://{machines.addresses}", timeout=180)) as client:
        options = ("--cluster", machines.cluster, *machines.options("n1", 2))
        with spawn(tree_of(EIGHTH), "-m", "raftq", "node", *options) as old:
            try:
                until(are_both_up, seconds=180)
                client.create_queue("orders", partitions=4)
                client.send_many("orders", bodies, keys=bodies)
                assert client.status()["version"] == "0.8.0"
            finally:
                old.terminate()
        machines.start("n1", 2)
        until(are_both_up, seconds=180)
        assert sorted(drain(client, "orders", len(bodies))) == sorted(bodies)
