"""Mirrors and moves that meet a second fault, or a long interruption."""

import asyncio
from contextlib import suppress

import pytest
from federation_interruptions import copy_of_disk, interrupt_move, restart, store_republishing_move
from federation_world import FORGETFUL, bodies, numbered, simulate, take_all, until

from raftq import OffsetOutOfRange, QueueExists
from raftq.federation.mirrors.queue_mirror import Mirror


@pytest.mark.parametrize("sent_again", [2, 5, 8])
@pytest.mark.parametrize("is_running", [False, True])
def test_a_mirror_stops_when_its_source_reuses_copied_offsets(is_running, sent_again):
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q")
            await b.create_queue("q", **({"audit_retention": 0} if is_running else {}))
            await a.send_many("q", numbered(5))
            await Mirror(a, b, "q").run(once=True)
            earlier = copy_of_disk(world, "a")
            await a.send_many("q", numbered(10, 5))
            mirror = Mirror(a, b, "q")
            running = asyncio.create_task(mirror.run(once=not is_running))
            await until(lambda: mirror.stats.copied == 5)
            assert bodies(await take_all(b)) == numbered(10)
            await restart(world, "a", earlier)
            async with world.direct("a") as sender:
                await sender.send_many("q", numbered(100 + sent_again, 100))
            with pytest.raises(OffsetOutOfRange, match=r"has lost messages.*--target-queue"):
                async with asyncio.timeout(20):
                    await (running if is_running else Mirror(a, b, "q").run(once=True))
            assert await take_all(b) == []
            await Mirror(a, b, "q", "new").run(once=True)
            assert bodies(await take_all(b, "new")) == numbered(5) + numbered(100 + sent_again, 100)
            await Mirror(a, b, "q", allow_gaps=True).run(once=True)
            assert bodies(await take_all(b)) == numbered(100 + sent_again, 105)

    simulate(scenario, members="ab")


@pytest.mark.parametrize("options", [{}, {"audit_retention": 0}, {"retain": "log", "index_keys": True, "keep_last": 1}])
def test_a_mirror_goes_on_after_restarts_of_its_source(options):
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", **options)
            mirror = Mirror(a, b, "q")
            running = asyncio.create_task(mirror.run())
            for number in range(3):
                await a.send("q", b"%d" % number, key=b"k")
                await until(lambda: mirror.stats.copied > number)  # noqa: B023
                await take_all(a)
                await restart(world, "a")
            await asyncio.sleep(10)
            assert not running.done()
            running.cancel()
            await Mirror(a, b, "q").run(once=True)

    simulate(scenario, members="ab")


@pytest.mark.parametrize("step", ["closed", "unsubscribed", "deleted"])
@pytest.mark.parametrize("clusters", [["a"], ["a", "b"], ["a", "b", "c"]])
def test_a_queue_works_after_the_target_of_its_last_step_is_given_up(clusters, step):
    async def scenario(world, client):
        await client.create_queue("q", clusters=clusters)
        await client.send_many("q", numbered(12))
        await store_republishing_move(client, step)
        world.power_loss("b")
        await client.remove_cluster("b", force=True)
        if step == "deleted" and "c" not in clusters:
            assert await client.list_queues() == []
            return
        await take_all(client)
        await client.send_many("q", numbered(40, 20), keys=numbered(20))
        assert sorted(bodies(await take_all(client))) == numbered(40, 20)
        left = (await client.describe_queue("q")).subscriptions
        assert {name: counts.depth for name, counts in left.items()} == {"default": 0}

    simulate(scenario)


def test_an_interrupted_move_leaves_the_targets_own_queue_alone():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        await client.send("q", b"federated")
        await interrupt_move(client, "preparing")
        async with world.direct("b") as b:
            await b.create_queue("q")
            await b.send("q", b"own")
            with pytest.raises(QueueExists, match="of its own"):
                await client.move_queue("q", "b")
            await client.cancel_move("q")
            assert bodies(await take_all(b)) == [b"own"]
        assert bodies(await take_all(client)) == [b"federated"]

    simulate(scenario, members="ab")


