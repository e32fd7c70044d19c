"""What the cluster remembers of schedules: new ones, outages, moves, crashes and tenants, in the simulator."""

import asyncio
from datetime import UTC, datetime

import msgspec
import pytest
from federation_schedules import kill, now, run_briefly, start, stored, ticks, until_phase
from federation_world import simulate, take_all

from raftq import AccessDenied, InvalidArgument, Schedule
from raftq.base.limits import SECOND
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.client.internal.control_requests import (
    ControlRequests,
    find_schedule_record,
    list_schedule_records,
    put_schedule_record,
)
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.backup.restore import restore
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.worker.recurring import _TickSender
from raftq.worker.schedule_records import TickLedger

HOUR, DAY = 3_600, 86_400
ADMIN = {"user": "admin", "password": "admin-password"}


def daily(queue="q", **options):
    return Schedule("bill", queue=queue, **{"every": DAY, **options})


def on_one_cluster(scenario):
    async def with_queues(world, federation):
        await federation.close()
        world.power_loss(*world.hosts["home"])
        async with world.direct("a") as client:
            for queue in "qr":
                await client.create_queue(queue, dedup_window="2h", retain="log")
        await scenario(world, lambda **options: world.direct("a", **options))

    simulate(with_queues, members="", outsiders="a", seconds=50 * DAY)


async def stand_still(world, seconds, phase=None, period=DAY):
    """A stopped cluster costs nothing to simulate."""
    world.power_loss("a")
    await asyncio.sleep(seconds)
    if phase is not None:
        await until_phase(world, period, phase)
    world.start("a")
    await asyncio.sleep(3)


async def received(connect, queue="q", **options):
    async with connect(**options) as client:
        return sorted(each.timestamp for each in await take_all(client, queue))


def midnight(world):
    return now(world) // DAY * DAY


async def add_user(connect, name, permissions, queues):
    async with connect(**ADMIN) as client:
        await client.create_user(name, f"{name}-password")
        await client.grant(name, permissions, queues=queues)
    return {"user": name, "password": f"{name}-password"}


async def secure(connect):
    async with connect() as client:
        await client.create_user(*ADMIN.values())


@pytest.mark.parametrize("catch_up", [None, 3_600])
def test_a_new_name_runs_no_earlier_tick(catch_up):
    async def scenario(world, connect):
        await stand_still(world, 0, phase=600)
        for _ in range(2):
            await run_briefly(world, daily(catch_up=catch_up))
        assert await received(connect) == []

    on_one_cluster(scenario)


@pytest.mark.parametrize("catch_up", [None, 3_600])
def test_the_latest_tick_runs_once_after_a_long_outage_with_only_the_grant_to_send(catch_up, caplog):
    async def scenario(world, connect):
        await secure(connect)
        user = await add_user(connect, "shop", ["send"], "q")
        await run_briefly(world, daily(catch_up=catch_up), **user)
        first = midnight(world) + DAY
        await stand_still(world, 40 * DAY, phase=5 * HOUR)
        for _ in range(2):
            await together(run_briefly(world, daily(catch_up=catch_up), seconds=3, **user) for _ in range(3))
            await stand_still(world, 3 * HOUR)
        assert await received(connect, **ADMIN) == ([] if catch_up else [midnight(world)])
        async with connect(**user) as client:
            [record] = await list_schedule_records(client)
        assert record.skipped == (first * SECOND, (midnight(world) - (0 if catch_up else DAY)) * SECOND)

    on_one_cluster(scenario)
    assert caplog.text.count("schedule 'bill' has skipped its ticks from") == 1


def test_a_running_worker_sends_the_latest_tick_after_a_long_outage():
    async def scenario(world, connect):
        start(world, "x", daily())
        await asyncio.sleep(1)
        process = world._environment("x")[0]
        world._outside_processes(process.pause)
        await stand_still(world, 3 * DAY, phase=5 * HOUR)
        world._outside_processes(process.resume)
        await asyncio.sleep(10)
        assert await received(connect) == [midnight(world)]

    on_one_cluster(scenario)


