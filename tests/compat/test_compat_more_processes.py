"""A data directory of the last release gains processes, or keeps them."""

import sys
from contextlib import closing

import pytest
from compat_processes import spawn
from compat_site import drain, numbered
from support.waiting import until

from bench.machines import Machines
from raftq import Client
from raftq.base import last_release

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.0/8 and /proc")]


def test_a_released_node_is_restarted_with_two_processes(release, tmp_path):
    with Machines(tmp_path, 1) as machines, closing(Client(f"raftq://{machines.addresses}", timeout=180)) as client:
        options = ("--cluster", machines.cluster, *machines.options("n1", 1))
        with spawn(release, "-m", "raftq", "node", *options) as old:
            try:
                client.create_queue("orders")
                client.send("orders", b"old")
                assert client.status()["version"] == last_release.VERSION
            finally:
                old.terminate()
        machines.start("n1", 2)
        until(lambda: [node["up"] for node in client.status()["nodes"]] == [True] * 2, seconds=180)
        [message] = until(lambda: client.receive("orders", wait=1))
        assert message.body == b"old"


def test_the_processes_of_a_released_node_keep_their_backlog(release, tmp_path):
    def are_both_up():
        return [node["up"] for node in client.status()["nodes"]] == [True] * 2

    bodies = numbered(range(100))
    with Machines(tmp_path, 1) as machines, closing(Client(f"raftq://{machines.addresses}", timeout=180)) as client:
        options = ("--cluster", machines.cluster, *machines.options("n1", 2))
        with spawn(release, "-m", "raftq", "node", *options) as old:
            try:
                until(are_both_up, seconds=180)
                client.create_queue("orders", partitions=4)
                client.send_many("orders", bodies, keys=bodies)
                assert client.status()["version"] == last_release.VERSION
            finally:
                old.terminate()
        machines.start("n1", 2)
        until(are_both_up, seconds=180)
        assert sorted(drain(client, "orders", len(bodies))) == sorted(bodies)
