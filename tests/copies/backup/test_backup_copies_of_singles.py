"""Copies and receipts when one leader has split a batch and the next one has it whole.

A test decides which of the two the source shows, so that it can change at an exact point of a copy.
"""

import asyncio
from contextlib import nullcontext

import pytest
from split_replicas import LIVE, shown_as_split
from support.backup_world import drain, new_repository
from support.kept_copies import churn
from support.kept_files import TUNING
from support.server_moves import call, groups_of, move
from support.server_world import ServerCluster
from support.standby_world import Sites, numbered, roll_back

from raftq.base.batch import Batch
from raftq.base.wire import operations as ops
from raftq.broker.partition_copy import PartitionCopy
from raftq.broker.queue.moving import pieces
from raftq.broker.server import backup_operations
from raftq.broker.server.admin import partition_export, partition_import
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.errors import Busy


async def fill(client, count=100, **options):
    """One batch, of which only the dead letters at `LIVE` are needed. Returns its receipts."""
    await client.create_queue("q", partitions=1, **options)
    receipts = await client.send_many("q", numbered(count))
    assert len(receipts.batches) == 1
    await settle(client, count)
    return receipts


async def settle(client, count=100):
    while count:
        messages = await client.receive("q", max_messages=1_000, wait=5)
        await client.nack([each for each in messages if each.offset in LIVE], reject=True)
        await client.ack([each for each in messages if each.offset not in LIVE])
        count -= len(messages)


async def check_dead_letters(client):
    await client.redrive("q")
    assert await drain(client, "q") == [b"%d" % offset for offset in LIVE]


def first_piece_is_one_single(monkeypatch, *, then_whole):
    """The first leader sends only the first live single. `then_whole` makes the next ignore that."""
    read_piece, calls = partition_export.read_piece, []

    def changing(group, partition, offsets, *, copied, **options):
        if offsets.start >= partition.next_offset:
            return read_piece(group, partition, offsets, copied=copied, **options)
        calls.append(copied)
        if len(calls) == 1:
            with shown_as_split(LIVE[:1]):
                return read_piece(group, partition, offsets, copied=copied, **options)
        copied = 0 if then_whole else copied
        return read_piece(group, partition, offsets, copied=copied, **options)

    monkeypatch.setattr(partition_export, "read_piece", changing)
    monkeypatch.setattr(backup_operations, "read_piece", changing)
    return calls


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_a_read_that_starts_inside_a_batch_gets_singles(compression):
    async def scenario(client):
        await fill(client, compression=compression)
        [group] = await groups_of(client, "q")
        queue = (await client.get_queue("q")).id

        async def read(start, stop):
            request = ops.BACKUP_BATCHES(group=group, cut=0, queue=queue, partition=0, start=start, stop=stop)
            reply = await call(client, request)
            return [each for each, _ in pieces.decode(reply["data"], 0)], reply["stop"]

        [whole], stop = await read(0, 1)
        assert stop == 100
        singles, stop = await read(41, 44)
        assert stop == 44
        assert singles == [(offset, whole.appended_at, Batch(whole.data).single(offset)) for offset in (41, 42, 43)]

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)


@pytest.mark.parametrize("splitter", ["source", "target"])
def test_a_move_goes_on_inside_a_batch_with_more_singles_than_fit_in_a_piece(monkeypatch, splitter):
    calls = first_piece_is_one_single(monkeypatch, then_whole=splitter == "target")

    async def scenario(client):
        await fill(client, 1_200)
        await client.send("q", b"later")
        [source] = await groups_of(client, "q")
        await move(client, "q", group=3 - source)
        assert calls[:2] == [0, 41]
        assert await drain(client, "q") == [b"later"]
        await check_dead_letters(client)
        stored = [each.body async for each in client.reader("q", start=40, follow=False)]
        assert stored == [*numbered(1_160, 40), b"later"]

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)


@pytest.mark.parametrize("is_first_split", [False, True])
def test_an_incremental_backup_takes_a_batch_and_its_singles_as_equal(is_first_split):
    def pieces_of(manifest):
        return manifest.queues[0].partitions[0].pieces

    async def scenario(client):
        repository = new_repository()
        await fill(client)
        with shown_as_split() if is_first_split else nullcontext():
            first = await create(client, repository)
        with nullcontext() if is_first_split else shown_as_split():
            second = await create(client, repository)
        assert pieces_of(second)[0] == pieces_of(first)[0]
        await client.delete_queue("q", force=True)
        await restore(client, repository, second)
        await check_dead_letters(client)

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)


