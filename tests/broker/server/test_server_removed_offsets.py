"""Readers skip removed offsets without an error, whether or not their messages are still stored."""

import asyncio
from unittest.mock import patch

import pytest
from support.server_moves import call
from support.server_world import CLIENT_PORT, NAMES, read_bodies
from support.sparse_world import END, GONE, LEFT, LOG, SIZES, WHOLE, SparseWorld, fill, offsets_of

from raftq import AsyncClient
from raftq.base.addresses import Address
from raftq.base.limits import FEATURE_LEVEL
from raftq.base.wire import operations as ops
from raftq.base.wire.handshake import REMOVED
from raftq.broker.server.admin import offset_operations
from raftq.broker.server.stats.lag import log_status
from raftq.client.reading import queue_reads
from raftq.client.reading.duplicate_records import ReaderDuplicates
from raftq.client.transport.routing import Router
from raftq.errors import OffsetOutOfRange, QueueNotEmpty
from raftq.gateway.ui.browse import FINISHED, WAITING, MessageBrowser, SearchPosition
from raftq.log.storage.group_log import GroupLog


@pytest.fixture
def world():
    with SparseWorld() as world:
        yield world


def read(client, **options):
    return offsets_of(client.reader("log", follow=False, **options))


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_a_reader_begins_at_any_offset_and_reaches_the_end(world, compression, monkeypatch):
    async def check(client):
        messages = [message async for message in client.reader("log", follow=False)]
        assert [(int(each.key), int(each.body)) for each in messages] == [(at, at) for at in LEFT]
        for start in range(END + 1):
            reader = client.reader("log", start=start, cursor=f"from-{start}", follow=False)
            assert await offsets_of(reader) == [offset for offset in LEFT if offset >= start]
            await reader.commit()
            assert (await client.cursors("log"))[f"from-{start}"] == {0: END}
            await client.drop_cursor("log", f"from-{start}")

    async def scenario(client):
        await client.create_queue("log", compression=compression, **LOG)
        await fill(client, *SIZES, body_bytes=200)
        await world.remove(GONE)
        assert world.stored() == set(range(END))
        await check(client)
        await world.compact(client, WHOLE)
        await check(client)
        monkeypatch.setattr(queue_reads, "READ_BYTES", 1)  # Each response has one batch.
        await check(client)

    world.play(scenario)


def test_a_log_whose_messages_are_all_removed_keeps_its_end(world):
    async def empty(client):
        await client.create_queue("log", **LOG)
        await fill(client, 3, 3)
        await client.reader("log", start=1, cursor="early").commit()
        await world.remove(range(6))
        await world.compact(client, range(6))

    async def scenario(client):
        assert await read(client) == await read(client, cursor="early") == []
        following = await client.reader("log", start=2).open()
        waiting = asyncio.ensure_future(anext(following))
        await asyncio.sleep(5)
        assert following.next_offset == 6
        await fill(client, 1)
        assert (await waiting).offset == 6

    world.play(empty)
    world.kill("n1")
    world.start()
    world.play(scenario)


def test_a_start_time_among_removed_messages_is_no_gap(world):
    async def scenario(client):
        await client.create_queue("log", **LOG)
        times = []
        for _ in range(6):
            times.append(client.wall_us())
            await asyncio.sleep(1)
            await fill(client, 2)
            await asyncio.sleep(1)
        gone = [0, 1, 4, 5, 6, 7, 10, 11]
        await world.remove(gone)
        await world.compact(client, gone)
        for batch, time_us in enumerate(times):
            wanted = [offset for offset in (2, 3, 8, 9) if offset >= 2 * batch]
            assert await read(client, start=time_us / 1e6) == wanted

    world.play(scenario)


@pytest.mark.parametrize("overwritten", [[4], [5], [4, 5]], ids=["head", "tail", "batch"])
def test_a_pass_has_a_key_that_is_overwritten_meanwhile(world, overwritten, monkeypatch):
    monkeypatch.setattr(queue_reads, "READ_BYTES", 1)

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, 2, 2, 2)
        reader = client.reader("log", follow=False)
        keys = [(await anext(reader)).key]
        for offset in overwritten:
            await client.send("log", b"new", key=b"%d" % offset)
        await world.remove(overwritten)
        while (message := await anext(reader, None)) is not None:
            keys.append(message.key)
        assert sorted(map(int, keys)) == list(range(6))

    world.play(scenario)


