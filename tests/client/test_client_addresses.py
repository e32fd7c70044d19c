"""Reused addresses, recreated queues, advertised addresses and DNS, with real nodes on loopback."""

import asyncio
import socket
from contextlib import AsyncExitStack, ExitStack, suppress

import pytest

import raftq
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.cli.servers.node import make_node
from raftq.cli.servers.node_settings import load_settings
from raftq.embedded import Cluster, Node
from raftq.embedded.address import free_addresses


async def free_ports(count):
    return [each.port for each in await free_addresses(RealNetwork(), RealEntropy(), count)]


def port_of(address):
    return int(address.rpartition(":")[2])


def resolve_to(addresses, delay=0.0):
    """Make `*.test` resolve to `addresses(port)` in the running loop."""
    loop = asyncio.get_running_loop()

    async def getaddrinfo(host, port, **_):
        if host == "127.0.0.1":  # uvloop also resolves the address that it connects to.
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, port))]
        assert host.endswith(".test")
        await asyncio.sleep(delay)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", each) for each in addresses(port)]

    loop.getaddrinfo = getaddrinfo


def test_a_client_skips_another_cluster_at_the_address_of_its_leader(tmp_path):
    async def main():
        async with Cluster(3, data=tmp_path / "a", groups=1) as ours, ours.client() as client:
            await client.create_queue("orders")
            await client.send("orders", b"x")
            leader = (await client.describe_queue("orders")).partitions[0].leader
            ours.kill_node(leader)
            port = port_of(ours.nodes[leader].client_address)
            async with Cluster(1, data=tmp_path / "b", port=port) as other, other.client() as theirs:
                await theirs.create_queue("payroll")
                await client.send("orders", b"x")
                assert (await client.describe_queue("orders")).depth == 2
                await ours.stop()
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(client.send("orders", b"x"), 1.5)
                assert (await theirs.describe_queue("payroll")).depth == 0
                await client.close(flush=False)

    asyncio.run(main())


def test_a_client_that_connected_before_the_cluster_formed_is_pinned_too(tmp_path):
    async def main():
        first, second, *peers = await free_ports(4)
        members = {f"n{n}": f"127.0.0.1:{port}" for n, port in enumerate(peers)}
        nodes = [
            Node(
                name, data=tmp_path / name, listen=f"127.0.0.1:{port}", members=members, advertise=f"127.0.0.1:{first}"
            )
            for name, port in zip(members, (first, second), strict=True)
        ]
        async with nodes[0], raftq.AsyncClient(f"127.0.0.1:{first}") as client, nodes[1]:
            await client.create_queue("orders")
            await client.send("orders", b"x")
            for node in nodes:
                node.kill()
            async with Cluster(1, data=tmp_path / "b", port=first) as other, other.client() as theirs:
                await theirs.create_queue("payroll")
                for call in (client.send("orders", b"x"), client.receive("orders")):
                    with pytest.raises(raftq.ClusterMismatch, match="make a new client"):
                        await call
                assert (await theirs.describe_queue("payroll")).depth == 0

    asyncio.run(main())


def test_readers_and_consumers_opened_after_a_queue_was_recreated_use_the_new_queue(tmp_path):
    async def main():
        async with (
            Cluster(1, data=tmp_path) as cluster,
            cluster.client() as operator,
            cluster.client() as sending,
            cluster.client() as consuming,
            cluster.client() as reading,
        ):
            for body in (b"old", b"new"):
                await operator.create_queue("jobs")
                async with sending.producer("jobs") as producer:
                    await producer.send(body)
                assert (await anext(reading.reader("jobs"))).body == body
                async with consuming.consumer("jobs") as consumer:
                    assert (await anext(consumer)).body == body
                await operator.delete_queue("jobs", force=True)

    asyncio.run(main())


def test_a_size_limit_does_not_outlive_its_queue(tmp_path):
    async def main():
        async with Cluster(1, data=tmp_path) as cluster, cluster.client() as operator, cluster.client() as client:
            await operator.create_queue("jobs", max_message_bytes=2_000)
            await client.send("jobs", b"x")
            await operator.delete_queue("jobs", force=True)
            await operator.create_queue("jobs")
            for _ in range(500):
                with suppress(raftq.MessageTooLarge):
                    await client.send("jobs", bytes(3_000))
                    break
                await asyncio.sleep(0.02)
            assert (await operator.describe_queue("jobs")).depth == 1
            await client.update_queue("jobs", max_message_bytes=2**21)
            await client.send("jobs", bytes(2**21))

    asyncio.run(main())


