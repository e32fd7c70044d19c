"""Once SQS attributes switch a queue's encryption on, senders with cached options store no plain text in it."""

import asyncio

import pytest
from support.secured_world import SecuredWorld
from support.server_world import CLIENT_PORT

from raftq import AccessDenied, InvalidArgument
from raftq.base.reserved_names import OwnLabels
from raftq.client.encryption import MARK
from raftq.client.partitions import Columns, PartitionClient

ENCRYPTED = OwnLabels({"aws:SqsManagedSseEnabled": "true"})
KEYS = {"*": b"k" * 32}


@pytest.fixture(scope="module")
def world():
    with SecuredWorld(groups=1, secured=False) as world:
        yield world
        assert world.failures == []


def after_the_switch(world, name, work, *, keys=KEYS, **options):
    """Run `work` with a client that has sent plain text. Return the bodies that follow, as stored and as decrypted."""

    async def bodies(client):
        return [each.body async for each in client.reader(name, follow=False)][1:]

    async def scenario(admin):
        await admin.create_queue(name, retain="log", **options)
        async with world.client(None, encryption_keys=keys) as sender:
            await sender.send(name, b"before")
            await admin.update_labels(name, ENCRYPTED)
            await work(sender)
        return await bodies(admin)

    stored = world.call(scenario, None)
    return stored, world.call(bodies, None, encryption_keys=KEYS)


def are_encrypted(bodies):
    return all(each.startswith(MARK) for each in bodies)


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_a_producer_sends_its_refused_batches_again_encrypted_and_in_order(world, compression):
    secrets = [b"secret %d " % number * 40 for number in range(6)]

    async def work(sender):
        await asyncio.gather(*(sender.send_many(compression, [each]) for each in secrets))

    stored, opened = after_the_switch(world, compression, work, compression=compression)
    assert are_encrypted(stored)
    assert opened == secrets


def test_an_append_is_repeated_encrypted(world):
    stored, opened = after_the_switch(world, "appended", lambda sender: sender.append("appended", [b"secret"]))
    assert are_encrypted(stored)
    assert opened == [b"secret"]


def test_a_transaction_fails_and_its_repetition_encrypts(world):
    async def commit(sender):
        async with sender.transaction() as transaction:
            await transaction.send("committed", b"secret")

    async def work(sender):
        with pytest.raises(InvalidArgument, match="'committed' has been switched on") as raised:
            await commit(sender)
        assert (raised.value.reason, raised.value.outcome) == ("not_encrypted", "not_applied")
        await commit(sender)

    stored, opened = after_the_switch(world, "committed", work)
    assert are_encrypted(stored)
    assert opened == [b"secret"]


def test_a_producer_without_the_key_is_refused(world):
    async def work(sender):
        with pytest.raises(AccessDenied, match="give the client its key") as raised:
            await sender.send("keyless", b"secret")
        assert raised.value.outcome == "not_applied"

    assert after_the_switch(world, "keyless", work, keys=None) == ([], [])


def test_only_a_writer_of_copies_stores_a_plain_backlog(world):
    async def write(body, *, sends_copies):
        async with PartitionClient(f"n1:{CLIENT_PORT}", outside=world.client_environment) as client:
            writer = await client.writer(await client.queue_info("copied"), 0, "writer", sends_copies=sends_copies)
            writer.write(Columns([body]), gap=2)
            await writer.flush()

    async def work(_):
        with pytest.raises(InvalidArgument, match="takes no plain text"):
            await write(b"secret", sends_copies=False)
        await write(b"backlog", sends_copies=True)

    assert after_the_switch(world, "copied", work)[0] == [b"backlog"]


def test_a_plain_dead_letter_is_still_forwarded(world):
    async def work(sender):
        await sender.create_queue("source", dead_letter_queue="dead")
        await sender.send("source", b"letter")
        [message] = await sender.receive("source", wait=5)
        await message.nack(reject=True)
        assert len(await sender.receive("dead", max_messages=1, wait=5)) == 1
        assert len(await sender.receive("dead", max_messages=1, wait=5)) == 1

    assert after_the_switch(world, "dead", work)[0] == [b"letter"]


def test_at_level_9_plain_text_is_taken_as_by_the_last_release():
    with SecuredWorld(groups=1, secured=False, max_feature_level=9) as world:
        stored, _ = after_the_switch(world, "old", lambda sender: sender.send("old", b"plain"))
    assert stored == [b"plain"]
