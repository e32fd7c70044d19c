"""A new cluster has the newest feature level from its first request."""

import pytest

import raftq
from raftq.embedded import Cluster


@pytest.mark.parametrize("size", [1, 3])
def test_the_first_request_can_index_keys(size, tmp_path):
    with Cluster(size, data=tmp_path) as cluster, cluster.client() as client:
        assert client.create_queue("log", index_keys=True).options["index_keys"]


def test_a_refusal_for_another_reason_does_not_ask_for_an_upgrade(tmp_path):
    with Cluster(1, data=tmp_path) as cluster, cluster.client() as client:
        client.create_queue("plain")
        with pytest.raises(raftq.QueueExists):
            client.create_queue("plain", index_keys=True)
