"""Cancellations, subscriptions and consumers that overlap a move or a mirror."""

import asyncio

import pytest
from federation_world import FORGETFUL, bodies, numbered, simulate, simulated, take_all

from raftq.client.consuming.settle import Settling
from raftq.errors import ConnectionFailed
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.federation.moves.exact_move import ExactMove

RETAIN = pytest.mark.parametrize("retain", ["until_settled", "log"])
ALMOST_TEN_YEARS = 3_649 * 86_400


def before_fencing(monkeypatch, action):
    call, actions = ExactMove._call, [action]

    async def delayed(self, member, request):
        if request["do"] == "fence_partition" and actions:
            await actions.pop()()
        return await call(self, member, request)

    monkeypatch.setattr(ExactMove, "_call", delayed)


@RETAIN
def test_a_mirror_skips_a_message_cancelled_before_it_was_copied(retain):
    async def scenario(world, client):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", retain=retain, ordering="key")
            for _ in range(2):  # History first, then messages that were held for the mirror.
                sent = await a.send_many("q", numbered(3), keys=b"k", delay=1)
                assert await a.cancel("q", [sent[0], sent[2]]) == 2
                await asyncio.sleep(2)
                await take_all(a)
                await Mirror(a, b, "q").run(once=True)
                assert bodies(await take_all(b)) == [b"1"]
            assert (await b.describe_queue("q")).delayed == 0

    simulate(scenario, members="", outsiders="ab")


@pytest.mark.parametrize("subscription", ["default", "other"])
def test_a_restarted_mirror_finishes_a_cancellation_that_the_source_has_forgotten(subscription, monkeypatch):
    async def stop(*_, **__):
        raise ConnectionFailed("the mirror stops")

    async def scenario(world, client):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", ordering="key", audit_retention=0)
            await Mirror(a, b, "q").run(once=True)
            if subscription != "default":
                await b.subscribe("q", subscription)
                await b.unsubscribe("q", "default")
            await a.send("q", b"first", key=b"k")
            await a.cancel("q", await a.send("q", b"cancelled", key=b"k", delay=60))
            await a.send("q", b"next", key=b"k")
            await a.send("q", b"distant", key=b"other", delay=ALMOST_TEN_YEARS)
            with monkeypatch.context() as patch:
                patch.setattr(b, "cancel", stop)
                with pytest.raises(ConnectionFailed):
                    await Mirror(a, b, "q").run(once=True)
            await b.send("q", b"local", key=b"local", delay=ALMOST_TEN_YEARS)
            await a.purge_queue("q")
            await Mirror(a, b, "q").remove()
            await a.create_queue("traffic", audit_retention=0)
            for _ in range(40):
                await a.send("traffic", bytes(1_000))
                await a.ack(await a.receive("traffic"))
            await asyncio.sleep(3)
            assert (await a.bounds(await a.queue_info("q")))[0].start == 4
            await Mirror(a, b, "q").run(once=True)
            assert bodies(await take_all(b, subscription=subscription)) == [b"first", b"next"]
            assert (await b.describe_queue("q")).subscriptions[subscription].delayed == 2

    simulate(scenario, members="", outsiders="ab", tuning=FORGETFUL)


@pytest.mark.parametrize("is_copied", [False, True])
@pytest.mark.parametrize("delay", [None, 600])
def test_a_stopped_mirror_gets_a_cancellation_however_far_the_source_compacts(is_copied, delay):
    async def scenario(world, client):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", partitions=1, audit_retention=0)
            await Mirror(a, b, "q").run(once=True)
            receipt = await a.send("q", b"cancelled", delay=delay)
            if is_copied:
                await Mirror(a, b, "q").run(once=True)
            assert await a.cancel("q", receipt, ready=True) == 1
            await a.send("q", b"next")
            await a.create_queue("traffic", audit_retention=0)
            for _ in range(40):
                await a.send("traffic", bytes(1_000))
                await a.ack(await a.receive("traffic"))
            await asyncio.sleep(3)
            assert (await a.bounds(await a.queue_info("q")))[0].start == int(is_copied)
            await Mirror(a, b, "q").run(once=True)
            assert bodies(await take_all(b)) == [b"next"]
            assert (await b.describe_queue("q")).subscriptions["default"].delayed == 0

    simulate(scenario, members="", outsiders="ab", tuning=FORGETFUL)


