"""A producer learns that its queue was deleted, also if its next request opens an epoch."""

import asyncio

import pytest
from support.server_world import CLIENT_PORT, ServerCluster

from raftq import AsyncClient
from raftq.base.wire import operations as ops
from raftq.client.producing.producer_identity import ProducerIdentity
from raftq.client.producing.send_queue import SendQueue
from raftq.errors import Busy, QueueFull, QueueNotFound


@pytest.fixture
def world():
    with ServerCluster(groups=1) as world:
        yield world


def another_client(world):
    return AsyncClient(f"n1:{CLIENT_PORT}", outside=world.client_environment)


def delete_before_next(monkeypatch, step, admin, *, recreate=False):
    """Delete the queue just before a producer next takes this step."""
    original = getattr(ProducerIdentity, step)

    async def after_deletion(identity, seconds):
        monkeypatch.setattr(ProducerIdentity, step, original)
        await admin.delete_queue("jobs", force=True)
        await asyncio.sleep(1)  # Every node has now dropped it from its metadata.
        if recreate:
            await admin.create_queue("jobs")
        await original(identity, seconds)

    monkeypatch.setattr(ProducerIdentity, step, after_deletion)


@pytest.mark.parametrize("recreate", [False, True])
def test_a_producer_with_a_sequence_gap_follows_a_deletion(world, monkeypatch, recreate):
    monkeypatch.setattr(SendQueue, "_take_numbers_back", lambda _: None)

    async def work(admin):
        await admin.create_queue("jobs", max_messages=1)
        async with another_client(world) as client:
            await client.send("jobs", b"fills the queue")
            with pytest.raises(QueueFull):
                await client.send("jobs", b"leaves a gap")
            delete_before_next(monkeypatch, "renew", admin, recreate=recreate)
            if not recreate:
                with pytest.raises(QueueNotFound):
                    await client.send("jobs", b"late")
                await admin.create_queue("jobs")
            assert (await client.send("jobs", b"new")).offset == 0

    world.carry_out(work)


def test_a_named_producer_does_not_open_on_a_deleted_queue(world, monkeypatch):
    async def work(admin):
        await admin.create_queue("jobs")
        delete_before_next(monkeypatch, "take_over", admin)
        async with another_client(world) as client:
            with pytest.raises(QueueNotFound, match="'jobs' was deleted"):
                await client.producer("jobs", name="importer").open()

    world.carry_out(work)


def test_a_queue_that_a_node_does_not_know_yet_is_not_taken_for_deleted(world):
    async def work(admin):
        opening = ops.OPEN_PRODUCER(queue=1_000, partition=0, producer=1, opener=1, epoch=0)
        with pytest.raises(Busy, match="is not known"):
            await admin._router.call(opening, 1)

    world.carry_out(work)
