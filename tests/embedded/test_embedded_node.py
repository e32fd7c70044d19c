"""A node in synchronous and asynchronous programs: on the loop, on a thread and in a process."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import threading

import pytest
from support.waiting import until

import raftq
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.embedded import Cluster, Node
from raftq.embedded.address import format_address, free_addresses


def addresses(count):
    found = asyncio.run(free_addresses(RealNetwork(), RealEntropy(), count))
    return [format_address(each) for each in found]


@pytest.mark.parametrize("run_in", [None, "process"])
def test_a_directory_is_enough_for_a_durable_node(tmp_path, monkeypatch, run_in):
    monkeypatch.setenv("HOME", str(tmp_path))
    before = set(threading.enumerate())
    with Node(data="~/queues", run_in=run_in) as node, node.client() as client:
        client.create_queue("q")
        client.send("q", b"kept")
    assert not node.is_running
    assert node.not_ready()

    async def reopen():
        async with Node(data=tmp_path / "queues") as node, node.client() as client:
            await node.ready()
            return await client.receive("q", wait=10)

    assert [each.body for each in asyncio.run(reopen())] == [b"kept"]
    assert "raftq-node" not in [each.name for each in set(threading.enumerate()) - before]


def test_a_single_node_starts_although_its_stored_peer_port_is_taken(tmp_path):
    with Node(data=tmp_path) as node:
        node.ready()
        peer = tuple(node.server.peer_address)
    with socket.create_server(peer), Node(data=tmp_path) as node:
        node.ready()
        assert node.server.peer_address != peer


def test_ready_names_the_missing_members(tmp_path):
    def creation_error():
        with api.client(timeout=1) as client, pytest.raises(raftq.RaftqError) as caught:
            client.create_queue("q")
        return caught.value

    members = dict(zip(["api", "billing", "mail"], addresses(3), strict=True))
    api, billing, mail = (Node(name, data=tmp_path / name, members=members) for name in members)
    with api:
        with pytest.raises(raftq.NoQuorum, match="billing, mail"):
            api.ready(seconds=0.1)
        # A call ends in a bare Timeout if its last attempt begins just before the deadline.
        refusal = until(creation_error, holds=lambda error: not isinstance(error, raftq.Timeout))
        assert isinstance(refusal, raftq.Busy)
        assert "billing, mail" in str(refusal)
        with billing, mail:
            api.ready()


def test_a_node_on_a_thread_serves_while_the_loop_is_blocked(tmp_path):
    async def main():
        async with Node(data=tmp_path / "a", run_in="thread") as node:
            await node.ready()
            with raftq.Client(node.url) as client:
                client.create_queue("q")
                assert client.send("q", b"x").offset == 0
        with Node(data=tmp_path / "b") as node:
            node.ready()

    asyncio.run(main())


def test_a_blocking_cluster_survives_a_kill(tmp_path):
    with Cluster(3, data=tmp_path) as cluster, cluster.client() as client:
        client.create_queue("q")
        client.send("q", b"one")
        cluster.kill_node("n1")
        client.send("q", b"two")
        cluster.start_node("n1").ready()
        cluster.stop_node("n2")
        assert [each.body for each in client.reader("q", follow=False)] == [b"one", b"two"]


@pytest.mark.parametrize("run_in", ["thread", "process"])
def test_start_errors_reach_the_caller(tmp_path, run_in):
    with Node(data=tmp_path / "a") as node:
        with pytest.raises(raftq.InvalidArgument, match="in use by process"):
            Node(data=tmp_path / "a", run_in=run_in).open()
        with pytest.raises(OSError, match="in use"):
            Node(data=tmp_path / "b", listen=node.client_address, run_in=run_in).open()


@pytest.mark.parametrize("options", [{"run_in": "fiber"}, {"run_in": "loop"}, {"run_in": "thread", "shared": True}])
def test_impossible_modes_are_refused(tmp_path, options):
    with pytest.raises(raftq.InvalidArgument, match="run_in"):
        Node(data=tmp_path, **options).open()


def test_failed_reports_a_killed_process(tmp_path):
    with Node(data=tmp_path, run_in="process") as node:
        os.kill(node.pid, signal.SIGKILL)
        assert "status -9" in str(node.failed())
        assert not node.is_running


def levels_of(node):
    with node.client() as client:
        status = client.status()
    return {status["feature_level"], *(group["feature_level"] for group in status["groups"])}


def test_a_running_shared_node_takes_the_level_that_a_later_process_asks_for(tmp_path, caplog):
    raising = {"data": tmp_path, "shared": True, "raise_level_to": 10}
    with Node(data=tmp_path, shared=True, max_feature_level=9), Node(**raising) as refused:
        assert "does not take `raise_level_to`: the node's process is held at level 9" in caplog.text
        assert max(levels_of(refused)) == 9
    caplog.clear()
    with Node(data=tmp_path, shared=True) as first:
        with Node(data=tmp_path, shared=True, raise_level_to=9) as content:
            assert max(levels_of(content)) == 9
        with Node(**raising):
            until(lambda: levels_of(first) == {10})
    assert "does not take" not in caplog.text


@pytest.mark.parametrize("options", [{}, {"run_in": "process"}, {"shared": True}])
def test_a_pin_below_the_lowest_live_level_is_refused_before_anything_is_written(tmp_path, options):
    with pytest.raises(raftq.InvalidArgument, match=r"must be 9 or 10, not 8; .* raise the level with raftq 0\.9\.0"):
        Node(data=tmp_path / "data", max_feature_level=8, **options)
    assert list(tmp_path.iterdir()) == []


def test_a_shared_node_outlives_its_starter_and_is_restarted(tmp_path):
    first = Node(data=tmp_path, shared=True).open()
    with Node(data=tmp_path, shared=True) as second, second.client() as client:
        pid = first.pid
        first.stop()
        with pytest.raises(raftq.ClusterMismatch):
            Node("other", data=tmp_path, shared=True).open()
        client.create_queue("q")
        client.send("q", b"one")
        assert (second.pid, second.url) == (pid, first.url)
        os.kill(pid, signal.SIGKILL)
        assert client.send("q", b"two").offset == 1
    with Node(data=tmp_path) as node:  # The directory is free.
        node.ready()


FORKING = """
import os, sys, raftq
from raftq.embedded import Node