@RETAIN
def test_a_mirror_cancels_its_own_copies_only(retain):
    async def scenario(world, client):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", retain=retain)
            sent = []
            for body in numbered(4):
                sent.append(await a.send("q", body, delay=8))
                await Mirror(a, b, "q").run(once=True)
                await b.send("q", b"local", delay=8)
            await a.cancel("q", sent[0])
            running = asyncio.create_task(Mirror(a, b, "q").run())
            await asyncio.sleep(1)
            await a.cancel("q", [sent[1], sent[3]])
            await asyncio.sleep(8)
            assert running.cancel()
            assert sorted(bodies(await take_all(b))) == [b"2", *[b"local"] * 4]

    simulate(scenario, members="", outsiders="ab")


@simulated
async def test_a_cancelled_message_stays_cancelled_when_a_log_moves_twice(world, client):
    await client.create_queue("q", clusters=["a"], retain="log")
    async with world.direct("a") as a:
        sent = await a.send_many("q", numbered(3), delay=1)
        await a.cancel("q", [sent[0], sent[2]])
    await client.move_queue("q", "b")
    await client.move_queue("q", "c")
    await asyncio.sleep(1)  # The delay, in simulated time.
    assert bodies(await take_all(client)) == [b"1"]
    await client.subscribe("q", "replay")
    assert bodies(await take_all(client, subscription="replay")) == [b"1"]


@RETAIN
def test_a_move_follows_a_cancellation_and_new_subscriptions(retain, monkeypatch):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], retain=retain)
        async with world.direct("a") as a:
            await a.send_many("q", numbered(6))
            await a.ack(await a.receive("q", max_messages=2))
            later = await a.send("q", b"later", delay=60)

            async def change():
                await a.subscribe("q", "middle", start=4)
                await a.subscribe("q", "end", start="latest")
                assert await a.cancel("q", later) == 1

            before_fencing(monkeypatch, change)
            await client.move_queue("q", "b")
        assert bodies(await take_all(client, subscription="middle")) == numbered(6, 4)
        assert await take_all(client, subscription="end") == []
        assert (await client.describe_queue("q")).delayed == 0

    simulate(scenario)


@simulated
async def test_a_move_lets_auto_ack_yield_each_message_once(world, client):
    await client.create_queue("q", clusters=["a"])
    await client.send_many("q", numbered(40))
    async with client.consumer("q", auto_ack=True, prefetch=40) as consumer, asyncio.timeout(30):
        found = [await anext(consumer) for _ in range(9)]
        await client.move_queue("q", "b")
        found += [await anext(consumer) for _ in range(31)]
    assert bodies(found) == numbered(40)
    assert await take_all(client) == []


def test_auto_ack_yields_the_message_whose_ack_is_answered_after_a_move(monkeypatch):
    ack = Settling.ack

    async def answered_late(*arguments):
        monkeypatch.undo()
        await ack(*arguments)
        await asyncio.sleep(8)

    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        await client.send_many("q", numbered(2))
        monkeypatch.setattr(Settling, "ack", answered_late)
        async with client.consumer("q", auto_ack=True) as consumer, asyncio.timeout(30):
            first = asyncio.create_task(anext(consumer))
            await asyncio.sleep(1)
            await client.move_queue("q", "b")
            found = [await first, await anext(consumer)]
        assert sorted(bodies(found)) == numbered(2)

    simulate(scenario)


@pytest.mark.parametrize("lost", ["request", "response"])
def test_auto_ack_yields_the_message_whose_connection_breaks_before_a_move(monkeypatch, lost):
    ack = Settling.ack

    async def scenario(world, client):
        async def cut_off(*arguments):
            monkeypatch.undo()
            world.fabric.block(*(("a", "far") if lost == "response" else ("far", "a")))
            await ack(*arguments)

        await client.create_queue("q", clusters=["a"])
        await client.send_many("q", numbered(2))
        monkeypatch.setattr(Settling, "ack", cut_off)
        async with world.client("far") as far, far.consumer("q", auto_ack=True) as consumer, asyncio.timeout(100):
            first = asyncio.create_task(anext(consumer))
            await asyncio.sleep(1)
            await client.move_queue("q", "b")
            world.fabric.reset_connections("a", "far")
            world.fabric.heal()
            found = [await first, await anext(consumer)]
        assert sorted(bodies(found)) == numbered(2)
        assert await take_all(client) == []

    simulate(scenario)


def test_an_unexpected_error_ends_a_consumers_iteration(monkeypatch):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        async with client.consumer("q") as consumer, asyncio.timeout(5):
            monkeypatch.setattr(Registry, "lookup", None)
            with pytest.raises(TypeError):
                await anext(consumer)

    simulate(scenario)