def test_a_pass_from_the_start_survives_the_removal_of_all_that_it_expected(world):
    opener = queue_reads.QueueReads.opener

    async def scenario(client):
        async def overwrite_first(reads):
            """A fetch begins with this call, after the pass has found its end."""
            if world.stored() == {0, 1}:
                await client.append("log", [b"new"] * 2, keys=[b"0", b"1"])
                await world.remove([0, 1])
                await world.compact(client, [0, 1])
            return await opener(reads)

        await client.create_queue("log", **LOG)
        await fill(client, 2)
        with patch.object(queue_reads.QueueReads, "opener", overwrite_first):
            assert await read(client) == [2, 3]

    world.play(scenario)


def test_a_later_pass_does_not_return_what_an_earlier_one_has_fetched_and_is_removed(world):
    opener = queue_reads.QueueReads.opener

    async def scenario(client):
        async def append_first(reads):
            if world.stored() == {0}:
                await fill(client, 2)
            return await opener(reads)

        await client.create_queue("log", **LOG)
        await fill(client, 1)
        reader = client.reader("log", follow=False)
        with patch.object(queue_reads.QueueReads, "opener", append_first):
            assert await offsets_of(reader) == [0]
        await world.remove([1])
        assert await offsets_of(reader) == [2]

    world.play(scenario)


def test_other_gaps_beside_removed_offsets_still_raise(world):
    batches = GroupLog.batches

    def without_offset_4(*arguments, **options):
        return [each for each in batches(*arguments, **options) if each.base_offset != 4]

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, *[1] * 7)
        await world.remove([0, 2, 3, 5])
        await client.trim("log", before=2, force=True)
        reader = client.reader("log", start=0, follow=False)
        with patch.object(GroupLog, "batches", without_offset_4):
            for gap in "0 to 1", "4 to 4":
                with pytest.raises(OffsetOutOfRange, match=f"offsets {gap} of"):
                    await anext(reader)
            assert await offsets_of(reader) == [6]

    world.play(scenario)


def test_duplicates_stay_marked_among_messages_that_are_removed_and_folded(world):
    learn = ReaderDuplicates.learn

    async def scenario(client):
        async def remove_first(*arguments):
            """The reader has fetched the batches, and is about to ask for their records."""
            if 0 in world.stored():
                await world.remove(gone)
                await world.compact(client, gone)
                assert world.leading("log")[1].bounds.folded
            return await learn(*arguments)

        await client.create_queue("log", dedup_window=3_600, **LOG)
        for dedup_id in "abacdcde":
            await client.send("log", b"", key=b"k", dedup_id=dedup_id)
        await client.ack(await client.receive("log", max_messages=10, wait=1))
        gone = [0, 4, 5]
        with patch.object(ReaderDuplicates, "learn", remove_first):
            for _ in range(2):
                marks = {m.offset: m.duplicate async for m in client.reader("log", follow=False, skip_duplicates=False)}
                assert marks == {1: False, 2: True, 3: False, 6: True, 7: False}

    world.play(scenario)


def test_removed_offsets_cross_a_follower_and_cost_no_request():
    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, *SIZES)
        await world.remove(GONE)

    async def through(node):
        async with AsyncClient(f"{node}:{CLIENT_PORT}", outside=world.client_environment) as client:
            only = await client._router.to_address(Address(node, CLIENT_PORT), 5)

            async def to_only(*_):
                return only

            with (
                patch.object(Router, "to_leader", to_only),
                patch.object(queue_reads.QueueReads, "removed", side_effect=AssertionError),
            ):
                assert await read(client) == LEFT

    with SparseWorld(*NAMES) as world:
        world.play(scenario)
        for name in NAMES:
            world.play(lambda _, name=name: through(name))
            plain = world.connect(name)
            aware = world.connect(name, greet=False)
            aware.greet(REMOVED)
            queue = plain.control(do="metadata", queue="log", fresh=True)["queues"][0]
            assert aware.read(queue).removed == [(0, 3), (7, 9), (11, 12), (15, 19)]
            assert plain.read(queue).removed is None
            assert list(map(int, read_bodies(plain.read(queue)))) == list(range(END))


