"""Goal: addresses are read as people write them, and free ones are free."""

import asyncio
import subprocess
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork, reserved_port
from raftq.embedded import Cluster, Node
from raftq.embedded import address as addresses
from raftq.embedded.address import Address, format_address, free_addresses, parse_address, repeatable_address
from raftq.errors import InvalidArgument


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:7400", Address("127.0.0.1", 7400)),
        ("localhost:0", Address("localhost", 0)),
        ("[::1]:7400", Address("::1", 7400)),
    ],
)
def test_addresses_are_read_and_written(text, address):
    assert parse_address(text) == address
    assert format_address(address) == text


@pytest.mark.parametrize("text", ["", "7400", "host", "host:", ":7400", "::1:7400", "h:65536", "h:-1"])
def test_malformed_addresses_are_refused(text):
    with pytest.raises(InvalidArgument, match="7400"):
        parse_address(text)


def test_free_addresses_can_be_listened_at():
    async def main():
        network = RealNetwork()
        found = await free_addresses(network, RealEntropy(), 3)
        assert len(set(found)) == 3
        listener = await network.listen(*found[0], asyncio.BufferedProtocol)
        listener.close()
        return found

    # Below where connections get their source ports from.
    assert all(20_000 <= address.port < 32_000 for address in asyncio.run(main()))


PICK_LOWEST = """
import asyncio, sys, types
from raftq.embedded import address
from raftq.base.env.network import RealNetwork
address.process_slot = lambda slots: int(sys.argv[1])
lowest = types.SimpleNamespace(below=lambda count: 0)
print(*(each.port for each in asyncio.run(address.free_addresses(RealNetwork(), lowest, 3))))
"""


def test_another_process_does_not_pick_ports_that_are_not_bound_yet():
    lowest = SimpleNamespace(below=lambda count: 0)
    ours = {each.port for each in asyncio.run(free_addresses(RealNetwork(), lowest, 3))}
    command = [sys.executable, "-c", PICK_LOWEST, str(addresses.process_slot(64))]
    theirs = set(map(int, subprocess.check_output(command).split()))
    assert len(ours | theirs) == 6


def test_a_repeatable_address_avoids_a_reserved_port_until_it_is_released(tmp_path):
    def pick(reservations):
        return asyncio.run(repeatable_address(RealNetwork(), "127.0.0.1", str(tmp_path), reservations))

    with ExitStack() as reservations:
        first = pick(reservations)
        assert pick(reservations) != first
    with ExitStack() as reservations:
        assert pick(reservations) == first


def test_a_node_does_not_pick_its_own_client_port_for_its_peers(tmp_path, monkeypatch):
    with ExitStack() as reservations:
        [own] = asyncio.run(free_addresses(RealNetwork(), RealEntropy(), 1, reservations=reservations))
    monkeypatch.setattr(addresses, "xxh3_64_intdigest", lambda key, seed: own.port - 20_000 + seed)
    with Node(data=tmp_path, listen=str(own)) as node, node.client() as client:
        [member] = client.status()["nodes"]
        assert node.client_address == str(own) != member["peer"]


def test_a_cluster_reserves_the_ports_of_a_stopped_node_until_it_ends(tmp_path):
    with Cluster(1, data=tmp_path) as cluster:
        port = parse_address(cluster.nodes["n1"].client_address).port
        cluster.kill_node("n1")
        with pytest.raises(OSError, match="in use"), reserved_port(port):
            pass
    with reserved_port(port):
        pass