def of_shop(queue="q", **options):
    schedule = daily(queue, **options)
    schedule.application = "shop."
    return schedule


def test_a_move_to_another_queue_repeats_and_loses_no_tick():
    async def scenario(world, connect):
        await until_phase(world, 2, 1)
        began = now(world)
        start(world, "old", of_shop("q", every=2))
        await asyncio.sleep(4)
        start(world, "new", of_shop("r", every=2))
        await asyncio.sleep(20)
        for host in "old", "new":
            kill(world, host)
        await asyncio.sleep(2)
        await run_briefly(world, of_shop("q", every=2), seconds=0.5)
        await run_briefly(world, of_shop("r", every=2), seconds=0.2)
        expected = ticks(2, began, now(world))
        assert sorted(await received(connect) + await received(connect, "r")) == expected

    on_one_cluster(scenario)


@pytest.mark.parametrize("difference", ["application", "times", "user", "queue alone"])
def test_namesakes_of_two_programs_both_get_all_ticks(difference):
    async def scenario(world, connect):
        await secure(connect)
        mine, theirs = daily(every=2), daily("r", every="1s" if difference == "times" else 2)
        users = [ADMIN, ADMIN]
        if difference != "queue alone":
            mine.application = "shop."
            theirs.application = "mail." if difference == "application" else "shop."
        if difference == "user":
            users = [await add_user(connect, f"of-{queue}", ["send"], queue) for queue in "qr"]
        await until_phase(world, 2, 0.3)
        began = now(world)
        start(world, "x", mine, **users[0])
        start(world, "y", theirs, **users[1])
        await asyncio.sleep(10)
        for host in "xy":
            kill(world, host)
        assert await received(connect, **ADMIN) == ticks(2, began, began + 10)
        assert await received(connect, "r", **ADMIN) == ticks(round(theirs.timing.every), began, began + 10)

    on_one_cluster(scenario)


def test_a_user_neither_sees_nor_changes_the_records_of_other_queues():
    async def scenario(world, connect):
        await secure(connect)
        await run_briefly(world, of_shop("q"), **ADMIN)
        async with connect(**await add_user(connect, "other", ["send"], "r")) as client:
            requests, own, foreign = ControlRequests(client), of_shop("r").declared, of_shop("q").declared
            assert await list_schedule_records(client) == []
            assert await find_schedule_record(requests, own) is None
            with pytest.raises(AccessDenied):
                await find_schedule_record(requests, foreign)
            with pytest.raises(InvalidArgument, match="not that of the declared"):
                await put_schedule_record(requests, own, foreign)
            for declared, error in (msgspec.json.encode(foreign), "not declared for"), (b"[1]", "not valid"):
                with pytest.raises(InvalidArgument, match=error):
                    await requests.call(ops.FIND_SCHEDULE(name="r", declared=declared))
        async with connect(**ADMIN) as client:
            assert len(await list_schedule_records(client)) == 1
            await client.delete_queue("q", force=True)
            assert await list_schedule_records(client) == []

    on_one_cluster(scenario)


@pytest.mark.parametrize("has_run", [True, False])
def test_other_times_run_an_earlier_tick_only_in_place_of_a_missed_one(has_run):
    async def scenario(world, connect):
        six, eight = (daily(every=None, cron=f"0 {hour} * * *") for hour in (6, 8))
        await stand_still(world, 0, phase=5 * HOUR)
        await run_briefly(world, six)
        await stand_still(world, 0, phase=9 * HOUR)
        for schedule in [six] * has_run + [eight, eight]:
            await run_briefly(world, schedule)
        assert await received(connect) == [midnight(world) + (6 if has_run else 8) * HOUR]

    on_one_cluster(scenario)


