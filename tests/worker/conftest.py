"""A real node on a thread of its own."""

import pytest

import raftq
from raftq.client.thread_bridge import Bridge
from raftq.embedded import Cluster


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(1, data=tmp_path / "data")
    cluster.bridge = Bridge()
    cluster.bridge.run(cluster.start())
    yield cluster
    cluster.bridge.run(cluster.stop())
    cluster.bridge.stop()


@pytest.fixture
def client(cluster):
    with raftq.Client(cluster.url) as client:
        yield client
