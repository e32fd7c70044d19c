"""Histories and audits of a queue with SQS semantics, replayed from a node's files."""

import asyncio

import pytest
from support.replication import replicated

from raftq.embedded import Cluster
from raftq.past.files import Files
from raftq.past.lives import history


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """Message 0 is deleted by an old handle. Message 1 is dead-lettered by a native receive."""
    data = tmp_path_factory.mktemp("data")
    with Cluster(1, data=data, groups=1) as cluster, cluster.client() as client:
        client.create_queue("jobs", semantics="sqs", delivery_limit=1)
        client.send_many("jobs", [b"late", b"poison"])
        late, _ = client.lease("jobs", max_messages=2, visibility_timeout=0)
        assert client.set_lease_timeouts("jobs", [(late.handle, 600)]) == ["ok"]
        assert client.ack_leases("jobs", [late.handle]) == ["ok"]
        assert client.receive("jobs") == []
        assert client.describe_queue("jobs").dead == 1
        asyncio.run(replicated(data))
    return data


def test_a_history_shows_old_handles_and_dead_lettering_by_a_receive(data):
    late, poison = (asyncio.run(history(Files(data), "jobs", offset)) for offset in (0, 1))
    common = ["published", "delivered", "expired"]
    assert [each.what for each in late] == [*common, "delivered", "acknowledged"]
    assert [each.what for each in poison] == [*common, "dead"]


def test_the_audit_of_deliveries_passes(data):
    pytest.importorskip("pyspark", reason="pyspark is not installed")
    from raftq.spark.run import audit_with

    audits = audit_with(None, data, only=["deliveries", "settled"]).audits
    assert [(each.checked, each.findings) for each in audits] == [(3, ()), (3, ())]
