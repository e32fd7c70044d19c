"""A mirror passes on `delete_key`, and deletes nothing else."""

import asyncio
from contextlib import asynccontextmanager
from random import Random
from unittest.mock import patch

import pytest
from support.server_world import CLIENT_PORT
from support.sparse_world import LOG, SparseWorld
from support.standby_world import Sites, roll_back

from raftq.base.jumps import FIRST_FLOOR
from raftq.broker.queue.commands.recovery_commands import encode_jump
from raftq.client.reading import queue_reads
from raftq.errors import AccessDenied, InvalidArgument
from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.federation.mirrors.retention_holds import list_holds


@pytest.fixture
def world():
    with SparseWorld() as world:
        yield world


async def sync(client):
    await Mirror(client, client, "log", "copy").run(once=True)


@asynccontextmanager
async def mirroring(client):
    task = asyncio.ensure_future(Mirror(client, client, "log", "copy").run())
    try:
        yield
        assert not task.done(), task.result()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def contents(client, name):
    return sorted([(each.key, bytes(each.body)) async for each in client.reader(name, follow=False)])


async def until_equal(client):
    async with asyncio.timeout(60):
        while await contents(client, "copy") != await contents(client, "log"):  # noqa: ASYNC110
            await asyncio.sleep(0.5)


@pytest.mark.parametrize("options", [{}, {"keep_last": 1}, {"keep_last": 3, "forget_keys": True}], ids=str)
@pytest.mark.parametrize("is_running", [False, True])
def test_the_copy_has_what_the_source_has_after_any_writes_and_deletions(world, monkeypatch, options, is_running):
    choose = Random(1)

    async def work(client, round_number):
        for step in range(8):
            keys = [b"k%d" % choose.randrange(9) for _ in range(3)]
            for key in keys:
                receipt = await client.send("log", b"%d.%d" % (round_number, step), key=key)
            if choose.random() < 0.4:
                await client.delete_key("log", key, before=choose.choice([None, receipt.offset]))

    async def scenario(client):
        await client.create_queue("log", partitions=2, **LOG, **options)
        await sync(client)
        for round_number in range(5):
            if is_running:
                async with mirroring(client):
                    await work(client, round_number)
                    await until_equal(client)
            else:
                await work(client, round_number)
                await sync(client)
                await until_equal(client)

    monkeypatch.setattr(queue_reads, "READ_BYTES", 1)
    world.play(scenario)


def test_a_key_goes_although_its_last_value_was_never_copied(world):
    async def scenario(client):
        await client.create_queue("log", partitions=1, keep_last=1, **LOG)
        await client.send("log", b"old", key=b"a")
        await sync(client)
        await client.send("copy", b"local", key=b"b")
        await client.send("log", b"new", key=b"a")
        await asyncio.sleep(5)
        await client.delete_key("log", b"a")
        await sync(client)
        assert await contents(client, "copy") == [(b"b", b"local")]

    world.play(scenario)


def test_a_superseded_message_keeps_its_dead_letter_on_the_target(world):
    async def scenario(client):
        await client.create_queue("log", partitions=1, keep_last=1, **LOG)
        await client.send("log", b"old", key=b"a")
        await sync(client)
        [message] = await client.receive("copy", wait=1)
        await message.nack(reject=True)
        await client.send("log", b"new", key=b"a")
        await asyncio.sleep(5)
        await sync(client)
        assert (await client.describe_queue("copy")).subscriptions["default"].dead == 1

    world.play(scenario)


def test_a_deletion_that_the_target_denies_stops_the_mirror(world, monkeypatch):
    async def deny(*_, **__):
        raise AccessDenied("no manage")

    async def scenario(client):
        await client.create_queue("log", partitions=1, **LOG)
        await client.send("log", b"1", key=b"a")
        await sync(client)
        await client.delete_key("log", b"a")
        with monkeypatch.context() as denying:
            denying.setattr(client, "delete_key", deny)
            with pytest.raises(AccessDenied):
                await sync(client)
        await sync(client)
        assert await contents(client, "copy") == []

    world.play(scenario)


def test_a_new_mirror_refuses_a_target_that_cannot_delete_keys(world):
    async def scenario(client):
        await client.create_queue("log", partitions=1, **LOG)
        await client.create_queue("copy", partitions=1, retain="log")
        await client.send("log", b"1", key=b"a")
        with pytest.raises(InvalidArgument, match="create it with index_keys"):
            await sync(client)
        assert await list_holds(client, "log") == []
        await client.delete_queue("copy")
        await client.create_queue("copy", partitions=1, **LOG)
        await sync(client)
        await client.delete_key("log", b"a")
        await sync(client)
        assert await contents(client, "copy") == []

    world.play(scenario)


def test_an_earlier_mirror_into_a_target_without_index_keys_goes_on_and_warns(world, caplog):
    async def scenario(client):
        await client.create_queue("log", partitions=1, **LOG)
        await client.create_queue("copy", partitions=1, retain="log")
        await client.send("log", b"1", key=b"a")
        with patch("raftq.federation.mirrors.queue_mirror._check_deletions"):
            await sync(client)
        await client.delete_key("log", b"a")
        await sync(client)

    world.play(scenario)
    assert "its copy keeps them: the queue 'copy' has no index_keys" in caplog.text


@pytest.mark.parametrize("jumps", [False, True])
def test_the_copy_of_a_message_that_the_source_has_lost_is_not_deleted(jumps):
    async def mirror(**options):
        source, target = (
            ClusterClient(f"{name}1:{CLIENT_PORT}", outside=sites.east.client_environment) for name in "ew"
        )
        async with source, target:
            await Mirror(source, target, "log", **options).run(once=True)

    async def before(east, _west):
        await east.create_queue("log", partitions=1, **LOG)

    async def lost(east, _west):
        await east.send("log", b"only copy", key=b"a")
        await mirror()

    async def after(east, west):
        await east.describe_queue("log")
        if jumps:
            sites.east.nodes["e1"].host.groups[1].propose(encode_jump(FIRST_FLOOR), b"", lambda *_: None)
        await east.send("log", b"other", key=b"b")
        if jumps:
            await east.send("log", b"new", key=b"a")
            await mirror(allow_gaps=True)
        await east.delete_key("log", b"b")
        await mirror(allow_gaps=True)
        assert await contents(west, "log") == [(b"a", b"new")] * jumps + [(b"a", b"only copy")]

    with Sites(groups=(1, 1)) as sites:
        roll_back(sites, before, lost)
        sites.run(after)
