"""Delivery limits and pauses survive failovers, moves and restores, and wake waiting receives."""

import asyncio
from contextlib import suppress
from contextvars import Context
from itertools import pairwise

import pytest
from support.backup_world import HOUR, in_new_cluster, new_repository, run
from support.server_moves import groups_of, move
from support.server_world import ServerCluster

from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore

KEYS = [b"a"] * 5 + [b"b"] * 5
LIMITS = {
    "paused": ({"paused": True}, 0),
    "max_in_flight": ({"max_in_flight": 3}, 3),
    "max_in_flight_per_key": ({"max_in_flight_per_key": 2}, 4),
    "delivery_rate": ({"delivery_rate": "1/m", "delivery_burst": 3}, 3),
    "delivery_rate_per_key": ({"delivery_rate_per_key": "1/m", "delivery_burst_per_key": 2}, 4),
}
"""By queue: its options, and how many messages they allow at once."""
RATES = ("delivery_rate", "delivery_rate_per_key")


def now():
    return asyncio.get_running_loop().time()


async def take(client, name, wait=0.2):
    return await client.receive(name, max_messages=100, wait=wait)


async def use_up(client):
    """Create the queues, and return the messages that each allows."""
    held = {}
    for name, (options, allowed) in LIMITS.items():
        await client.create_queue(name, partitions=1, visibility_timeout=HOUR, **options)
        await client.send_many(name, KEYS, keys=KEYS)
        held[name] = await take(client, name)
        assert len(held[name]) == allowed
    return held


async def check_woken(client, name, action, *, messages):
    """A waiting receive gets nothing before `action`, and these many messages right after it."""
    waiting = asyncio.create_task(take(client, name, 20))
    await asyncio.sleep(1)
    assert not waiting.done()
    await action()
    begun = now()
    assert len(await waiting) == messages
    assert now() - begun < 0.1


async def check_refilled(client, name, *, since):
    """A waiting receive gets the next token, a minute after the bucket was emptied."""
    found = await take(client, name, 100)
    assert len(found) == (2 if name.endswith("key") else 1)
    assert 59.9 < now() - since < 61


async def check_in_force(client, held, *, since):
    for name in LIMITS:
        assert await take(client, name) == []
    await check_woken(client, "paused", lambda: client.update_queue("paused", paused=False), messages=len(KEYS))
    for name in "max_in_flight", "max_in_flight_per_key":
        await check_woken(client, name, lambda name=name: client.ack(held[name][:1]), messages=1)
    await asyncio.gather(*(check_refilled(client, name, since=since) for name in RATES))


async def kill_leader(world, client):
    (group,) = await groups_of(client, "paused")
    (leader,) = [name for name in world.nodes if world.group(name, group).leading]
    world.loop.call_at_us(world.loop.now, world.kill, leader, context=Context())
    await asyncio.sleep(2)
    assert leader not in world.nodes


async def move_all(_world, client):
    for name in LIMITS:
        await move(client, name)


EVENTS = pytest.mark.parametrize(
    ("event", "nodes", "groups"), [(kill_leader, (), 1), (move_all, ("n1",), 3)], ids=["kill", "move"]
)


@EVENTS
def test_used_limits_stay_used_and_waiting_receives_are_woken(event, nodes, groups):
    async def scenario(client):
        held, since = await use_up(client), now()
        await event(world, client)
        await check_in_force(client, held, since=since)

    with ServerCluster(*nodes, groups=groups) as world:
        run(world, scenario)


@EVENTS
def test_a_receive_that_waits_through_the_event_is_woken(event, nodes, groups):
    async def scenario(client):
        held, since = await use_up(client), now()
        waiting = {name: asyncio.create_task(take(client, name, 100)) for name in LIMITS}
        await asyncio.sleep(0.5)
        await event(world, client)
        await asyncio.sleep(1)
        assert not any(task.done() for task in waiting.values())
        await client.update_queue("paused", paused=False)
        await client.ack([held["max_in_flight"][0], held["max_in_flight_per_key"][0]])
        await asyncio.sleep(0.1)
        woken = {name: len(task.result()) for name, task in waiting.items() if task.done()}
        assert woken == {"paused": len(KEYS), "max_in_flight": 1, "max_in_flight_per_key": 1}
        assert [len(await waiting[name]) for name in RATES] == [1, 2]
        assert 59.9 < now() - since < 61

    with ServerCluster(*nodes, groups=groups) as world:
        run(world, scenario)


