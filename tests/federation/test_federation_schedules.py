"""Workers' schedules on a cluster and on a federation, in the simulator."""

import asyncio
import logging
from datetime import datetime

import pytest
from federation_schedules import clock, kill, now, run_briefly, sender, start, stored, ticks, until_phase
from federation_world import simulate, take_all

from raftq import AccessDenied, InvalidArgument, QueueNotFound, Schedule
from raftq.base.limits import SECOND

HOUR = 3_600 * SECOND


def every(seconds, **options):
    return Schedule("tick", queue="q", every=seconds, **options)


def test_one_message_per_tick_through_failovers_and_a_deploy():
    async def scenario(world, _):
        async with world.direct("home") as client:
            await client.create_queue("q", partitions=3, dedup_window=301)
            await until_phase(world, 1, 0.5)
            began = now(world)
            for number in range(3):
                start(world, f"old{number}", every(1, catch_up=0), "home")
            for number, node in enumerate(world.hosts["home"]):
                await asyncio.sleep(3)
                world.power_loss(node)
                await asyncio.sleep(3)
                start(world, f"new{number}", every(1, catch_up=0), "home")
                await asyncio.sleep(1)
                world.start(node)
                await asyncio.sleep(3)
                kill(world, f"old{number}")
            await until_phase(world, 1, 0.5)
            ended = now(world)
            for number in range(3):
                kill(world, f"new{number}")
            await asyncio.sleep(3)
            assert (await client.describe_queue("q")).counts.delayed == 0
            assert await stored(client) == ticks(1, began, ended)

    simulate(scenario, homes=3, members="", outsiders="a")


@pytest.mark.parametrize(("catch_up", "count"), [(None, 1), (3_600, 1), (7, 1), (3, 0), (0, 0)])
def test_a_start_sends_only_the_latest_tick_and_only_if_it_is_young(catch_up, count, caplog):
    caplog.set_level(logging.INFO, "raftq.worker")

    async def scenario(world, _):
        async with world.direct("a") as client:
            await client.create_queue("q", dedup_window="2h", delay=600, priorities=2)
            await until_phase(world, 20, 5)
            await run_briefly(world, every(20))
            await asyncio.sleep(40)
            await until_phase(world, 20, 5)
            caplog.clear()
            tick = round(now(world) - 5)
            for host in "xy":
                start(world, host, every(20, catch_up=catch_up, body=b"b", priority=1))
            await asyncio.sleep(1)
            messages = await take_all(client)
        assert [(each.timestamp, each.body) for each in messages] == [(tick, b"b")] * count
        for each in messages:
            assert each.headers["raftq-schedule"] == "tick"
            assert datetime.fromisoformat(each.headers["raftq-scheduled-at"]).timestamp() == tick
        assert f"next run at {every(20).local_time((tick + 20) * SECOND).isoformat()}" in caplog.text
        past = every(20).local_time(tick * SECOND).isoformat()
        assert f"next run at {past}" not in caplog.text
        assert (f"sending the tick of {past}" in caplog.text) == bool(count)

    simulate(scenario, members="", outsiders="a")


def test_wrong_clocks_neither_repeat_nor_skip_a_tick(caplog):
    async def scenario(world, _):
        async with world.direct("a") as client:
            await client.create_queue("q", dedup_window="1d")
            await until_phase(world, 10, 5)
            began = now(world)
            for host, offset in ("slow", -2 * HOUR), ("fast", 3 * HOUR):
                clock(world, host).jump_wall(offset)
                start(world, host, every(10, catch_up=30))
                await asyncio.sleep(20)
                clock(world, host).jump_wall(-3 * offset)
                await asyncio.sleep(40)
                kill(world, host)
            assert (await client.describe_queue("q")).counts.delayed == 0
            assert await stored(client) == ticks(10, began, began + 120)

    simulate(scenario, members="", outsiders="a")
    assert "clock differs from the cluster's by -7" in caplog.text


def test_a_worker_that_is_ahead_by_more_than_the_window_sends_each_tick_on_time():
    async def scenario(world, _):
        async with world.direct("a") as client:
            await client.create_queue("q", dedup_window="2h")
            await until_phase(world, 5, 1)
            began = now(world)
            clock(world, "fast").jump_wall(48 * HOUR)
            start(world, "fast", every(5))
            for tick in ticks(5, began, began + 15):
                [message] = await client.receive("q", wait=6)
                await message.ack()
                assert tick == message.timestamp <= now(world) < max(tick, began) + 0.5

    simulate(scenario, members="", outsiders="a")


def test_ticks_wait_while_the_clusters_clock_is_back_by_more_than_the_window(caplog):
    async def scenario(world, _):
        async with world.direct("a") as client:
            await client.create_queue("q", dedup_window="2h")
            await until_phase(world, 10, 5)
            began = now(world)
            start(world, "x", every(10))
            await asyncio.sleep(1)
            world.machines["a"].clock.jump_wall(-3 * HOUR)
            await asyncio.sleep(70)
            world.machines["a"].clock.jump_wall(3 * HOUR)
            await asyncio.sleep(60)
            assert await stored(client) == ticks(10, began, began + 131)

    simulate(scenario, members="", outsiders="a")
    assert "the cluster's clock has fallen back" in caplog.text


