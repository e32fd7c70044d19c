"""A leader matches stored messages for a filtered subscription that starts before "latest"."""

import asyncio
from types import SimpleNamespace

import pytest
from support.kept_files import TUNING
from support.server_moves import groups_of
from support.server_world import ServerCluster
from support.stored_matches import matching_stalled
from support.waiting import until_async

from raftq.base.batch.returned import marker_for
from raftq.base.queue_options import FILTERS_KEY
from raftq.base.reserved_names import RETURNED_HEADER
from raftq.broker.queue.administration import seeking
from raftq.broker.server.subscriptions import seek_operations, stored_matches
from raftq.errors import InvalidArgument, QueueFull, QueueNotEmpty, UnsupportedVersion

PAID = {"type": "paid"}


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


async def send(client, numbers):
    """Every third number is paid. There are four keys."""
    bodies = [b"%d" % number for number in numbers]
    headers = [{"type": "placed" if number % 3 else "paid", "id": number} for number in numbers]
    return await client.send_many("q", bodies, keys=[b"%d" % (number % 4) for number in numbers], headers=headers)


async def drain(client, subscription="s"):
    numbers = []
    while messages := await client.receive("q", subscription=subscription, max_messages=500, wait=0.5):
        await client.ack(messages)
        numbers += [int(message.body) for message in messages]
    return numbers


def by_key(numbers):
    return [[number for number in numbers if number % 4 == key] for key in range(4)]


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_it_gets_the_stored_matches_in_key_order_while_sends_go_on(world, compression):
    async def scenario(client):
        await client.create_queue("q", partitions=3, ordering="key", retain="log", compression=compression)
        await send(client, range(1_500))
        await client.send("q", b"without headers")
        subscribing = asyncio.create_task(client.subscribe("q", "s", filter=PAID, start="earliest"))
        sent = 1_500
        while not subscribing.done():
            await send(client, range(sent, sent := sent + 6))
        await subscribing
        assert (await client.describe_queue("q", subscription="s")).depth == sent // 3
        assert by_key(await drain(client)) == by_key(range(0, sent, 3))
        await client.subscribe("q", "s", filter=PAID, start="earliest")
        assert await drain(client) == []

    world.carry_out(scenario)


def test_it_starts_at_a_time_or_an_offset_and_by_default_at_the_next_message(world):
    async def scenario(client):
        await client.create_queue("q", retain="log", partitions=1)
        await send(client, range(6))
        await asyncio.sleep(2)
        since = client._router.outside.clock.wall() / 1e6 - 1
        await send(client, range(6, 12))
        for name, start in ("time", since), ("offset", 4), ("end", 12), ("plain", None):
            await client.subscribe("q", name, filter=PAID, start=start)
        assert [await drain(client, name) for name in ("time", "offset", "end", "plain")] == [[6, 9], [6, 9], [], []]

    world.carry_out(scenario)


def test_it_gets_no_duplicate_cancelled_deleted_or_foreign_message(world):
    async def scenario(client):
        await client.create_queue("q", retain="log", partitions=1, index_keys=True, dedup_window=600)
        for body in b"0", b"1":
            await client.send("q", body, headers=PAID, dedup_id="same")
        await client.cancel("q", [await client.send("q", b"2", headers=PAID, delay=5)])
        await client.send("q", b"3", headers=PAID, key=b"deleted")
        await client.delete_key("q", b"deleted")
        marker = {RETURNED_HEADER: marker_for("default", queue="q", time_us=10**15)}
        await client.send("q", b"4", headers=PAID | marker, timestamp=1e9)
        await client.send("q", b"5", headers=PAID, delay=5)
        await client.subscribe("q", "s", filter=PAID, start="earliest")
        assert (await client.describe_queue("q", subscription="s")).depth == 2
        assert await drain(client) == [0]
        await asyncio.sleep(5)
        assert await drain(client) == [5]

    world.carry_out(scenario)