def test_an_incremental_backup_drops_a_batch_that_differs_from_the_singles_at_its_offsets():
    repository = new_repository()

    async def create_queue(east, _):
        await east.create_queue("q", partitions=1)

    async def back_up_other_messages(east, _):
        await east.send_many("q", numbered(100, 500))
        await create(east, repository)

    async def reuse_offsets(east, west):
        await east.send_many("q", numbered(100))
        await settle(east)
        with shown_as_split():
            manifest = await create(east, repository)
        await restore(west, repository, manifest)
        await check_dead_letters(west)

    with Sites(groups=(1, 1)) as sites:
        roll_back(sites, create_queue, back_up_other_messages)
        sites.run(reuse_offsets)


def test_the_next_piece_goes_on_among_the_singles_of_a_batch(monkeypatch):
    live = [offset for offset in range(90) if offset % 30 in (5, 6, 20)]

    async def scenario(client):
        for name in "q", "jobs":
            await client.create_queue(name, partitions=1, audit_retention=0, compression="none")
        for _ in range(3):
            await client.send_many("q", [bytes(1_000)] * 30)
            messages = await client.receive("q", max_messages=30, wait=5)
            await client.nack([each for each in messages if each.offset in live], reject=True)
            await client.ack([each for each in messages if each.offset not in live])
        queue = (await client.get_queue("q")).id
        while len(world.group("n1", 1).log.batches(queue, 0, 0, 90, 1 << 20)) < len(live):
            await churn(client, 10)
            await asyncio.sleep(5)
        monkeypatch.setattr(partition_export, "PIECE_BATCHES", 4)
        found, start = [], 0
        while start < 90:
            request = ops.BACKUP_BATCHES(group=1, cut=0, queue=queue, partition=0, start=start, stop=90)
            reply = await call(client, request)
            start = reply["stop"]
            if reply["data"]:
                found.append([each.base_offset for each, _ in pieces.decode(reply["data"], 0)])
        assert found == [live[:4], live[4:8], live[8:]]

    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(scenario)


async def send_batch(client, way):
    if way == "append":
        return await client.append("q", numbered(100))
    return await client.send_many("q", numbered(100))


@pytest.mark.parametrize("way", ["send", "append"])
def test_a_receipt_finds_its_single_in_a_restored_queue_but_not_in_a_new_one(way):
    async def scenario(client):
        repository = new_repository()
        await client.create_queue("q", partitions=1)
        receipts = await send_batch(client, way)
        await settle(client)
        with shown_as_split():
            await create(client, repository)
        await client.delete_queue("q", force=True)
        await restore(client, repository, repository.manifest())
        [status] = await client.message_status("q", [receipts[70]])
        assert status.state == "dead"
        assert (await client.redrive("q", offsets=[receipts[70]])).count == 1
        assert await drain(client, "q") == [b"70"]

        await client.delete_queue("q", force=True)
        await client.create_queue("q", partitions=1)
        await send_batch(client, way)
        await settle(client)
        with shown_as_split():
            assert (await client.redrive("q", offsets=[receipts[70]])).count == 0

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)


def test_a_move_that_restarts_while_its_state_is_loaded_needs_no_more_batches(monkeypatch):
    """The first leader has split the batch. The next one still has the dead messages at its end."""
    finish = PartitionCopy.finish
    restarts = []
    read_piece = partition_export.read_piece

    def changing(*arguments, **options):
        with nullcontext() if restarts else shown_as_split():
            return read_piece(*arguments, **options)

    async def interrupted(self):
        if restarts:
            return await finish(self)
        stream, shift = await self._copy_state()
        reply = await self._target(ops.VERIFY_IMPORT(stream=stream, shift=shift, **self._to))
        restarts.append(reply)
        raise Busy("the source has another leader")

    async def scenario(client):
        await fill(client)
        [source] = await groups_of(client, "q")
        await move(client, "q", group=3 - source)
        assert [(reply["copied"], reply["verified"]) for reply in restarts] == [(71, False)]
        await check_dead_letters(client)

    monkeypatch.setattr(partition_import, "_VERIFIED_AT_ONCE_BYTES", 0)
    monkeypatch.setattr(partition_export, "read_piece", changing)
    monkeypatch.setattr(PartitionCopy, "finish", interrupted)
    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)