@pytest.mark.parametrize("receiver", ["receive", "consumer"])
@pytest.mark.parametrize("step", ["copying", "closed"])
@pytest.mark.parametrize("clusters", [["a"], ["a", "b"]])
def test_a_subscription_in_use_outlasts_a_stored_move_that_pauses_delivery(clusters, step, receiver):
    async def scenario(world, client):
        await client.create_queue("q", clusters=clusters)
        await client.subscribe("q", "s", expires_after=8)
        async with world.direct("a") as a:
            await a.send_many("q", numbered(10))
        await take_all(client)
        await store_republishing_move(client, step)
        found = []

        async def receive(other):
            while receiver == "receive":
                found.extend(await take_all(other, subscription="s"))
            async with other.consumer("q", subscription="s") as consumer:
                async for message in consumer:
                    found.append(message)
                    await message.ack()

        async with world.client("receiver") as other:
            receiving = asyncio.create_task(receive(other))
            await asyncio.sleep(25)
            await client.remove_cluster("b", force=True)
            await asyncio.sleep(4)
            receiving.cancel()
            with suppress(asyncio.CancelledError):
                await receiving
        assert sorted(bodies(found)) == numbered(10)

    simulate(scenario, members="ab")


@pytest.mark.parametrize("sent_later", [0, 2])
def test_a_running_mirror_copies_again_what_its_target_has_lost(sent_later):
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", retain="log")
            await a.send_many("q", numbered(5))
            mirror = Mirror(a, b, "q")
            running = asyncio.create_task(mirror.run())
            await until(lambda: mirror.stats.copied == 5)
            disk = copy_of_disk(world, "b")
            await a.send_many("q", numbered(10, 5))
            await until(lambda: mirror.stats.copied == 10)
            await restart(world, "b", disk)
            await a.send_many("q", numbered(10 + sent_later, 10))
            await asyncio.sleep(10)
            assert not running.done()
            assert bodies(await take_all(b)) == numbered(10 + sent_later)
            running.cancel()

    simulate(scenario, members="", outsiders="ab")


@pytest.mark.parametrize("use", ["send", "receive"])
def test_a_running_client_follows_a_home_cluster_whose_revisions_have_gone_back(use):
    async def scenario(world, client):
        disk = copy_of_disk(world, "h0")
        for number in range(10):
            await client.create_queue(f"other-{number}", clusters=["a"])
        await client.create_queue("q", clusters=["a"])
        await client.send("q", b"0")
        await restart(world, "h0", disk)
        async with world.client() as admin:
            await admin.create_queue("q", clusters=["a"])
            await admin.move_queue("q", "b")
            sender, receiver = (client, admin) if use == "send" else (admin, client)
            await sender.send("q", b"1")
            assert bodies(await take_all(receiver)) == numbered(2)

    simulate(scenario, members="ab")


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_mirror_without_a_copy_to_compare_warns_if_its_hold_has_gone_back(is_restored, caplog):
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", audit_retention=0)
            await a.send_many("q", numbered(5))
            await Mirror(a, b, "q").run(once=True)
            disk = copy_of_disk(world, "a")
            await a.send_many("q", numbered(10, 5))
            await Mirror(a, b, "q").run(once=True)
            await take_all(b)
            await b.create_queue("filler", audit_retention=0)
            for _ in range(15):  # The log must grow before the target drops its copies.
                await b.send("filler", bytes(4_000))
                await take_all(b, "filler")
            await restart(world, "a", disk if is_restored else None)
            async with world.direct("a") as sender:
                await sender.send_many("q", numbered(108, 100))
            await Mirror(a, b, "q").run(once=True)

    simulate(scenario, members="", outsiders="ab", tuning=FORGETFUL)
    assert ("cannot check offsets 5 to 9 of queue 'q'" in caplog.text) == is_restored
