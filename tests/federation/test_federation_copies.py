"""Mirrors and moves, interrupted at random, in the simulator."""

import asyncio
import random
from contextlib import suppress

import pytest
from federation_interruptions import interrupt_move
from federation_world import bodies, numbered, simulate, simulated, take_all, under_load, until

import raftq
from raftq.base.wire import operations as ops
from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.federation.mirrors.retention_holds import list_holds

SEEDS = [1, 2, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 31))]


class Crash(Exception):
    pass


@pytest.mark.parametrize("seed", SEEDS)
def test_an_interrupted_move_keeps_every_message_once_and_in_order(seed, monkeypatch):
    choose, call = random.Random(seed), ClusterClient._call
    budget = [0]

    async def crashing(self, request):
        reply = await call(self, request)
        if self.timeout == 31:  # Only the mover's.
            budget[0] -= 1
            if budget[0] < 0:
                raise Crash
        return reply

    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], partitions=2, ordering="key")
        async with under_load(client, client, keyed=True, pause=0.2) as load:
            while (queue := await client.get_queue("q")).state == "moving" or "a" in queue.clusters:
                budget[0] = choose.randrange(8, 120)
                with suppress(Crash, raftq.InvalidArgument):
                    async with world.client(timeout=31) as mover:
                        await mover.move_queue("q", "c", source="a")
        load.assert_key_order()
        assert (await client.describe_queue("q")).subscriptions.keys() == {"default"}
        async with world.direct("a") as a:
            assert await a.list_queues() == []

    monkeypatch.setattr(ClusterClient, "_call", crashing)
    simulate(scenario, seed=seed)


@simulated
async def test_a_move_keeps_delays_and_skips_settled_messages(world, mover):
    async with world.client(encryption_keys={"q": bytes(32)}) as client:
        await client.create_queue("q", clusters=["a"], priorities=2, encrypted=True, protected=True)
        await client.send("q", b"later", delay=15)
        sent = asyncio.get_running_loop().time()
        await client.send_many("q", numbered(6))
        taken = await client.receive("q", max_messages=4)
        await client.ack(taken[1:])
        await taken[0].nack(reject=True)
        await client.send("q", b"urgent", priority=1, key=b"k", headers={"h": 1})
        assert await mover.move_queue("q", "b") == 5
        assert await mover.move_queue("q", "a") == 5
        await client.send("q", b"new")
        found = await take_all(client)
        assert bodies(found) == [b"urgent", b"4", b"5", b"new"]
        assert (found[0].key, found[0].headers) == (b"k", {"h": 1})
        assert bodies(await client.receive("q", wait=20)) == [b"later"]
        assert asyncio.get_running_loop().time() - sent == pytest.approx(15, abs=1)


@pytest.mark.parametrize("retain", ["until_settled", "log"])
def test_a_move_keeps_each_subscriptions_position(retain):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], retain=retain)
        await client.subscribe("q", "slow")
        await client.send_many("q", numbered(10))
        await client.ack(await client.receive("q", max_messages=7))
        await client.ack(await client.receive("q", max_messages=2, subscription="slow"))
        async with world.direct("a") as a, world.direct("b") as b:
            position = {"partition": 0, "offset": 4, "reads_all": True}
            await a.call(ops.COMMIT_CURSOR(name="q", cursor="report", **position))
            assert await client.move_queue("q", "b") == 8
            assert await b.cursors("q") == {"report": {0: 4}}
            listed = await b.call(ops.CURSORS(name="q"))
            assert listed.get("reading_all") == ["report"]
        assert bodies(await take_all(client)) == numbered(10, 7)
        assert bodies(await take_all(client, subscription="slow")) == numbered(10, 2)

    simulate(scenario)


