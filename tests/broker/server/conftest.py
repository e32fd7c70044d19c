"""What most tests of a whole cluster begin with; one that needs another world makes its own."""

import pytest
from support.server_world import ServerCluster


@pytest.fixture(scope="module")
def world():
    """The cluster has formed, so that a test finds it the same whether or not others ran before."""
    with ServerCluster() as world:
        for group in range(1 + len(world.names)):
            world.leader(group)
        world.until(lambda: all(node.host.identity.state == "active" for node in world.nodes.values()))
        yield world
        assert world.failures == []


@pytest.fixture
def client(world):
    client = world.connect("n1")
    yield client
    client.transport.abort()
