"""Only what a log retains counts against `retain_bytes`, however a replica stores it."""

import asyncio
import random
from dataclasses import replace
from unittest.mock import patch

import pytest
from support.server_world import SECOND, SHORT_LOGS, ServerCluster

from raftq.base.batch import CODECS
from raftq.broker.server.keys.superseded import WindowSearch
from raftq.errors import Busy
from raftq.log.storage.retained_size import RetainedSize

EXPIRING = replace(SHORT_LOGS, expire_us=SECOND // 2)
ERASING = replace(EXPIRING, erase_within_us=2 * SECOND)
LOG = {"retain": "log", "index_keys": True}
BATCHES = 8
EVENTS = 50


@pytest.fixture
def world():
    with ServerCluster("n1", tuning=EXPIRING) as world:
        yield world


async def offsets_after_expiry(client):
    await asyncio.sleep(2)
    return [message.offset async for message in client.reader("q", follow=False)]


async def stored_bytes(world, client):
    queue = await client.describe_queue("q")
    log = world.group(world.names[0], 1).log
    return sum(len(each.data) for each in log.batches(queue.id, 0, 0, BATCHES * EVENTS, 1 << 30))


async def send_events(client, batches=BATCHES):
    """Each batch has one event of the customer `erased`."""
    keys = [b"erased" if number == 7 else b"other" for number in range(EVENTS)]
    for _ in range(batches):
        await client.send_many("q", [b"event %d " % n * 10 for n in range(EVENTS)], keys=keys)


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_large_removed_values_do_not_count_for_their_neighbours(world, compression):
    """The neighbours are short, or else as long as the removed values but far more compressible."""
    choose = random.Random(1)
    setting = bytes(10 if compression == "none" else 5_000)

    async def scenario(client):
        await client.create_queue("q", **LOG, keep_last=1, retain_bytes=12_000, compression=compression)
        for number in range(20):
            bodies = [setting, choose.randbytes(5_000)]
            await client.send_many("q", bodies, keys=[b"%d" % number, b"busy"])
        assert await offsets_after_expiry(client) == [*range(0, 40, 2), 39]

    world.carry_out(scenario)


def test_large_retained_values_count_in_full_beside_small_removed_ones(world):
    async def scenario(client):
        await client.create_queue("q", **LOG, keep_last=1, retain_bytes=12_000)
        for number in range(6):
            keys = [b"%d" % number, *[b"busy"] * 9]
            await client.send_many("q", [bytes(5_000), *[b""] * 9], keys=keys)
        assert await offsets_after_expiry(client) == [40, 50, 59]

    world.carry_out(scenario)


def test_overwrites_expire_nothing_while_keep_last_is_behind(world):
    read_window = WindowSearch._read_window
    caught_up = asyncio.Event()

    def lagging(search, *arguments):
        if not caught_up.is_set():
            raise Busy("the search is behind")
        return read_window(search, *arguments)

    async def scenario(client):
        await client.create_queue("q", **LOG, keep_last=1, retain_bytes=5_000)
        await client.send("q", b"value", key=b"quiet")
        await client.send_many("q", [bytes(1_000)] * 20, keys=b"busy")
        assert len(await offsets_after_expiry(client)) == 21
        caught_up.set()
        await asyncio.sleep(10)
        assert await offsets_after_expiry(client) == [0, 20]

    with patch.object(WindowSearch, "_read_window", lagging):
        world.carry_out(scenario)


@pytest.mark.parametrize(("sent_with", "changed_to"), [("none", "none"), ("lz4", "lz4"), ("zstd", "none")])
def test_erasure_expires_nothing_of_a_full_log_whichever_replica_leads(sent_with, changed_to):
    others = [offset for offset in range(BATCHES * EVENTS) if offset % EVENTS != 7]

    async def erase(client):
        await client.create_queue("q", **LOG, audit_retention=0, compression=sent_with)
        await send_events(client)
        await asyncio.sleep(0.5)
        limit = await stored_bytes(world, client)
        await client.update_queue("q", retain_bytes=limit, compression=changed_to)
        await client.delete_key("q", b"erased")
        await asyncio.sleep(4)
        assert await stored_bytes(world, client) > 2 * limit

    async def check(client):
        assert await offsets_after_expiry(client) == others

    with ServerCluster(groups=1, tuning=ERASING) as world:
        world.carry_out(erase)
        for name in world.names:
            world.kill(name)
            world.leader(1)
            world.start(name)
            world.carry_out(check)


@pytest.mark.parametrize("tuning", [EXPIRING, ERASING], ids=["whole", "split"])
@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_the_limit_applies_to_what_is_left_after_a_deletion(tuning, compression):
    async def scenario(client):
        await client.create_queue("q", **LOG, audit_retention=0, compression=compression)
        await send_events(client)
        limit = await stored_bytes(world, client) // 2
        await client.delete_key("q", b"erased")
        await asyncio.sleep(4)
        await client.update_queue("q", retain_bytes=limit)
        assert 3.5 * EVENTS <= (await offsets_after_expiry(client))[0] <= 4 * EVENTS
        await send_events(client, 2)
        assert 5.5 * EVENTS <= (await offsets_after_expiry(client))[0] <= 6 * EVENTS

    with ServerCluster("n1", tuning=tuning) as world:
        world.carry_out(scenario)


def test_messages_that_were_settled_before_a_queue_became_a_log_do_not_count(world):
    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", b"due later", delay=5)
        await client.send("q", bytes(20_000))
        await client.ack(await client.receive("q"))
        await client.update_queue("q", retain_bytes=10_000)
        assert [each.body for each in await client.receive("q", wait=10)] == [b"due later"]

    world.carry_out(scenario)


def test_a_limit_that_is_raised_during_a_measurement_holds(world):
    floor = RetainedSize.floor
    is_measured = asyncio.Event()
    is_raised = asyncio.Event()

    def slow_floor(size, limit):
        result = yield from floor(size, limit)
        while result and not is_raised.is_set():
            is_measured.set()
            yield 1 << 30
        return result

    async def scenario(client):
        await client.create_queue("q", **LOG, keep_last=EVENTS, retain_bytes=1_000)
        await send_events(client, 1)
        await is_measured.wait()
        await client.update_queue("q", retain_bytes=100_000)
        is_raised.set()
        assert len(await offsets_after_expiry(client)) == EVENTS

    with patch.object(RetainedSize, "floor", slow_floor):
        world.carry_out(scenario)


def test_a_first_removal_during_a_measurement_expires_nothing(world):
    """The trim cuts the oldest batch, so the leader must read that one."""
    floor = RetainedSize.floor
    has_begun = asyncio.Event()
    is_removed = asyncio.Event()

    def slow_floor(size, limit):
        steps = floor(size, limit)
        if not has_begun.is_set():
            next(steps)
            has_begun.set()
        while not is_removed.is_set():
            yield 1 << 30
        return (yield from steps)

    async def scenario(client):
        await client.create_queue("q", **LOG, compression="none")
        await client.send_many("q", [b"trimmed", bytes(1_000)], keys=b"quiet")
        await client.send("q", bytes(1_400), key=b"erased")
        await client.send("q", b"newest", key=b"quiet")
        await client.trim("q", before=1, force=True)
        await client.update_queue("q", retain_bytes=2_000)
        await has_begun.wait()
        await client.delete_key("q", b"erased")
        is_removed.set()
        assert await offsets_after_expiry(client) == [1, 3]

    with patch.object(RetainedSize, "floor", slow_floor):
        world.carry_out(scenario)


def test_a_long_log_is_read_once_and_later_removals_make_room(world):
    async def send(client, numbers):
        for number in numbers:
            await client.send("q", bytes(100_000), key=b"%d" % number)

    async def scenario(client):
        await client.create_queue("q", **LOG, keep_last=1, retain_bytes=3_050_000)
        await send(client, [*range(30), 29])
        assert len(await offsets_after_expiry(client)) == 30
        with patch.object(RetainedSize, "_read") as read:
            await asyncio.sleep(2)
        read.assert_not_called()
        await send(client, [3, 15])
        assert (await offsets_after_expiry(client))[0] == 0
        await send(client, [30, 31])
        assert (await offsets_after_expiry(client))[0] == 2

    world.carry_out(scenario)


@pytest.mark.parametrize("tuning", [EXPIRING, ERASING], ids=["whole", "split"])
def test_the_trimmed_part_of_a_batch_does_not_count(tuning):
    async def scenario(client):
        await client.create_queue("q", retain="log", audit_retention=0)
        await client.send_many("q", [bytes(20)] * 200)
        await client.send("q", bytes(500))
        await client.trim("q", before=150, force=True)
        await asyncio.sleep(4)
        await client.update_queue("q", retain_bytes=2_500)
        assert await offsets_after_expiry(client) == list(range(150, 201))
        await client.send("q", bytes(1_600))
        assert await offsets_after_expiry(client) == [200, 201]

    with ServerCluster("n1", tuning=tuning) as world:
        world.carry_out(scenario)


def test_erasure_does_not_make_a_leader_read_a_log_without_removals():
    async def scenario(client):
        await client.create_queue("q", retain_bytes=35_000, audit_retention=0)
        await asyncio.sleep(2)
        for _ in range(6):
            await client.send_many("q", [bytes(5_000)] * 2)
            await asyncio.sleep(2)
        assert await offsets_after_expiry(client) == list(range(6, 12))

    with ServerCluster("n1", tuning=ERASING) as world, patch.object(RetainedSize, "_extend") as extend:
        world.carry_out(scenario)
    extend.assert_not_called()


def test_single_sends_do_not_count_as_compressed_after_a_change_of_options(world):
    async def scenario(client):
        await client.create_queue("q", **LOG, keep_last=1, retain_bytes=12_000)
        queue = await client.describe_queue("q")
        partition = world.group("n1", 1).machine.partition_state(queue.id, 0)
        partition.strongest_codec = CODECS["zstd"]  # As when it is loaded from a snapshot.
        for number in range(6):
            await client.send("q", bytes(5_000), key=b"%d" % number)
            await client.send("q", b"", key=b"busy")
        assert await offsets_after_expiry(client) == [8, 10, 11]

    world.carry_out(scenario)