@simulated
async def test_cancel_drain_and_remove(world, client):
    await client.create_queue("dead", clusters=["a"])
    await client.create_queue("q", clusters=["a"], dead_letter_queue="dead")
    await client.send_many("q", numbered(5))
    await interrupt_move(client, "copying")
    with pytest.raises(raftq.Busy, match="--to b"):
        await client.purge_queue("q")
    await client.cancel_move("q")
    assert list(await client.drain_cluster("a")) == ["q", "dead"]
    with pytest.raises(raftq.InvalidArgument, match="draining"):
        await client.create_queue("x", clusters=["a"])
    await client.remove_cluster("a")
    assert bodies(await take_all(client)) == numbered(5)
    await client.remove_cluster("c")
    assert (await client.get_queue("q")).clusters == ("b",)


async def log_of(client, partition):
    reader = client.reader("q", partition=partition, start="earliest", follow=False, skip_duplicates=False)
    return [(each.body, each.key, each.timestamp) async for each in reader]


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", SEEDS)
def test_a_mirror_copies_once_and_in_order_across_restarts(seed):
    async def scenario(world, client):
        choose = random.Random(seed)
        await client.create_queue("q", clusters=["a"], partitions=2)
        async with under_load(client, client, keyed=True) as load:
            for turn in range(12):
                if turn % 4 == 3:
                    world.power_loss(lost := choose.choice("ab"))
                    world.start(lost)
                async with world.direct("a") as a, world.direct("b") as b:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(choose.random() ** 4):
                            await Mirror(a, b, "q").run()
                await asyncio.sleep(0.2)
        async with world.direct("a") as a, world.direct("b") as b:
            await Mirror(a, b, "q").run(once=True)
            for partition in range(2):
                assert await log_of(b, partition) == await log_of(a, partition)
            assert (await b.describe_queue("q")).ready == len(load.sent)

    simulate(scenario, seed=seed)


@simulated
async def test_a_mirror_reports_lag_holds_messages_and_follows_growth(world, operator):
    async with world.direct("a") as a, world.direct("b", timeout=2) as b:
        await a.create_queue("q", audit_retention=0)
        mirror = Mirror(a, b, "q")
        assert (await mirror.measure()).lag is None
        running = asyncio.create_task(mirror.run())
        await asyncio.sleep(1)
        world.power_loss("b")
        await a.send_many("q", numbered(10))
        await take_all(a)
        await asyncio.sleep(15)
        assert (await mirror.measure()).lag == 10
        assert [each.messages for each in await list_holds(a, "q")] == [10]
        world.start("b")
        await until(lambda: mirror.stats.copied == 10)
        await a.update_queue("q", partitions=2)
        await a.send_many("q", numbered(20, 10), keys=numbered(10))
        await take_all(a)
        await asyncio.sleep(6)
        assert (await mirror.measure()).lag == (await list_holds(a, "q"))[0].messages == 0
        assert sorted(bodies(await take_all(b)), key=int) == numbered(20)

        await Mirror(a, b, "q").run(once=True)
        await a.send("q", b"x")
        with pytest.raises(raftq.ProducerFenced):
            await running
        await mirror.remove()
        assert await list_holds(a, "q") == []
        with pytest.raises(raftq.QueueNotEmpty):
            await Mirror(b, a, "q").run(once=True)
        with pytest.raises(raftq.InvalidArgument, match="itself"):
            await Mirror(a, a, "q").run(once=True)


@pytest.mark.parametrize("options", [{}, {"retain": "log"}, {"ordering": "key"}])
def test_a_mirror_delivers_reused_dedup_ids_and_no_repeats(options):
    async def scenario(world, client):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", dedup_window=5, **options)
            for _ in range(2):  # History first, then messages that were held for the mirror.
                for body in numbered(2):
                    await asyncio.sleep(6)
                    await a.send("q", body, key=b"k", dedup_id="id")
                    await a.send("q", b"repeat", key=b"k", dedup_id="id")
                assert bodies(await take_all(a)) == numbered(2)
                await Mirror(a, b, "q").run(once=True)
                assert bodies(await take_all(b)) == numbered(2)
            await a.send("q", b"repeat", key=b"k", dedup_id="id")
            await asyncio.sleep(6)
            await Mirror(a, b, "q").run(once=True)
            assert await take_all(b) == []
            counts = (await b.describe_queue("q")).subscriptions["default"]
            assert counts.dead == counts.delayed == 0

    simulate(scenario)
