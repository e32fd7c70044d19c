"""Embedded nodes that form a cluster on real sockets. `test_server_seeds.py` simulates the faults."""

import asyncio
import shutil
import socket
import sys
from contextlib import ExitStack

import pytest
from support.waiting import until

from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.base.env.tls import certificates
from raftq.embedded import Node
from raftq.embedded.address import free_addresses
from raftq.errors import ClusterMismatch

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2")

HOSTS = {"n1": "127.0.0.1", "n2": "127.0.0.2", "n3": "127.0.0.3"}


def free_ports(count):
    return [each.port for each in asyncio.run(free_addresses(RealNetwork(), RealEntropy(), count))]


def begin_alone(data):
    with Node(data=data) as node, node.client() as client:
        client.create_queue("orders")
        client.send("orders", b"old")


def start_all(stack, root, hosts, ports):
    client_port, peer_port = ports
    seeds = [f"{name}={host}:{peer_port}" for name, host in hosts.items()]
    nodes = [Node(name, data=root / name, listen=f"{host}:{client_port}", seeds=seeds) for name, host in hosts.items()]
    for node in reversed(nodes):
        stack.enter_context(node)
    for node in nodes:
        node.ready(seconds=90)
    return nodes


def until_any_node_may_be_lost(node):
    with node.client() as client:

        def is_safe():
            impacts = [client.cluster.what_if(name) for name in HOSTS]
            return all(group["quorum"] for impact in impacts for group in impact["groups"])

        until(is_safe, seconds=90, every=0.2)


def test_the_first_example_grows_to_three_that_move_and_lose_its_volume(tmp_path):
    begin_alone(tmp_path / "n1")
    ports = free_ports(2)
    with ExitStack() as stack:
        nodes = start_all(stack, tmp_path, HOSTS, ports)
        until_any_node_may_be_lost(nodes[0])

    shutil.rmtree(tmp_path / "n1")
    moved = {"n1": "127.0.0.4", "n2": "127.0.0.5", "n3": "127.0.0.6"}
    with ExitStack() as stack:
        nodes = start_all(stack, tmp_path, moved, ports)
        with nodes[0].client() as client:
            [order] = client.receive("orders", wait=30)
    assert order.body == b"old"


def test_members_that_cannot_form_a_cluster_point_to_seeds(tmp_path):
    begin_alone(tmp_path / "n1")
    ports = free_ports(3)
    members = {name: f"127.0.0.1:{port}" for name, port in zip(HOSTS, ports, strict=True)}
    for name in ("n1", "n2"):
        with Node(name, data=tmp_path / name, members=members) as node:
            assert "seeds" in node.not_ready()[-1]


def test_a_seed_with_another_client_port_is_told_why_it_waits(tmp_path):
    begin_alone(tmp_path / "n1")
    first_port, second_port, peer_port = free_ports(3)
    seeds = [f"{name}={host}:{peer_port}" for name, host in HOSTS.items()]
    with (
        Node("n1", data=tmp_path / "n1", listen=f"127.0.0.1:{first_port}", seeds=seeds),
        Node("n2", data=tmp_path / "n2", listen=f"127.0.0.2:{second_port}", seeds=seeds) as second,
    ):
        assert "the same port in `listen`" in second.not_ready()[-1]


def test_a_single_node_does_not_serve_beside_a_cluster_that_refuses_its_password(tmp_path):
    client_port, peer_port = free_ports(2)
    seeds = [f"{name}={host}:{peer_port}" for name, host in HOSTS.items()]

    def node(name, seeds):
        listen, password = f"{HOSTS[name]}:{client_port}", f"the password of {name}"
        return Node(name, data=tmp_path / name, listen=listen, seeds=seeds, admin_password=password)

    def run_first():
        with node("n1", seeds) as first:  # A slow response comes only after the start.
            until(lambda: not first.is_running, seconds=90)
            raise first.failed()

    with node("n2", seeds[1:2]) as second:
        with node("n1", seeds[:1]) as first:
            first.ready(seconds=90)
        second.ready(seconds=90)
        with pytest.raises(ClusterMismatch, match="another admin password"):
            run_first()


def assert_seeds_move_nobody(root, ports, hosts, arguments):
    """Forms a cluster with `members`, and then starts it with seeds that list `hosts`."""
    client_port, peer_port = ports
    members = {name: f"{HOSTS[name]}:{peer_port}" for name in hosts}
    seeds = [f"{name}={host}:{peer_port}" for name, host in hosts.items()]
    for forming in ({"members": members}, {"seeds": seeds}):
        first, second = (
            Node(name, data=root / name, listen=f"{HOSTS[name]}:{client_port}", **forming, **given)
            for name, given in arguments.items()
        )
        with first, second, first.client(timeout=90) as client:
            first.ready(seconds=90)
            second.ready(seconds=90)
            client.create_queue(next(iter(forming)))  # A move would be committed before this.
            assert [each["peer"] for each in client.status()["nodes"]] == [*members.values()]


def test_a_member_that_listens_on_a_network_for_peers_stays_there(tmp_path):
    ports, hosts = free_ports(2), {"n1": "127.0.0.3", "n2": "127.0.0.4"}
    arguments = {name: {"peer_listen": f"{HOSTS[name]}:{ports[1]}"} for name in hosts}
    assert_seeds_move_nobody(tmp_path, ports, hosts, arguments)


def test_a_member_does_not_move_to_a_host_that_its_certificate_lacks(tmp_path):
    certificates.create(tmp_path, ["127.0.0.1", "127.0.0.2"], days=90)
    names = {"peer_tls_cert": "node.pem", "peer_tls_key": "node.key", "peer_tls_ca": "ca.pem"}
    files = {argument: tmp_path / name for argument, name in names.items()}
    hosts = {"n1": "localhost", "n2": "127.0.0.2"}
    assert_seeds_move_nobody(tmp_path, free_ports(2), hosts, dict.fromkeys(hosts, files))


def test_a_directory_under_another_name_is_told_its_seed(tmp_path):
    begin_alone(tmp_path)
    client_port, peer_port = free_ports(2)
    seeds = [f"a=127.0.0.1:{peer_port}"]
    with pytest.raises(ClusterMismatch, match="write 'n1=HOST' in `seeds`"):
        Node("a", data=tmp_path, listen=f"127.0.0.1:{client_port}", seeds=seeds).open()


def test_a_stored_address_that_cannot_be_bound_names_the_ways_to_move(tmp_path):
    old, new = free_ports(2)
    with Node("n1", data=tmp_path, members={"n1": f"127.0.0.1:{old}"}) as node:
        node.ready(seconds=90)
    moved = Node("n1", data=tmp_path, members={"n1": f"127.0.0.1:{new}"})
    remedy = "editing `members` does not change it.*`seeds`.*`peer_advertise`.*cluster relocate"
    with socket.create_server(("127.0.0.1", old)), pytest.raises(OSError, match=remedy), moved:
        pass


def test_a_single_node_with_a_password_grows(tmp_path):
    client_port, peer_port = free_ports(2)
    seeds = [f"{name}={host}:{peer_port}" for name, host in HOSTS.items()]

    def node(name, seeds):
        listen = f"{HOSTS[name]}:{client_port}"
        return Node(name, data=tmp_path / name, listen=listen, seeds=seeds, admin_password="one for all seeds")

    with node("n1", seeds[:1]) as first:
        first.ready(seconds=90)
    with node("n1", seeds) as first:
        assert "list only this node in `seeds`" in first.not_ready()[0]
        with node("n2", seeds), node("n3", seeds):
            first.ready(seconds=90)
