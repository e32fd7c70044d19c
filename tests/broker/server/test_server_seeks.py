"""A subscription moves back or forth in every partition, once, while its consumers run."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from support.server_world import ServerCluster

from raftq.base.wire import operations as ops
from raftq.broker.server.subscriptions import seek_operations
from raftq.errors import InvalidArgument, OffsetOutOfRange, QueueFull, QueueNotEmpty, RaftqError


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


async def create_log(client, partitions=3, **options):
    await client.create_queue("q", partitions=partitions, ordering="key", retain="log", **options)
    await client.subscribe("q", "billing")


def send(client, numbers):
    return client.send_many("q", [b"%d" % n for n in numbers], keys=[b"%d" % (n % 7) for n in numbers])


async def handled(client, subscription="billing"):
    found = []
    while messages := await client.receive("q", subscription=subscription, max_messages=500):
        found += [int(each.body) for each in messages]
        await client.ack(messages)
    return sorted(found)


def now(client):
    return datetime.fromtimestamp(client._router.outside.clock.wall() / 1e6, UTC)


def test_it_goes_back_to_a_time_or_an_age_and_the_others_stay(world):
    async def scenario(client):
        await create_log(client)
        await send(client, range(10))
        await asyncio.sleep(30)
        moment = now(client)
        await asyncio.sleep(30)
        await send(client, range(10, 15))
        assert await handled(client) == await handled(client, "default") == list(range(15))
        for to in moment, moment.timestamp(), moment.isoformat(), "45s", timedelta(seconds=45):
            planned = await client.seek("q", "billing", to=to, dry_run=True)
            assert (planned.repeated, planned.skipped, await handled(client)) == (5, 0, [])
            assert await client.seek("q", "billing", to=to) == planned
            assert await handled(client) == list(range(10, 15))
        for to in "earliest", "1000d":
            await client.seek("q", "billing", to=to)
            assert await handled(client) == list(range(15))
        assert await handled(client, "default") == []

    world.carry_out(scenario)


def test_skipping_needs_force_and_earlier_dead_letters_stay(world):
    async def scenario(client):
        await create_log(client, 1)
        await send(client, range(6))
        for message in await client.receive("q", subscription="billing", max_messages=2):
            await message.nack(reject=True)
        assert (await client.seek("q", "billing", to="latest", dry_run=True)).skipped == 4
        with pytest.raises(QueueNotEmpty, match="would skip 4 unfinished messages"):
            await client.seek("q", "billing", to="latest")
        await client.seek("q", "billing", to="latest", force=True)
        assert await handled(client) == []
        [status] = await client.message_status("q", [(0, 3)], subscription="billing")
        assert (status.state, status.reason) == ("discarded", "sought_past")
        result = await client.seek("q", "billing", to=1)
        assert (result.repeated, result.dead, result.offsets) == (5, 1, {0: 1})
        assert await handled(client) == [1, 2, 3, 4, 5]
        assert [each.offset for each in await client.dead_letters("q", subscription="billing")] == [0]

    world.carry_out(scenario)


def test_one_partition_moves_alone(world):
    async def scenario(client):
        await create_log(client)
        receipts = await send(client, range(30))
        await handled(client)
        second = [n for n, each in enumerate(receipts) if each.partition == 2]
        for arguments in {"to": 1, "partition": 2}, {"to": "2/1"}:
            assert (await client.seek("q", "billing", **arguments)).offsets == {2: 1}
            assert await handled(client) == second[1:] != []

    world.carry_out(scenario)


def test_a_refusal_moves_nothing(world):
    async def scenario(client):
        await create_log(client, 2, max_messages=40)
        await client.create_queue("plain")
        for _ in range(4):
            await send(client, range(14))
            await handled(client)
            await handled(client, "default")
        for error, says, arguments in (
            (InvalidArgument, "2 partitions", {"to": 3}),
            (InvalidArgument, "2 partitions", {"to": "3600"}),
            (InvalidArgument, "2 partitions", {"to": 0, "partition": 2}),
            (InvalidArgument, "not in partition", {"to": "0/1", "partition": 1}),
            (InvalidArgument, "ambiguous", {"to": 3600.0}),
            (InvalidArgument, "ambiguous", {"to": "1M"}),
            (InvalidArgument, "no position", {"to": "yesterday"}),
            (InvalidArgument, "future", {"to": now(client) + timedelta(hours=1)}),
            (InvalidArgument, "negative", {"to": timedelta(hours=-1)}),
            (InvalidArgument, "must be", {"to": None}),
            (OffsetOutOfRange, "cannot seek to 99", {"to": "0/99"}),
            (QueueFull, "no room", {"to": "earliest"}),
        ):
            with pytest.raises(error, match=says):
                await client.seek("q", "billing", **arguments)
        with pytest.raises(InvalidArgument, match="never existed"):
            await client.seek("q", "missing", to="earliest")
        with pytest.raises(InvalidArgument, match='retain="log"'):
            await client.seek("plain", "default", to="earliest")
        assert not (await client.seek("q", "billing", to="earliest", dry_run=True)).fits
        assert await handled(client) == []

    world.carry_out(scenario)


def test_a_time_before_the_retention_skips_nothing_that_was_spared(world):
    async def scenario(client):
        await create_log(client, 1, retain_seconds=20)
        await send(client, range(5))
        await asyncio.sleep(90)
        assert (await client.describe_queue("q")).partitions[0].first_offset == 5
        for to in "earliest", "1h":
            assert (await client.seek("q", "billing", to=to)).skipped == 0
        assert await handled(client) == list(range(5))

    world.carry_out(scenario)


def test_a_repeated_request_moves_nothing_twice(world):
    async def scenario(client):
        await create_log(client)
        await send(client, range(9))
        await handled(client)
        request = ops.SEEK(name="q", subscription="billing", to="earliest", call=7)
        first, concurrent = await asyncio.gather(client._call(request), client._call(request))
        assert await handled(client) == list(range(9))
        assert await client._call(request) == first == concurrent
        await client.seek("q", "billing", to="latest")
        with pytest.raises(InvalidArgument, match="another one since"):
            await client._call(request)
        assert await handled(client) == []

    world.carry_out(scenario)


def test_concurrent_seeks_end_alike_in_all_partitions(world):
    async def scenario(client):
        await create_log(client)
        await send(client, range(30))
        await asyncio.gather(*(client.seek("q", "billing", to=to, force=True) for to in ("earliest", "latest") * 2))
        assert await handled(client) in ([], list(range(30)))

    world.carry_out(scenario)


def test_an_interrupted_seek_is_finished_unasked_at_its_own_offsets(world, monkeypatch):
    encode = seek_operations.encode_seek

    def only_the_first(command):
        return encode(command if command.partition == 0 else command._replace(expected_start=99))

    async def begin(client):
        await create_log(client)
        await send(client, range(20))
        with pytest.raises(RaftqError) as failure:
            await client.seek("q", "billing", to="latest", force=True)
        assert failure.value.outcome == "unknown"
        await send(client, range(20, 30))

    async def check(client):
        assert await handled(client) == list(range(20, 30))

    monkeypatch.setattr(seek_operations, "encode_seek", only_the_first)
    world.run(3)
    world.carry_out(begin, timeout=3)
    monkeypatch.undo()
    world.run(10)
    world.carry_out(check)


def test_a_running_consumer_gets_each_key_again_in_order(world):
    async def scenario(client):
        await create_log(client)
        await send(client, range(140))
        got = []

        async def work():
            async with client.consumer("q", subscription="billing", prefetch=10) as consumer:
                async for message in consumer:
                    got.append(int(message.body))
                    await asyncio.sleep(0.01)
                    await message.ack()

        worker = asyncio.create_task(work())
        await asyncio.sleep(0.8)
        await client.seek("q", "billing", to="earliest")
        await asyncio.sleep(10)
        worker.cancel()
        assert len(got) > 170
        for key in range(7):
            of_key = [n for n in got if n % 7 == key]
            whole = list(range(key, 140, 7))
            assert of_key == whole[: len(of_key) - 20] + whole

    world.carry_out(scenario)