@pytest.mark.parametrize("overflow", ["drop_oldest", "dead_letter"])
def test_a_repeated_tick_evicts_nothing_from_a_full_queue(overflow):
    async def scenario(world, _):
        async with world.direct("a") as client:
            await client.create_queue("q", dedup_window="2h", max_messages=1, overflow=overflow)
            await until_phase(world, 10, 1)
            await run_briefly(world, every(10))
            await until_phase(world, 10, 1)
            tick = round(now(world) - 1)
            for host in "xyz":
                start(world, host, every(10))
                await asyncio.sleep(1)
            assert await stored(client) == [tick]

    simulate(scenario, members="", outsiders="a")


@pytest.mark.parametrize("is_sending", [pytest.param(False, marks=pytest.mark.soak), True])
def test_a_suspended_worker_does_not_repeat_what_the_queue_has_forgotten(is_sending, caplog):
    async def scenario(world, _):
        async with world.direct("a") as client:
            await client.create_queue("q", dedup_window=301)
            await until_phase(world, 20, 5)
            began, process = now(world), world._environment("paused")[0]
            sending = sender(world, "paused", every(20, catch_up=0))
            send = sending._client.send

            async def send_while_down(*arguments, **options):
                sending._client.send = send
                world.power_loss("a")
                await asyncio.sleep(0.1)
                await send(*arguments, **options)

            if is_sending:
                sending._client.send = send_while_down

            async def work():
                await sending.open()
                await sending.run()

            world._outside_processes(lambda: process.spawn(work()))
            start(world, "other", every(20, catch_up=0))
            await asyncio.sleep(17 if is_sending else 1)
            world._outside_processes(process.pause)
            if is_sending:
                world.start("a")
            await asyncio.sleep(335)
            world._outside_processes(process.resume)
            await asyncio.sleep(3)
            assert await stored(client) == ticks(20, began, now(world))

    simulate(scenario, members="", outsiders="a")
    assert "has skipped" not in caplog.text


def test_an_outage_delays_the_ticks_within_catch_up_and_skips_the_rest():
    async def scenario(world, _):
        async with world.direct("a") as client:
            await client.create_queue("q", dedup_window=400)
            await until_phase(world, 20, 5)
            first = round(now(world) + 15)
            start(world, "x", every(20, catch_up=80))
            await asyncio.sleep(21)
            world.power_loss("a")
            await asyncio.sleep(120)
            world.start("a")
            await asyncio.sleep(10)
            assert await stored(client) == [first, *ticks(20, first + 60, first + 120)]

    simulate(scenario, members="", outsiders="a")


@pytest.mark.parametrize("trouble", ["window", "full", "deleted"])
def test_ticks_wait_while_the_queue_cannot_take_them(trouble, caplog):
    async def scenario(world, _):
        async with world.direct("a") as client:
            await client.create_queue("other")
            await client.create_queue("q", dedup_window="2h", max_messages=20)
            await until_phase(world, 10, 5)
            began = now(world) + 10
            start(world, "x", every(10), dead_letter_queue="other")
            await asyncio.sleep(11)
            assert len(await take_all(client)) == 1
            if trouble == "window":
                await client.update_queue("q", dedup_window=1)
            elif trouble == "full":
                await client.send_many("q", [b"filler"] * 20)
            else:
                await client.delete_queue("q")
            await asyncio.sleep(40)
            if trouble == "deleted":
                await client.create_queue("q")
            assert (await client.describe_queue("q")).depth == 20 * (trouble == "full")
            await client.update_queue("q", dedup_window="2h", max_messages=None)
            await asyncio.sleep(10)
            sent = [each.timestamp for each in await take_all(client) if not each.body]
            assert sent == ticks(10, began, began + 50)
            assert (await client.describe_queue("other")).depth == 0

    simulate(scenario, members="", outsiders="a")
    assert "schedule 'tick' cannot send" in caplog.text


@pytest.mark.parametrize("options", [{"ordering": "key"}, {"fair": True}, {"max_partitions": 4}, {"encrypted": True}])
def test_other_kinds_of_queues_get_each_tick_once(options):
    keys = {"encryption_keys": {"q": bytes(32)}} if "encrypted" in options else {}

    async def scenario(world, _):
        async with world.direct("a", **keys) as client:
            await client.create_queue("q", dedup_window="2h", **options)
            await until_phase(world, 5, 1)
            began = now(world)
            for host in "xy":
                start(world, host, every(5, key=b"k", body=b"b"), **keys)
            await asyncio.sleep(10)
            assert await stored(client) == ticks(5, began, began + 10)

    simulate(scenario, members="", outsiders="a")


