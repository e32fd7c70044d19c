"""The history and audit of messages that one consumer has had while they were skipped and redelivered."""

import asyncio

import pytest
from support.replication import replicated

from raftq import AsyncClient
from raftq.embedded import Cluster
from raftq.past.files import Files
from raftq.past.lives import history


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    async def use(url):
        async with AsyncClient(url) as client, asyncio.timeout(30):
            await client.create_queue("orders", retain="log", ordering="key")
            receipt = await client.send("orders", b"order", key=b"k")
            async with client.consumer("orders") as consumer:
                for change in client.redeliver, client.skip, None, None:
                    message = await anext(consumer)
                    if change is not None:
                        assert (await change("orders", receipt)).outcomes == ("after_delivery",)
                    await message.ack()
                    await consumer.flush()
                    if change != client.redeliver:
                        assert (await client.redeliver("orders", receipt)).count == 1
                await anext(consumer)
            await client.skip("orders", receipt)
        await replicated(data)

    data = tmp_path_factory.mktemp("data")
    with Cluster(1, data=data, groups=1) as cluster:
        asyncio.run(use(cluster.url))
    return data


def test_the_history_shows_each_delivery_and_skip(data):
    events = asyncio.run(history(Files(data), "orders", 0))
    marked = "delivered redriven delivered dead redriven"
    acked = "delivered acknowledged redriven"
    assert " ".join(each.what for each in events) == f"published {marked} {acked} {acked} delivered given_back dead"
    assert [each.reason for each in events if each.what == "dead"] == ["skipped"] * 2


def test_the_audit_passes(data):
    pytest.importorskip("pyspark", reason="pyspark is not installed")
    from raftq.spark.run import audit_with

    audits = audit_with(None, data).audits
    assert any(each.checked for each in audits)
    assert not any(each.findings for each in audits)