with Node(data=sys.argv[1], run_in=sys.argv[2]) as node:
    client = raftq.Client(node.url.replace("127.0.0.1", "localhost"))
    client.create_queue("q")
    if os.fork() == 0:
        sys.exit()
    assert os.wait()[1] == 0
    if os.fork() == 0:
        client.send("q", b"child")
        sys.exit()
    assert os.wait()[1] == 0
    print(client.send("q", b"parent").offset, flush=True)
    os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize("run_in", ["thread", "process"])
def test_a_node_outlives_a_forked_child_but_not_its_owner(tmp_path, run_in):
    # The node's process inherits stderr, so this also waits for it.
    command = [sys.executable, "-c", FORKING, tmp_path, run_in]
    done = subprocess.run(command, capture_output=True, text=True, timeout=50, check=False)
    assert done.stdout == "1\n", done.stderr
    assert "Traceback" not in done.stderr


def test_nodes_on_a_thread_and_in_a_process_join_a_single_node(tmp_path):
    with Node(data=tmp_path / "n1") as first:
        with first.client() as client:
            client.create_queue("q")
            client.send("q", b"kept")
        with (
            Node("n2", data=tmp_path / "n2", join=first.url) as second,
            Node("n3", data=tmp_path / "n3", join=first.url, shared=True) as third,
            third.client() as client,
        ):
            second.ready()
            third.ready()
            client.cluster.rebalance()
            client.cluster.wait()
            first.kill()
            assert client.receive("q", wait=30)[0].body == b"kept"


def test_a_blocking_client_cannot_connect_on_the_loop_of_its_node(tmp_path):
    async def main():
        async with Node(data=tmp_path) as node:
            client = raftq.Client(node.url)
            with pytest.raises(raftq.InvalidArgument, match="await its async form"):
                client.create_queue("jobs")
            # Calls that need no response stay allowed.
            producer = client.producer("jobs")
            await asyncio.to_thread(client.create_queue, "jobs")
            await asyncio.to_thread(producer.__enter__)
            pending = producer.submit(b"job")
            assert (await asyncio.to_thread(pending.result)).offset == 0
            client.close()

    asyncio.run(main())
