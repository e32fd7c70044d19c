"""Nodes that leave or stop, and what a service learns about its queues."""

import asyncio
import json
import logging
import os
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from support.waiting import until_async

import raftq
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.embedded import Cluster, Node
from raftq.embedded.address import format_address, free_addresses

pytestmark = pytest.mark.cluster

QUEUES = [f"queue-{number}" for number in range(6)]


@asynccontextmanager
async def grown(tmp_path, joining, *, password=None, **options):
    """Yield three nodes with a message in each queue, a client, and the joined nodes, which have replicas."""
    async with AsyncExitStack() as stack:
        cluster = Cluster(3, data=tmp_path, admin_password=password)
        await stack.enter_async_context(cluster)
        client = await stack.enter_async_context(cluster.client(timeout=60))
        added = []
        for name in joining:
            node = Node(name, data=tmp_path / name, join=cluster.url, admin_password=password, **options)
            added.append(await stack.enter_async_context(node))
        await client.cluster.rebalance()
        await client.cluster.wait()
        for queue in QUEUES:
            await client.create_queue(queue)
            await client.send(queue, b"kept")
        for node in added:
            assert node.name in await holders(client)
        yield cluster, client, added


async def holders(client):
    """The nodes that have a replica of a queue group."""
    rows = (await client.status())["placement"]
    return {name for row in rows if row["group"] for name in row["nodes"]}


async def members(client):
    return sorted(node["name"] for node in (await client.status())["nodes"])


async def audited_removals(client):
    records = [json.loads(each.body) async for each in client.reader("__audit", follow=False)]
    return {each["details"]["name"] for each in records if each["action"] == "remove_node"}


async def check_queues(client):
    for queue in QUEUES:
        await client.send(queue, b"new")
        [first] = await client.receive(queue, max_messages=1, wait=30)
        assert first.body == b"kept"


def test_nodes_of_every_kind_leave_a_secured_cluster_at_once(tmp_path, caplog):
    kinds = {"loop": {}, "thread": {"run_in": "thread"}, "child": {"run_in": "process"}}

    async def main():
        password = "correct horse battery"
        async with (
            grown(tmp_path, ["shared"], password=password, shared=True) as (cluster, client, nodes),
            Node("shared", data=tmp_path / "shared", shared=True, admin_password=password) as other_worker,
            AsyncExitStack() as stack,
        ):
            url = cluster.url.replace("//", f"//admin:{password.replace(' ', '%20')}@")
            for name, options in kinds.items():
                node = Node(name, data=tmp_path / name, join=url, **options)
                nodes.append(await stack.enter_async_context(node))
            for node in nodes:
                await node.ready(seconds=60)
                await until_async(node.unavailable_queues, holds=lambda names: names == [])
            await asyncio.gather(*(node.leave() for node in nodes))
            assert "was removed" in str(await other_worker.failed())
            for node in nodes:
                assert not node.is_running
                await node.leave()
                with pytest.raises(raftq.ConnectionFailed):
                    await node.unavailable_queues()
            await until_async(lambda: members(client), holds=["n1", "n2", "n3"].__eq__)
            assert await audited_removals(client) == {node.name for node in nodes}
            cluster.kill_node("n1")
            await check_queues(client)
            with pytest.raises(raftq.ClusterMismatch, match="was removed"):
                await Node("loop", data=tmp_path / "loop", join=url).start()

    asyncio.run(main())
    assert [each.message for each in caplog.records if each.levelno >= logging.ERROR] == []


@pytest.mark.parametrize("options", [{}, {"shared": True}])
def test_the_last_node_does_not_leave(tmp_path, options):
    with Node(data=tmp_path, **options) as node, node.client() as client:
        client.create_queue("q")
        with pytest.raises(raftq.InvalidArgument, match="'n1' cannot leave"):
            node.leave()
        with pytest.raises(raftq.InvalidArgument, match="seconds"):
            node.leave(seconds="soon")
        client.send("q", b"still served")
        assert node.unavailable_queues() == []
    with pytest.raises(raftq.ConnectionFailed, match="stopped before it had left"):
        node.leave()