async def check_restored(client, suffix=""):
    """Deliveries are requeued, so their slots are free. Spent tokens stay spent."""
    for name in "paused", *RATES:
        assert await take(client, name + suffix) == []
    for name in "max_in_flight", "max_in_flight_per_key":
        held = await take(client, name + suffix)
        assert len(held) == LIMITS[name][1]
        await check_woken(client, name + suffix, lambda held=held: client.ack(held[:1]), messages=1)
    paused = "paused" + suffix
    await check_woken(client, paused, lambda: client.update_queue(paused, paused=False), messages=len(KEYS))
    found = await asyncio.gather(*(take(client, name + suffix, 61) for name in RATES))
    assert list(map(len, found)) == [1, 2]


def test_limits_are_restored_in_a_new_cluster():
    repository = new_repository()

    async def scenario(client):
        await use_up(client)
        await create(client, repository)

    with ServerCluster("n1") as world:
        run(world, scenario)
    in_new_cluster(repository, check_restored)


def test_limits_are_restored_under_other_names():
    repository = new_repository()

    async def scenario(client):
        await use_up(client)
        manifest = await create(client, repository)
        await restore(client, repository, manifest, names={name: f"{name}-2" for name in LIMITS})
        await check_restored(client, "-2")
        assert await take(client, "paused") == []

    with ServerCluster("n1", groups=2) as world:
        run(world, scenario)


@pytest.mark.parametrize("way", ["move", "restore"])
def test_a_fair_queue_keeps_its_keys_and_turns(way):
    async def scenario(client):
        await client.create_queue("q", partitions=1, fair=True)
        keys = [b"noisy"] * 200 + [b"quiet"] * 3
        await client.send_many("q", keys, keys=keys)
        served = await client.receive("q", max_messages=1, wait=1)
        await client.ack(served)
        if way == "move":
            await move(client, "q")
        else:
            repository = new_repository()
            await restore(client, repository, await create(client, repository), names={"q": "r"})
        for _ in range(5):
            served += await client.receive("q" if way == "move" else "r", max_messages=1, wait=1)
            await client.ack(served[-1:])
        assert all(one.key != other.key for one, other in pairwise(served))
        assert len(served) == 6

    with ServerCluster("n1", groups=3) as world:
        run(world, scenario)


async def entries_during(world, work):
    before = world.group("n1", 1).raft.last_index
    await work
    return world.group("n1", 1).raft.last_index - before


async def poll(client, seconds, how):
    """Receive with five workers, and return the messages."""
    end, found = now() + seconds, []

    async def work():
        while now() < end:
            if how == "lease":
                found.extend(await client.lease("q", max_messages=10, wait=min(1, end - now())))
            elif how == "receive":
                found.extend(await take(client, "q", min(1, end - now())))
            else:
                with suppress(TimeoutError):
                    async with client.consumer("q") as consumer, asyncio.timeout(end - now()):
                        async for message in consumer:
                            found.append(message)

    await asyncio.gather(*(work() for _ in range(5)))
    return found


@pytest.mark.soak_cases("delivery_rate-lease", "delivery_rate_per_key-receive", "delivery_rate_per_key-consumer")
@pytest.mark.parametrize("how", ["receive", "lease", "consumer"])
@pytest.mark.parametrize("option", RATES)
def test_waiting_for_a_rate_costs_few_entries_per_refill(option, how):
    """A tick and a delivery, and an empty one if a receive arrives while that is being committed."""

    async def scenario(client):
        await client.create_queue("q", partitions=1, visibility_timeout=HOUR, **{option: "30/m"})
        await client.send_many("q", [b"x"] * 100, keys=b"a")
        polling = asyncio.create_task(poll(client, 24, how))
        await asyncio.sleep(1)
        entries = await entries_during(world, asyncio.sleep(20))
        assert len(await polling) in {12, 13}
        assert entries <= 3 * 10

    with ServerCluster("n1", groups=1) as world:
        run(world, scenario)


@pytest.mark.soak_cases(
    "empty-receive",
    "empty-lease",
    "full-consumer",
    "full-lease",
    "paused-consumer",
    "paused-receive",
    "unread-lease",
    "unread-receive",
)
@pytest.mark.parametrize("how", ["receive", "lease", "consumer"])
@pytest.mark.parametrize("state", ["empty", "paused", "full", "unread"])
def test_an_idle_or_held_subscription_writes_nothing(state, how):
    async def scenario(client):
        rates = dict.fromkeys(RATES, 2)
        await client.create_queue("q", partitions=1, visibility_timeout=HOUR, fair=True, max_in_flight=2, **rates)
        await client.send_many("q", [b"x"] * (2 if state == "empty" else 50), keys=b"a")
        held = await take(client, "q")
        assert len(held) == 2
        if state == "paused":
            await client.update_queue("q", paused=True)
        if state != "full":
            await client.ack(held)
        polling = asyncio.create_task(poll(client, 0 if state == "unread" else 13, how))
        await asyncio.sleep(2)
        assert await entries_during(world, asyncio.sleep(10)) == 0
        assert await polling == []

    with ServerCluster("n1", groups=1) as world:
        run(world, scenario)