@pytest.mark.parametrize("queue", ["q", "r"])
@pytest.mark.parametrize("outage", [0, 5 * HOUR])
@pytest.mark.parametrize("step", [(_TickSender, "_send"), (TickLedger, "confirm")], ids=["claimed", "sent"])
def test_a_crash_in_the_middle_of_a_tick_loses_and_repeats_nothing(step, outage, queue, monkeypatch):
    async def scenario(world, connect):
        await stand_still(world, 0, phase=DAY - 10)
        with monkeypatch.context() as patch:
            patch.setattr(*step, lambda *_: asyncio.Event().wait())
            await run_briefly(world, of_shop(), seconds=12)
        async with connect() as client:
            await client.send("q", b"other", timestamp=datetime.fromtimestamp(1, UTC))
        await stand_still(world, outage)
        await run_briefly(world, of_shop(queue), seconds=70)
        assert await received(connect) + await received(connect, "r") in ([1, midnight(world)], [midnight(world), 1])

    on_one_cluster(scenario)


@pytest.mark.parametrize("step", [(_TickSender, "_send"), (TickLedger, "confirm")], ids=["claimed", "sent"])
def test_a_user_who_may_not_read_the_queue_resolves_a_claim_by_its_offsets(step, monkeypatch):
    async def scenario(world, connect):
        await secure(connect)
        user = await add_user(connect, "shop", ["send"], "q")
        await stand_still(world, 0, phase=DAY - 10)
        with monkeypatch.context() as patch:
            patch.setattr(*step, lambda *_: asyncio.Event().wait())
            await run_briefly(world, daily(), seconds=12, **user)
        await stand_still(world, 5 * HOUR)
        await run_briefly(world, daily(), **user)
        assert await received(connect, **ADMIN) == [midnight(world)]

    on_one_cluster(scenario)


async def send_without_record(client, schedule, tick):
    """Send a tick as a worker of 0.9.0 does."""
    time = datetime.fromtimestamp(tick, UTC)
    headers = {"raftq-schedule": schedule.name}
    await client.send("q", b"", timestamp=time, headers=headers, dedup_id=f"{schedule.name}@{time.isoformat()}")


@pytest.mark.parametrize("has_record", [False, True])
@pytest.mark.parametrize("days", [0, 1])
def test_a_schedule_that_has_run_without_a_record_goes_on_from_there(days, has_record):
    async def scenario(world, connect):
        if has_record:
            await run_briefly(world, daily())
        await stand_still(world, 2 * DAY, phase=600)
        first = midnight(world)
        async with connect() as client:
            await send_without_record(client, daily(), first)
        await stand_still(world, days * DAY + 5 * HOUR)
        await run_briefly(world, daily())
        assert await received(connect) == ticks(DAY, first, now(world))

    on_one_cluster(scenario)


def test_a_federation_remembers_in_its_home_cluster_and_sends_while_that_is_down():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], dedup_window="2h")
        schedule = daily(every=20)
        await until_phase(world, 20, 5)
        began = now(world)
        await run_briefly(world, schedule, "federation", seconds=2)
        await asyncio.sleep(40)
        start(world, "x", schedule, "federation")
        await asyncio.sleep(3)
        world.power_loss(*world.hosts["home"])
        await asyncio.sleep(45)
        kill(world, "x")
        world.start(*world.hosts["home"])
        await asyncio.sleep(3)
        assert await stored(client) == ticks(20, began + 20, began + 90)

    simulate(scenario, members="ab")


def test_a_restored_queue_runs_the_tick_that_it_has_missed():
    async def scenario(world, connect):
        await run_briefly(world, daily())
        repository = BackupRepository(MemoryStore())
        async with connect() as client:
            manifest = await create(client, repository)
            await client.delete_queue("q", force=True)
        await stand_still(world, DAY, phase=5 * HOUR)
        async with connect() as client:
            await restore(client, repository, manifest, names={"q": "q"})
        await run_briefly(world, daily())
        assert await received(connect) == [midnight(world)]

    on_one_cluster(scenario)
