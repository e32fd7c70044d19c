"""Adding partitions to a queue that is in use, on whole nodes in virtual time."""

import asyncio
from contextlib import suppress

import pytest
from support.server_world import ServerCluster

from raftq import AsyncClient, InvalidArgument, RaftqError

KEYS = [b"%d" % number for number in range(60)]


def another(world, **options):
    return AsyncClient("n1:70,n2:70,n3:70", outside=world.client_environment, **options)


async def drain(client, queue, subscription="default"):
    bodies = []
    while found := await client.receive(queue, max_messages=500, subscription=subscription):
        await client.ack(found)
        bodies += [message.body for message in found]
    return sorted(bodies)


def test_an_idle_consumer_and_a_running_producer_use_the_new_groups(world):
    async def scenario(client):
        await client.create_queue("live")
        async with another(world) as user, user.consumer("live") as consumer:
            await user.send("live", b"first")
            await (await anext(consumer)).ack()
            assert (await client.update_queue("live", partitions=3)).partitions == 3
            assert len({row.group for row in (await client.describe_queue("live")).partitions}) == 3
            for sender in (client, user):
                receipts = await sender.send_many("live", KEYS, keys=KEYS)
                assert {receipt.partition for receipt in receipts} == {0, 1, 2}
                async with asyncio.timeout(1):
                    assert {(await anext(consumer)).body for _ in KEYS} == set(KEYS)

    world.carry_out(scenario)


def test_clients_that_only_send_poll_or_read_notice_too(world):
    async def scenario(client):
        await client.create_queue("poll", dedicated=True)
        async with another(world) as sender, another(world) as poller:
            await sender.send("poll", b"first")
            await drain(poller, "poll")
            async with sender.producer("poll", name="one") as named:
                await client.update_queue("poll", partitions=2)
                assert [each async for each in poller.reader("poll", partition=1, follow=False)] == []
                for _ in range(2):
                    await asyncio.sleep(3)
                    receipts = await sender.send_many("poll", KEYS, keys=KEYS)
                    assert await drain(poller, "poll") == sorted(KEYS)
                assert {receipt.partition for receipt in receipts} == {0, 1}
                assert {each.partition for each in await named.send_many(KEYS, keys=KEYS)} == {0}

    world.carry_out(scenario)


STEPS = {
    "placed": lambda world, queue: queue.adding,
    "configured": lambda world, queue: queue.adding and min(queue.reported) == 2,
    "opened": lambda world, queue: world.group("n1", 1).machine.partitions()[1:],
    "visible": lambda world, queue: len(queue.groups) == 6,
}


@pytest.mark.parametrize("step", STEPS)
def test_every_subscription_covers_the_new_partitions_after_a_leader_crash(step):
    async def prepare(client):
        await client.create_queue("jobs")
        await client.subscribe("jobs", "before")
        await client.unsubscribe("jobs", "default")

    async def grow():
        async with another(world) as admin:
            await admin.update_queue("jobs", partitions=6)

    async def check(client):
        await client.subscribe("jobs", "during")
        await growing
        for row in (await client.describe_queue("jobs")).partitions:
            assert set(row.subscriptions) == {"before", "during"}
        assert len({each.partition for each in await client.send_many("jobs", KEYS, keys=KEYS)}) == 6
        for name in ("before", "during"):
            assert await drain(client, "jobs", name) == sorted(KEYS)

    with ServerCluster() as world:
        world.carry_out(prepare)
        leader = world.leader(0)
        growing = world.client_process.spawn(grow())
        world.until(lambda: STEPS[step](world, world.nodes[leader].metadata.queue("jobs")))
        world.kill(leader)
        world.carry_out(check)
        world.start(leader)
        world.run(2)
        world.until(lambda: all(map(world.digests_agree, range(4))))