def test_a_federation_gets_each_tick_once_through_an_outage_and_a_move():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], dedup_window="2h")
        await until_phase(world, 2, 1)
        began = now(world)
        start(world, "x", every(2), "federation")
        await asyncio.sleep(5)
        world.power_loss("a")
        await asyncio.sleep(5)
        start(world, "y", every(2), "federation")
        await asyncio.sleep(5)
        world.start("a")
        await asyncio.sleep(5)
        await client.move_queue("q", "c", source="a")
        await asyncio.sleep(10)
        await until_phase(world, 2, 1)
        ended = now(world)
        for host in "xy":
            kill(world, host)
        assert await stored(client) == ticks(2, began, ended)

    simulate(scenario)


@pytest.mark.parametrize("fault", ["down", "full"])
def test_a_part_that_takes_no_ticks_delays_only_its_own(fault):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], dedup_window="2h")
        async with world.direct("a") as a, world.direct("b") as b:
            if fault == "full":
                await b.update_queue("q", max_messages=1)
                await b.send("q", b"filler")
            await until_phase(world, 1, 0.5)
            began = now(world)
            start(world, "x", every(1, catch_up=0), "federation")
            if fault == "down":
                await asyncio.sleep(2)
                world.power_loss("b")
            await asyncio.sleep(20)
            on_time = await a.receive("q", max_messages=100)
            await a.ack(on_time)
            repaired = now(world)
            if fault == "down":
                world.start("b")
            else:
                await b.update_queue("q", max_messages=None)
            await asyncio.sleep(10)
            await until_phase(world, 1, 0.5)
            ended = now(world)
            kill(world, "x")
        later = [each for each in await take_all(client) if each.body != b"filler"]
        assert [each.timestamp for each in later if each.cluster == "a" and each.timestamp < repaired] == []
        assert sorted(each.timestamp for each in [*on_time, *later]) == ticks(1, began, ended)
        of_b = [each.timestamp for each in later if each.cluster == "b"]
        assert len(of_b) > 5
        assert of_b == sorted(of_b)

    simulate(scenario, members="ab")


@pytest.mark.parametrize(
    ("queue", "schedule", "error"),
    [
        ({"dedup_window": None}, {}, "of 0 s, and needs at least 3901 s.*update q --dedup-window"),
        ({"dedup_window": 3_900}, {}, "needs at least 3901 s"),
        ({"prefer": "availability"}, {}, 'use a queue with prefer="order"'),
        ({"ordering": "timestamp"}, {}, "accepts no deliver_at"),
        ({}, {"priority": 1}, "has no priorities"),
        ({"max_message_bytes": 1_024}, {"body": bytes(1_025)}, "max_message_bytes"),
        ({"encrypted": True}, {}, "encrypt"),
        (None, {}, "'q'"),
    ],
)
def test_a_queue_that_is_not_fit_is_refused_at_the_start(queue, schedule, error):
    async def scenario(world, client):
        if queue is not None:
            await client.create_queue("q", **{"dedup_window": 3_901, **queue})
        for cluster in ["federation"] + ["a"] * ("prefer" not in (queue or {})):
            sending = sender(world, "app", every(1, **schedule), cluster)
            kind = {"encrypt": AccessDenied, "'q'": QueueNotFound}.get(error, InvalidArgument)
            with pytest.raises(kind, match=f"schedule 'tick': .*{error}"):
                await sending.open()
            await sending.close()

    simulate(scenario, members="a")


@pytest.mark.parametrize("cluster", ["b", "federation"])
def test_a_user_who_may_not_send_to_every_part_is_refused_at_the_start(cluster):
    admin, user = ({"user": name, "password": f"{name}-password"} for name in ("admin", "shop"))

    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], dedup_window="2h")
        for name in ("home", "a", "b"):
            async with world.direct(name) as direct:
                await direct.create_user(*admin.values())
            async with world.direct(name, **admin) as direct:
                await direct.create_user(*user.values())
                await direct.grant("shop", ["receive" if name == "b" else "send"], queues="q")
        sending = sender(world, "app", every(1), cluster, **user)
        with pytest.raises(AccessDenied, match=r"schedule 'tick': .*grant shop send"):
            await sending.open()
        async with world.direct("b", **admin) as direct:
            await direct.grant("shop", ["send"], queues="q")
        await sending.open()
        await sending.close()

    simulate(scenario, members="ab")


def test_a_short_window_in_any_part_is_refused_but_a_part_that_is_down_is_not_awaited():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], dedup_window="2h")
        async with world.direct("b") as direct:
            await direct.update_queue("q", dedup_window=1)
        sending = sender(world, "app", every(1), "federation")
        with pytest.raises(InvalidArgument, match="dedup_window of 1 s"):
            await sending.open()
        world.power_loss("b")
        async with asyncio.timeout(15):
            await sending.open()
        await sending.close()

    simulate(scenario, members="ab")


def test_only_the_first_run_is_logged_by_default(caplog):
    caplog.set_level(logging.INFO, "raftq.worker")

    async def scenario(world, _):
        async with world.direct("a") as client:
            await client.create_queue("q", dedup_window="2h")
            await until_phase(world, 20, 5)
            start(world, "x", every(20, catch_up=0))
            await asyncio.sleep(100)
            assert len(await stored(client)) == 5

    simulate(scenario, members="", outsiders="a")
    [line] = (each for each in caplog.messages if each.startswith("schedule"))
    assert "next run at" in line
