"""A federation whose registry has the shards `a` and `b`, for the archives from release 0.4.0 on."""

from contextlib import ExitStack, contextmanager
from unittest import mock
from urllib.parse import urlsplit

from compat_site import drain

import raftq
from raftq.base.env.network import RealNetwork
from raftq.embedded import Node

MEMBERS = ("a", "b")
QUEUES = [f"{phase}-{number}" for phase in ("snapshot", "log") for number in range(8)]


def url_of(name):
    return f"raftq://{name}.invalid:7400"


@contextmanager
def running(root, names=("home", *MEMBERS), **options):
    """Yields the nodes. They store each other's URLs, so fixed names lead to their present ports.

    Any other stored address is refused, because its port may now belong to anyone.
    """
    nodes, real = {}, RealNetwork.connect

    async def connect(network, host, port, factory):
        for name, node in list(nodes.items()):
            own = urlsplit(node.url)
            if host == f"{name}.invalid" or (host, port) == (own.hostname, own.port):
                return await real(network, own.hostname, own.port, factory)
        raise ConnectionRefusedError(host)

    with mock.patch.object(RealNetwork, "connect", connect), ExitStack() as stack:
        for name in names:
            nodes[name] = stack.enter_context(Node(data=root / name, **options))
            nodes[name].ready()
        yield nodes


def fill(root):
    """The first shard is added before the snapshots, and the second only in the logs. Returns the groups."""
    with running(root) as nodes:
        groups = {name: node.server.host.groups for name, node in nodes.items()}
        with raftq.FederatedClient(url_of("home"), timeout=60) as client:

            def create(names):
                for name in names:
                    client.create_queue(name, clusters=["a"])
                    client.send(name, name.encode())

            for name in MEMBERS:
                client.add_cluster(name, url_of(name))
            create(QUEUES[:8])
            client.add_shard("a")
            for name, node in nodes.items():
                groups[name][0].snapshotter.take_soon()
                with node.client() as own:  # A snapshot starts at the next entry.
                    own.create_queue("boundary")
                    own.delete_queue("boundary")
            create(QUEUES[8:12])
            client.add_shard("b")
            create(QUEUES[12:])
            assert all(each["records"] for each in client.status()["shards"])
        for node in nodes.values():
            node.kill()
    return groups


def check_queues(client):
    assert sorted(each.name for each in client.list_queues()) == sorted(QUEUES)
    for name in QUEUES:
        assert drain(client, name, 1) == [name.encode()]