def test_many_ranges_come_in_several_responses_and_pages(world, monkeypatch):
    monkeypatch.setattr(offset_operations, "PAGE_REMOVED_RANGES", 7)
    monkeypatch.setattr(queue_reads, "READ_BYTES", 4_096)

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, *[40] * 5)
        await world.remove(range(0, 200, 2))
        assert await read(client) == list(range(1, 200, 2))
        queue = await client.queue_info("log")
        reply = await client.reads(queue).raw_read(0, 0)
        assert (len(reply.batches), len(reply.removed)) == (1, 32)
        assert (await client.removed(queue, 0, range(9, 191))).ranges == [
            (offset, offset + 1) for offset in range(10, 191, 2)
        ]
        request = ops.REMOVED_OFFSETS(name="log", partition=0, start=5, stop=0)
        assert await call(client, request) == {"ranges": b"", "next": None, "end": 200}

    world.play(scenario)


def test_the_dashboard_shows_no_removed_message(world):
    async def anything(_peeked):
        return True

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, *SIZES)
        await client.ack(await client.receive("log", max_messages=8, wait=1))
        await world.remove(GONE)
        page = await MessageBrowser(client, "log", "default").search(
            SearchPosition(0, 0), last_partition=0, states=(FINISHED, *WAITING), matches=anything, limit=100
        )
        assert [each.message.offset for each in page.found] == LEFT

    world.play(scenario)


@pytest.mark.parametrize("limit", [1, 3, 100])
def test_the_dashboard_finds_dead_letters_that_a_read_leaves_out(world, limit):
    async def anything(_peeked):
        return True

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, *SIZES)
        messages = await client.receive("log", max_messages=100, wait=1)
        dead = [each for each in messages if each.offset not in (2, 9, 16)]
        await client.nack(dead, reject=True)
        await world.remove(GONE)
        await client.trim("log", before=5, force=True)
        found, start = [], SearchPosition(0, 0)
        while start is not None:
            page = await MessageBrowser(client, "log", "default").search(
                start, last_partition=0, states=["dead"], matches=anything, limit=limit
            )
            found += [(each.message.offset, each.message.body) for each in page.found]
            start = page.next
        assert found == [(each.offset, each.body) for each in dead]

    world.play(scenario)


def test_lags_are_left_out_of_a_response_that_they_would_make_too_large(world, monkeypatch):
    monkeypatch.setattr("raftq.broker.server.admin.group_operations.MAX_ITEMS", 20)

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, *SIZES)
        await world.remove(GONE)
        await client.reader("log", start=0, cursor="first").commit()
        assert "lags" in await client._call(ops.CURSORS(name="log"))
        await client.reader("log", start=0, cursor="second").commit()
        assert "lags" not in await client._call(ops.CURSORS(name="log"))
        assert set(await client.cursors("log")) == {"first", "second"}

    world.play(scenario)


def test_a_cursor_does_not_lag_by_removed_messages(world):
    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, *SIZES)
        await world.remove(GONE)
        for start in 0, 8, 15:
            await client.reader("log", start=start, cursor=f"from-{start}").commit()
        [stats] = await client.queue_stats("log")
        lags = {name: lag.messages for name, lag in stats.cursors.items()}
        assert lags == {"from-0": len(LEFT), "from-8": 5, "from-15": 0}
        reasons = " ".join(reason.text for reason in await client.why("log"))
        assert f"'from-0' is {len(LEFT)} behind" in reasons
        assert "'from-8' is 5 behind" in reasons
        with pytest.raises(QueueNotEmpty, match=f"holds {len(LEFT)} retained messages"):
            await client.delete_queue("log")

        await client.drop_cursor("log", "from-0")
        await client.drop_cursor("log", "from-8")
        assert log_status(world.leading("log")[1], "log", FEATURE_LEVEL)["cursor_lag"] == 0

    world.play(scenario)