def test_only_its_matches_must_fit_the_limit(world):
    async def scenario(client):
        await client.create_queue("q", retain="log", partitions=1, max_messages=25)
        for first in range(0, 60, 20):
            await send(client, range(first, first + 20))
            await drain(client, "default")
        with pytest.raises(QueueFull):
            await client.subscribe("q", "s", filter={"type": "placed"}, start="earliest")
        with pytest.raises(InvalidArgument, match="subscription"):
            await drain(client)
        await client.subscribe("q", "s", filter=PAID, start="earliest")
        assert await drain(client) == [*range(0, 60, 3)]

    world.carry_out(scenario)


FURTHER_BACKLOGS = {
    "subscribe": lambda client: client.subscribe("q", "t", filter={"id": [1, 2, 4, 5, 7, 8]}, start="earliest"),
    "subscribe to all": lambda client: client.subscribe("q", "t", start=50),
    "redrive": lambda client: client.redrive("q"),
    "redeliver": lambda client: client.redeliver("q", [(0, offset) for offset in (1, 2, 4, 5, 7, 8)]),
    "seek": lambda client: client.seek("q", "default", to=50, partition=0),
}


@pytest.mark.parametrize("call", FURTHER_BACKLOGS.values(), ids=FURTHER_BACKLOGS)
@pytest.mark.parametrize("limit", [25, 27])
def test_a_further_backlog_must_fit_beside_that_of_a_joining_subscription(world, call, limit):
    """The subscription takes 20 messages, and each call adds 6 or 7 others."""

    async def scenario(client):
        await client.create_queue("q", retain="log", partitions=1, max_messages=limit)
        for first in range(0, 60, 20):
            await send(client, range(first, first + 20))
            for message in await client.receive("q", max_messages=20):
                if message.offset in (1, 2, 4, 5, 7, 8):
                    await client.nack(message, reject=True)
                else:
                    await client.ack(message)
        with matching_stalled(commands=0) as stall:
            subscribing = asyncio.create_task(client.subscribe("q", "s", filter=PAID, start="earliest"))
            await until_async(lambda: stall.has_stalled)
            calling = asyncio.create_task(call(client))
            await asyncio.sleep(1)
        await subscribing
        if limit == 25:
            with pytest.raises(QueueFull):
                await calling
            assert sorted((await client.describe_queue("q")).subscriptions) == ["default", "s"]
        else:
            await calling
        assert await drain(client) == [*range(0, 60, 3)]

    world.carry_out(scenario)


def test_a_seek_is_not_refused_for_messages_that_a_joining_subscription_takes_meanwhile(world, monkeypatch):
    """The seek has counted them as further messages, and now they count against the limit as well."""
    monkeypatch.setattr(seeking, "_STEP_SPANS", 1)

    async def scenario(client):
        await client.create_queue("q", retain="log", partitions=1, max_messages=60)
        await send(client, range(60))
        await client.ack((await client.receive("q", max_messages=60))[::3])
        joined = asyncio.Event()
        steps = []
        step = seeking.SeekCounter.step

        def slow_step(counter, *state):
            if len(steps) < 10 or joined.is_set():
                steps.append(step(counter, *state))

        with matching_stalled(commands=0) as stall:
            subscribing = asyncio.create_task(client.subscribe("q", "s", filter=PAID, start="earliest"))
            await until_async(lambda: stall.has_stalled)
            monkeypatch.setattr(seeking.SeekCounter, "step", slow_step)
            monkeypatch.setattr(seek_operations, "asyncio", SimpleNamespace(sleep=lambda _: asyncio.sleep(0.01)))
            planning = asyncio.create_task(client.seek("q", "default", to="earliest", dry_run=True))
            await until_async(lambda: len(steps) == 10)
        await subscribing
        joined.set()
        assert (await planning).fits

    world.carry_out(scenario)


def test_a_new_leader_goes_on_although_the_caller_has_gone(world):
    async def begin(client):
        await client.create_queue("q", retain="log", partitions=1)
        await send(client, range(60))
        subscribing = asyncio.create_task(client.subscribe("q", "s", filter=PAID, start="earliest"))
        await until_async(lambda: stall.has_stalled)
        subscribing.cancel()
        return await groups_of(client, "q")

    async def finish(client):
        await asyncio.sleep(10)
        assert (await client.describe_queue("q", subscription="s")).depth == 20
        assert await drain(client) == [*range(0, 60, 3)]

    with matching_stalled() as stall:
        [group] = world.carry_out(begin)
        world.kill(world.leader(group))
    world.carry_out(finish)


