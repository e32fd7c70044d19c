"""Clients and nodes free what they keep for a queue once it is deleted, and no earlier."""

import asyncio

import pytest
from support.secured_world import SecuredWorld

from raftq.client.transport import router_cache
from raftq.errors import QueueNotFound


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(router_cache, "KEYS_MIN", 2)
    with SecuredWorld(groups=1) as world:
        world.add_user("ann", send="reply-*")
        yield world


async def churn(admin, client):
    for number in range(8):
        await admin.create_queue(f"reply-{number}")
        await client.send(f"reply-{number}", b"done")
        await admin.delete_queue(f"reply-{number}", force=True)


def test_only_the_producers_of_deleted_queues_are_freed(world):
    async def work(admin):
        async with world.client("ann") as client:
            for name in ("reply-live", "reply-again"):
                await admin.create_queue(name)
                await client.send(name, b"first")
            await admin.delete_queue("reply-again", force=True)
            await admin.create_queue("reply-again")
            await client.send("reply-again", b"second")
            before = dict(client._producers)
            await churn(admin, client)
            assert before.items() <= client._producers.items()
            assert "reply-0" not in {*client._producers, *client._router._queues}
            with pytest.raises(QueueNotFound):
                await client.send("reply-0", b"late")
            await admin.create_queue("reply-0")
            assert (await client.send("reply-0", b"new")).offset == 0
            await asyncio.sleep(0.5)

    world.call(work)
    for node in world.nodes.values():
        assert node.stats.counts.take_totals().keys() <= node.metadata.machine.queue_rows.keys()


@pytest.mark.parametrize("is_unknown", [False, True])
def test_after_a_revocation_a_producer_stays_only_if_an_outcome_is_unknown(world, is_unknown):
    async def work(admin):
        await admin.create_queue("orders")
        await admin.grant("ann", "send", "orders")
        async with world.client("ann") as client:
            await client.send("orders", b"first")
            client._producers["orders"]._has_unknown = is_unknown
            await admin.revoke("ann", "send", "orders")
            await churn(admin, client)
            assert ("orders" in client._producers) is is_unknown

    world.call(work)