@pytest.mark.parametrize("advertise", [None, "127.0.0.2", "127.0.0.2:17400"])
def test_a_wildcard_is_never_advertised(tmp_path, advertise):
    async def main():
        port, peer = await free_ports(2)
        given = {
            "name": "n1",
            "data": str(tmp_path),
            "listen": f"0.0.0.0:{port}",
            "advertise": advertise,
            "peer_listen": f"0.0.0.0:{peer}",
            "peer_advertise": "127.0.0.3:17500",
            "allow_open": True,
        }
        expected = {None: f"127.0.0.3:{port}", "127.0.0.2": f"127.0.0.2:{port}"}.get(advertise, advertise)
        for _start in range(2):
            async with make_node(load_settings(None, given)) as node, raftq.AsyncClient(f"127.0.0.1:{port}") as client:
                await client.create_queue("q")
                [row] = (await client.status())["nodes"]
                assert (row["client"], row["peer"]) == (expected, "127.0.0.3:17500")
                assert node.server.peer_address.port == peer

    asyncio.run(main())


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"advertise": "0.0.0.0:1"}, "wildcard"),
        ({"peer_advertise": "[::]"}, "wildcard"),
        ({"peer_advertise": "c:1"}, "the member list has n1=a:1"),
    ],
)
def test_an_unusable_advertised_address_is_refused(tmp_path, options, words):
    with pytest.raises(raftq.InvalidArgument, match=words):
        Node("n1", data=tmp_path, listen="a:2", members={"n1": "a:1", "n2": "b:1"}, **options)


def test_peers_link_when_dns_is_slower_than_a_dial_and_failures_are_logged(tmp_path, caplog):
    async def main():
        ports = dict(zip(("n1", "n2"), await free_ports(2), strict=True))
        resolve_to(lambda port: [("127.0.0.1", port)], delay=1.3)
        members = {name: f"{name}.test:{port}" for name, port in ports.items()}
        first, second = (
            Node(name, data=tmp_path / name, listen="127.0.0.1:0", members=members, peer_listen=f"127.0.0.1:{port}")
            for name, port in ports.items()
        )
        async with first, second, raftq.AsyncClient(first.client_address) as client:
            await client.create_queue("q")

    asyncio.run(main())
    assert any("cannot connect to peer" in line and "n2.test" in line for line in caplog.messages)


def test_a_dead_address_of_a_name_does_not_use_up_the_timeout(tmp_path):
    async def main(dead):
        async with Cluster(1, data=tmp_path) as cluster:
            resolve_to(lambda port: [dead, ("127.0.0.1", port)])
            async with raftq.AsyncClient(f"nodes.test:{port_of(cluster.url)}", timeout=4.5) as client:
                assert await client.list_queues() == []

    with ExitStack() as stack:
        # A listener whose backlog is full drops further SYNs.
        dead = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0)).getsockname()
        stack.enter_context(socket.create_connection(dead))
        asyncio.run(main(dead))


def test_a_node_that_restarts_while_dns_is_down_is_found_by_its_peer_and_its_client(tmp_path):
    def fail(_port):
        raise socket.gaierror(socket.EAI_NONAME, "no such name")

    async def main():
        first_port, second_port, client_port = await free_ports(3)
        ports = {"n1": first_port, "n2": second_port}

        def node(name):
            return Node(
                name,
                data=tmp_path / name,
                listen=f"127.0.0.1:{client_port if name == 'n1' else 0}",
                members={each: f"{each}.test:{port}" for each, port in ports.items()},
                peer_listen=f"127.0.0.1:{ports[name]}",
                groups=1,
            )

        resolve_to(lambda port: [("127.0.0.1", port)])
        async with node("n2"), AsyncExitStack() as stack:
            async with node("n1"):
                client = await stack.enter_async_context(raftq.AsyncClient(f"n1.test:{client_port}"))
                await client.create_queue("q")
                resolve_to(fail)
            async with node("n1"):
                await client.send("q", b"x")

    asyncio.run(main())
