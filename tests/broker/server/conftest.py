"""What most tests of a whole cluster begin with; one that needs another world makes its own."""

import pytest
from support.server_world import ServerCluster


@pytest.fixture(scope="module")
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


@pytest.fixture
def client(world):
    client = world.connect("n1")
    yield client
    client.transport.abort()
