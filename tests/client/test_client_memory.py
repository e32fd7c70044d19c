"""What a client has let go of is freed: the garbage collector does not look into messages."""

import asyncio
import contextlib
import gc

import pytest
from fake_server import run

from raftq.client.message import BatchSource


def sources():
    """The last run's deliveries that are alive: each keeps its batch and its settler.

    A run begins by freezing all older objects, which hides them from `get_objects`.
    """
    gc.collect()
    return [each for each in gc.get_objects() if type(each) is BatchSource]


async def leave_a_consumer(cluster, client, **options):
    async with client.consumer("orders", prefetch=50, **options) as consumer:
        for _ in range(10):
            await (await anext(consumer)).ack()


async def cut_off_a_consumer(cluster, client):
    """Its acks find no leader, and whoever closes it has no time to wait for one."""
    consumer = await client.consumer("orders", prefetch=50).open()
    await (await anext(consumer)).ack()
    cluster.move_leader(1, None)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(consumer.close(), 2)


async def leave_a_transaction(cluster, client):
    async with client.transaction() as tx:
        messages = await tx.receive("orders", max_messages=50)
        await tx.ack(messages[:10])


async def fail_in_a_transaction(cluster, client):
    with contextlib.suppress(KeyError):
        async with client.transaction() as tx:
            await tx.ack(await tx.receive("orders", max_messages=50))
            raise KeyError


@pytest.mark.parametrize(
    "leave",
    [
        leave_a_consumer,
        lambda *both: leave_a_consumer(*both, auto_ack=True),
        cut_off_a_consumer,
        leave_a_transaction,
        fail_in_a_transaction,
    ],
    ids=["consumer", "auto_ack", "cut_off", "transaction", "failed_transaction"],
)
def test_closing_a_consumer_or_transaction_frees_its_messages(leave):
    async def scenario(cluster):
        cluster.create_queue("orders", delivery_limit=0)
        async with cluster.client() as client:
            await client.send_many("orders", [b"%d" % each for each in range(100)])
            await leave(cluster, client)

    run(scenario)
    assert sources() == []


def test_a_message_that_is_kept_is_counted():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send("orders", b"kept")
            return await client.receive("orders")

    kept = run(scenario)
    assert len(sources()) == len(kept) == 1
