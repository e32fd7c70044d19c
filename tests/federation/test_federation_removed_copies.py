"""Mirrors leave out removed messages, and give a new target the options of its source."""

import asyncio
from unittest.mock import patch

import pytest
from support.sparse_world import END, GONE, LEFT, LOG, SIZES, WHOLE, SparseWorld, fill, mirrored, overwrite

from raftq.client.reading import queue_reads
from raftq.errors import OffsetOutOfRange, ProducerFenced
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.federation.mirrors.republishing import RepublishingCopy


@pytest.fixture
def world():
    with SparseWorld() as world:
        yield world


def test_a_new_mirror_copies_what_is_left_once(world, monkeypatch):
    options = {"keep_last": 3, "forget_keys": True}

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, *SIZES, body_bytes=200)
        await world.remove(GONE)
        assert await mirrored(client, "stored") == LEFT
        await world.compact(client, WHOLE)
        assert await mirrored(client, "compacted") == LEFT

        await client.update_queue("log", **options)
        await client.trim("log", before=4, force=True)
        monkeypatch.setattr(queue_reads, "READ_BYTES", 1)
        assert await mirrored(client) == LEFT[1:]
        assert (await client.get_queue("copy")).options == (await client.get_queue("log")).options
        await fill(client, 1)
        assert await mirrored(client) == [*LEFT[1:], END]

    world.play(scenario)


def test_a_lagging_mirror_leaves_out_a_deleted_key_and_deletes_what_it_had_copied(world):
    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, 2)
        assert await mirrored(client) == [0, 1]
        await fill(client, 3, 1)
        await world.remove([0, 2, 4, 5])
        assert await mirrored(client) == [1, 3]

        await fill(client, 1, 1, 1)
        await world.remove([7])
        await client.trim("log", before=7, force=True)
        with pytest.raises(OffsetOutOfRange, match="removed 1 message "):
            await mirrored(client)

    world.play(scenario)


def test_a_trim_inside_a_batch_is_a_gap_for_a_lagging_mirror(world):
    async def scenario(client):
        await client.create_queue("log", **LOG)
        assert await mirrored(client) == []
        await fill(client, 2, 5)
        await client.trim("log", before=4, force=True)
        with pytest.raises(OffsetOutOfRange, match="removed 4 messages "):
            await mirrored(client)
        await Mirror(client, client, "log", "copy", allow_gaps=True).run(once=True)
        assert [int(message.body) async for message in client.reader("copy", follow=False)] == [4, 5, 6]

    world.play(scenario)


def test_a_mirror_that_is_interrupted_between_the_parts_of_a_batch_continues(world):
    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, 20)
        await world.remove(range(0, 20, 2))
        running = asyncio.ensure_future(Mirror(client, client, "log", "copy").run())
        write = RepublishingCopy._write

        async def write_and_stop(copy, *arguments):
            await write(copy, *arguments)
            if copy.position == 8:
                running.cancel()

        with patch.object(RepublishingCopy, "_write", write_and_stop):
            await asyncio.gather(running, return_exceptions=True)
        assert running.cancelled()
        assert await mirrored(client) == list(range(1, 20, 2))

    world.play(scenario)


def test_a_single_run_has_a_key_that_is_overwritten_meanwhile(world):
    copy = RepublishingCopy.copy

    async def scenario(client):
        async def overwrite_first(*arguments):
            if world.stored() == {0, 1}:
                await client.send("log", b"7", key=b"1")
                await world.remove([1])
            await copy(*arguments)

        await client.create_queue("log", **LOG)
        await fill(client, 2)
        with patch.object(RepublishingCopy, "copy", overwrite_first):
            assert await mirrored(client) == [0, 7]

    world.play(scenario)


def test_a_single_run_ends_although_its_target_is_slower_than_the_writers(world, monkeypatch):
    monkeypatch.setattr(queue_reads, "READ_BYTES", 1)
    keys = [b"a", b"b", b"c", b"d"]
    write = RepublishingCopy._write

    async def scenario(client):
        async def write_slowly(copy, *arguments):
            assert copy.position < 50
            await overwrite(world, client, keys)
            await write(copy, *arguments)

        await client.create_queue("log", **LOG)
        await overwrite(world, client, keys)
        with patch.object(RepublishingCopy, "_write", write_slowly):
            await Mirror(client, client, "log", "copy").run(once=True)
        copies = [each async for each in client.reader("copy", follow=False)]
        assert [each.key for each in copies[-4:]] == keys
        assert await mirrored(client) == [int(each.body) async for each in client.reader("log", follow=False)]

    world.play(scenario)


@pytest.mark.parametrize("declares_gaps", [True, False])
def test_a_mirror_that_was_replaced_does_not_take_over_again_at_removed_offsets(world, declares_gaps):
    async def scenario(client):
        step = "_write" if declares_gaps else "_skip_to"
        original = getattr(RepublishingCopy, step)

        async def replace(copy, *arguments):
            if copy.position:
                await copy._writer.flush()
                await client.writer(copy.target_queue, 0, copy._name)
            await original(copy, *arguments)

        await client.create_queue("log", **LOG)
        await fill(client, 3)
        await world.remove([1])
        with (
            patch.object(RepublishingCopy, "_may_declare_gap", return_value=declares_gaps),
            patch.object(RepublishingCopy, step, replace),
            pytest.raises(ProducerFenced),
        ):
            await mirrored(client)
        assert await mirrored(client) == [0, 2]

    world.play(scenario)


def test_a_mirror_leaves_out_removed_offsets_that_span_two_responses(world, monkeypatch):
    monkeypatch.setattr(queue_reads, "READ_BYTES", 1)  # Each response has one batch.

    async def scenario(client):
        await client.create_queue("log", **LOG | {"audit_retention": 3_600})
        await fill(client, 3, 3, 3)
        await world.remove([2, 3, 5, 6, 7])
        assert await mirrored(client) == [0, 1, 4, 8]

    world.play(scenario)
