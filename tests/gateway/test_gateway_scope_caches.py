"""Other gateways' caches hide neither a change of DeduplicationScope nor a recreated queue, in a simulated cluster."""

import asyncio

import pytest
from gateway_world import Gateway, run

from raftq import AsyncClient
from raftq.base.queue_options import labels_of
from raftq.base.reserved_names import OwnLabels
from raftq.gateway.sqs import call, send_operations

pytestmark = pytest.mark.simulation

QUEUE = "q.fifo"


def another(gateway):
    """A gateway of the same cluster, with an empty cache."""
    return Gateway(gateway.cluster, gateway.clients)


async def succeed(gateway, operation, url, **fields):
    response = await gateway.call(operation, url, **fields) or {}
    assert "Error" not in response, response
    return response


async def create(gateway, **attributes):
    await succeed(gateway, "CreateQueue", None, QueueName=QUEUE, Attributes={"FifoQueue": "true", **attributes})


async def narrow_scope(gateway):
    await succeed(gateway, "SetQueueAttributes", QUEUE, Attributes={"DeduplicationScope": "messageGroup"})


async def put(gateway, group, dedup_id="id"):
    fields = {"MessageBody": group, "MessageGroupId": group, "MessageDeduplicationId": dedup_id}
    sent = await succeed(gateway, "SendMessage", QUEUE, **fields)
    return sent["MessageId"], sent["SequenceNumber"]


def test_no_gateway_acts_on_a_stale_scope(monkeypatch):
    update_labels = AsyncClient.update_labels

    async def scenario(first):
        second, retries = another(first), []

        async def update_and_send(client, name, changes):
            """`second` has just cached the labels when each step is written, and a new gateway has not."""
            await put(second, "warm", "warm")
            await update_labels(client, name, changes)
            retries.extend([await put(each, "a", str(len(changes))) for each in (another(first), second)])

        await create(first)
        monkeypatch.setattr(AsyncClient, "update_labels", update_and_send)
        original = await put(second, "a")
        await narrow_scope(first)
        assert await put(second, "b") != original == await put(second, "a")
        assert retries[0] == retries[1] != retries[2] == retries[3]

    run(scenario)


def test_a_queue_without_a_free_label_still_changes_its_scope():
    async def scenario(gateway):
        other = another(gateway)
        await create(gateway, DeduplicationScope="queue")
        free = 64 - len(labels_of((await gateway.admin.get_queue(QUEUE)).config))
        await gateway.admin.update_labels(QUEUE, {str(number): "x" for number in range(free)})
        await put(other, "warm", "warm")
        await narrow_scope(gateway)
        assert await put(other, "a") != await put(other, "b")

    run(scenario)


def test_repeating_an_interrupted_change_waits_for_the_caches():
    async def scenario(gateway):
        other = another(gateway)
        await create(gateway)
        original = await put(other, "a")
        await gateway.admin.update_labels(QUEUE, OwnLabels({"aws:DeduplicationScope": "messageGroup"}))
        await narrow_scope(gateway)
        assert await put(other, "b") != original

    run(scenario)


def test_a_slow_reply_does_not_keep_the_old_scope_alive(monkeypatch):
    fetch = call.fetch

    async def scenario(gateway):
        slow, has_read, has_changed = another(gateway), asyncio.Event(), asyncio.Event()

        async def stall_once(client, name):
            queue = await fetch(client, name)
            if not has_read.is_set():
                has_read.set()
                await has_changed.wait()
            return queue

        await create(gateway)
        original = await put(gateway, "a")
        monkeypatch.setattr(call, "fetch", stall_once)
        stalled = asyncio.create_task(put(slow, "warm", "warm"))
        await has_read.wait()
        await narrow_scope(gateway)
        has_changed.set()
        await stalled
        assert await put(slow, "b") != original

    run(scenario)


async def delete_cached_queue(gateway):
    """Create and delete a queue. Return another gateway, which still has it in its cache."""
    other = another(gateway)
    await create(gateway)
    await put(other, "warm", "warm")
    await succeed(gateway, "DeleteQueue", QUEUE)
    return other


def test_a_queue_created_again_does_not_inherit_the_old_scope():
    async def scenario(gateway):
        other = await delete_cached_queue(gateway)
        await create(gateway, DeduplicationScope="messageGroup")
        assert await put(other, "a") != await put(other, "b")

    run(scenario)


def test_a_repeated_creation_waits_for_the_caches_too(monkeypatch):
    async def scenario(gateway):
        other = await delete_cached_queue(gateway)
        with monkeypatch.context() as interrupted:
            interrupted.setattr(send_operations, "CACHE_AGE_SECONDS", 0)
            await create(gateway, DeduplicationScope="messageGroup")
        await create(gateway, DeduplicationScope="messageGroup")
        assert await put(other, "a") != await put(other, "b")

    run(scenario)


@pytest.mark.parametrize("stale_side", ["sender", "receiver"])
def test_a_recreated_queue_repeats_no_message_id(stale_side):
    async def scenario(first):
        stale = another(first)
        await succeed(first, "CreateQueue", None, QueueName="q")
        old = await stale.send("q", "old")
        await succeed(first, "DeleteQueue", "q")
        await succeed(first, "CreateQueue", None, QueueName="q")
        sender, receiver = (stale, first) if stale_side == "sender" else (first, stale)
        new = await sender.send("q", "new")
        [received] = await receiver.receive("q")
        assert received["MessageId"] == new["MessageId"] != old["MessageId"]

    run(scenario)