def test_a_growing_queue_can_be_deleted(world):
    async def scenario(client):
        await client.create_queue("doomed")
        growing = asyncio.create_task(client.update_queue("doomed", partitions=6))
        for _ in range(1_000):
            await asyncio.sleep(0.001)
            if (queue := world.nodes["n1"].metadata.queue("doomed")).adding:
                break
        assert queue.adding
        await client.delete_queue("doomed", force=True)
        with suppress(RaftqError):
            await growing
        await asyncio.sleep(1)
        assert not any(world.group("n1", each).machine.has_queue(queue.queue) for each in (1, 2, 3))

    world.carry_out(scenario)


def test_refusals_give_the_reason(world):
    cases = [
        ({}, "colocated with 'q1'"),
        ({"colocate_with": "q0"}, "colocated with 'q0'"),
        ({"ordering": "key"}, "order per key"),
        ({"dedup_window": 60}, "deduplication"),
        ({"partitions": 3}, "fewer"),
        ({"retain_bytes": 100}, "retain_bytes is raised to 200"),
        ({"max_messages": 10, "overflow": "drop_oldest"}, "max_messages is raised to 20"),
    ]

    async def scenario(client):
        for number, (options, _) in enumerate(cases):
            await client.create_queue(f"q{number}", **options)
        for number, (_, reason) in enumerate(cases):
            with pytest.raises(InvalidArgument, match=reason):
                await client.update_queue(f"q{number}", partitions=2)
        await client.update_queue("q6", partitions=2, max_messages=20)
        with pytest.raises(InvalidArgument, match="it has grown"):
            await client.update_queue("q6", dedup_window=60)

    world.carry_out(scenario)


def test_an_elastic_queue_follows_its_backlog(world):
    async def scenario(client):
        async def open_partitions():
            await asyncio.sleep(6)
            return (await client.describe_queue("sized")).open_partitions

        await client.create_queue("sized", max_partitions=2, partition_size="10kB")
        for size, expected in ((7_999, 1), (1, 2), (8_000, 2)):
            await client.send("sized", bytes(size))
            assert await open_partitions() == expected
        await client.update_queue("sized", max_partitions=4)
        assert await open_partitions() == 3
        assert len(await drain(client, "sized")) == 3
        assert await open_partitions() == 1

    world.carry_out(scenario)


@pytest.mark.parametrize("step", ["opened", "visible"])
def test_a_subscription_reaches_partitions_that_its_client_does_not_know(step):
    async def scenario(client):
        await client.create_queue("jobs")
        async with another(world) as late:
            await late.receive("jobs")
            growing = asyncio.create_task(client.update_queue("jobs", partitions=6))
            while not STEPS[step](world, world.nodes["n1"].metadata.queue("jobs")):  # noqa: ASYNC110
                await asyncio.sleep(0.0005)
            await late.subscribe("jobs", "late")
            await growing
        await client.send_many("jobs", KEYS, keys=KEYS)
        await drain(client, "jobs")
        assert await drain(client, "jobs", "late") == sorted(KEYS)

    with ServerCluster() as world:
        world.carry_out(scenario)


@pytest.mark.parametrize("is_recreated", [False, True])
def test_a_client_beside_a_node_that_is_cut_off_acks_leases_of_new_partitions(is_recreated):
    async def scenario(_client):
        near, far = (
            AsyncClient(f"{name}:70", outside=world.client_environment)
            for name in (stale, min(set(world.names) - {stale}))
        )
        async with near, far:
            await asyncio.sleep(1)
            await near.ack_leases("q", [])
            world.isolate(stale)
            if is_recreated:
                await far.delete_queue("q")
                await far.create_queue("q", partitions=3)
            else:
                await far.update_queue("q", partitions=3)
            await asyncio.sleep(0.5)
            receipts = await far.send_many("q", KEYS, keys=KEYS)
            assert {each.partition for each in receipts} == {0, 1, 2}
            handles = []
            while found := await far.lease("q", max_messages=10):
                handles += [each.handle for each in found]
            assert await near.ack_leases("q", handles) == ["ok"] * len(KEYS)

    with ServerCluster("n1", "n2", "n3") as world:
        world.connect().create("q", partitions=3 if is_recreated else 1)
        stale = next(name for name in world.names if name != world.leader(0))
        world.carry_out(scenario)