def test_level_9_refuses_it_and_changes_nothing():
    async def scenario(client):
        await client.create_queue("q", retain="log")
        with pytest.raises(UnsupportedVersion, match="needs feature level 10; leave out start"):
            await client.subscribe("q", "s", filter=PAID, start="earliest")
        assert FILTERS_KEY not in (await client.get_queue("q")).config

    with ServerCluster("n1", max_feature_level=9) as world:
        world.carry_out(scenario)


def test_a_seek_counts_and_repeats_what_the_present_filter_matches(world):
    async def scenario(client):
        await client.create_queue("q", partitions=3, ordering="key", retain="log")
        await send(client, range(30))
        await client.subscribe("q", "s", filter=PAID)
        await send(client, range(30, 60))
        assert len(await drain(client)) == 10
        counted = await client.seek("q", "s", to="earliest", dry_run=True)
        assert (counted.repeated, counted.skipped, await drain(client)) == (20, 0, [])
        assert await client.seek("q", "s", to="earliest") == counted
        await client.update_subscription("q", "s", filter={"type": "placed"})
        counted = await client.seek("q", "s", to="earliest", dry_run=True)
        assert (counted.repeated, counted.skipped) == (40, 20)
        with pytest.raises(QueueNotEmpty):
            await client.seek("q", "s", to="earliest")
        await client.seek("q", "s", to="earliest", force=True)
        assert by_key(await drain(client)) == by_key([number for number in range(60) if number % 3])

    world.carry_out(scenario)


def test_a_seek_needs_room_only_for_its_matches_and_lets_sends_in(world):
    async def scenario(client):
        await client.create_queue("q", retain="log", partitions=1, max_messages=25)
        await client.subscribe("q", "s", filter=PAID)
        await client.unsubscribe("q", "default")
        for first in range(0, 60, 20):
            await send(client, range(first, first + 20))
            await drain(client)
        with matching_stalled(commands=0) as stall:
            seeking = asyncio.create_task(client.seek("q", "s", to="earliest"))
            await until_async(lambda: stall.has_stalled)
            await send(client, [60])
        assert (await seeking).repeated == 20
        assert await drain(client) == [*range(0, 61, 3)]
        await client.update_subscription("q", "s", filter={"type": "placed"})
        with pytest.raises(QueueFull):
            await client.seek("q", "s", to="earliest")

    world.carry_out(scenario)


def test_a_count_that_outlasts_its_requests_goes_on(world, monkeypatch):
    async def scenario(client):
        await client.create_queue("q", retain="log", partitions=1)
        await send(client, range(3_000))
        await client.subscribe("q", "s", filter=PAID)
        assert (await client.seek("q", "s", to=0, dry_run=True)).repeated == 1_000

    monkeypatch.setattr(stored_matches, "_MESSAGES_PER_STEP", 1)
    monkeypatch.setattr(stored_matches, "_WAIT_US", 1_000)
    world.carry_out(scenario)


def test_it_reads_what_is_left_of_a_compacted_log():
    async def scenario(client):
        await client.create_queue("q", partitions=1, index_keys=True, keep_last=1)
        await client.unsubscribe("q", "default")
        for number in range(300):
            keys = [b"%d" % number if number % 50 == 0 else b"hot", b"hot", b"hot"]
            await client.send_many("q", [b"%3000d" % number] * 3, keys=keys, headers=PAID)
        await asyncio.sleep(60)
        [group] = await groups_of(client, "q")
        assert world.group("n1", group).machine.passing is not None
        await client.subscribe("q", "s", filter=PAID, start="earliest")
        assert await drain(client) == [*range(0, 300, 50), 299]
        await client.seek("q", "s", to="earliest")
        assert await drain(client) == [*range(0, 300, 50), 299]

    with ServerCluster("n1", tuning=TUNING) as world:
        world.carry_out(scenario)