def test_a_node_keeps_running_after_a_leave_that_timed_out_or_was_cancelled(tmp_path):
    async def main():
        async with Node(data=tmp_path) as node:
            with pytest.raises(raftq.Timeout, match=r"has not left within 0\.01 s"):
                await node.leave(seconds=0.01)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(node.leave(), 0.01)
            assert node.is_running

    asyncio.run(main())


def test_only_the_process_that_started_a_node_makes_it_leave(tmp_path, monkeypatch):
    with pytest.raises(raftq.InvalidArgument, match="not been started"):
        asyncio.run(Node(data=tmp_path).leave())
    with Node(data=tmp_path) as node:
        monkeypatch.setattr("raftq.embedded.node.process_id", lambda: os.getpid() + 1)
        with pytest.raises(raftq.InvalidArgument, match="process that started"):
            node.leave()


DROPS_PRIVILEGES = """
import os, sys
import raftq.embedded.node
from raftq.embedded import Node

with Node(data=sys.argv[1], shared=True) as node:
    node.ready()
    os.setuid(65534)
    print(node.unavailable_queues())
    for _ in range(2):
        try:
            node.leave()
        except raftq.RaftqError as error:
            print(type(error).__name__, flush=True)
        input()
"""


@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="needs root, to act as another user")
def test_another_user_cannot_make_the_shared_node_of_root_leave(tmp_path):
    command = [sys.executable, "-c", DROPS_PRIVILEGES, tmp_path]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, text=True, **pipes) as worker:
        assert worker.stdout.readline() == "[]\n"
        assert worker.stdout.readline() == "AccessDenied\n"
        os.chown(tmp_path, 65534, 65534)
        # The owner's request reaches the cluster, which keeps its last node.
        assert worker.communicate("\n\n", timeout=100)[0] == "InvalidArgument\n"


def stop_warnings(caplog):
    return [each.getMessage() for each in caplog.records if "without a majority" in each.message]


def test_a_stop_that_takes_a_majority_away_says_so(tmp_path, caplog):
    async def main():
        async with grown(tmp_path, []) as (cluster, _, _):
            await cluster.stop_node("n1")
            assert stop_warnings(caplog) == []
            await cluster.stop_node("n2")
            [warning] = stop_warnings(caplog)
            assert "queue-5" in warning
            await until_async(cluster.nodes["n3"].unavailable_queues, holds=QUEUES.__eq__)

            cluster.kill_node("n3")
            restarted = await cluster.start_node("n3")
            with pytest.raises(raftq.NoQuorum, match="does not know the queues"):
                await restarted.unavailable_queues()

    asyncio.run(main())


def test_one_of_two_nodes_that_stop_together_says_so(tmp_path, caplog):
    async def main():
        async with Cluster(3, data=tmp_path) as cluster:
            await asyncio.gather(cluster.stop_node("n1"), cluster.stop_node("n2"))

    asyncio.run(main())
    assert stop_warnings(caplog)


@pytest.mark.parametrize("options", [{"run_in": "process"}, {"shared": True}])
def test_the_warning_of_a_node_in_its_own_process_reaches_the_application(tmp_path, caplog, options):
    async def main():
        one, two = await free_addresses(RealNetwork(), RealEntropy(), 2)
        peers = {"n1": format_address(one), "n2": format_address(two)}
        async with (
            Node("n2", data=tmp_path / "n2", members=peers, **options) as second,
            Node("n1", data=tmp_path / "n1", members=peers) as first,
            first.client(timeout=60) as client,
        ):
            await client.create_queue("orders")
            await client.send("orders", b"kept")
            await second.ready(seconds=60)
            await second.stop()
            [warning] = stop_warnings(caplog)
            assert "node=n2" in warning
            assert "orders" in warning

    asyncio.run(main())


def test_the_only_node_stops_silently(tmp_path, caplog):
    with Node(data=tmp_path) as node:
        node.ready()
    assert stop_warnings(caplog) == []
