"""Delivery limits and pauses move to another cluster with their queue."""

import asyncio

import pytest
from federation_world import simulate

HOUR = 3_600
SECOND = 1_000_000
KEYS = [b"a"] * 5 + [b"b"] * 5


async def take(client, wait=0.5):
    return await client.receive("q", max_messages=100, wait=wait)


async def moved(client, allowed, **options):
    """Use up the queue's limits and move it. Returns what is in flight, and a waiting receive."""
    await client.create_queue("q", clusters=["a"], visibility_timeout=HOUR, **options)
    await client.send_many("q", KEYS, keys=KEYS)
    held = await take(client)
    assert len(held) == allowed
    waiting = asyncio.create_task(take(client, 100))
    await client.move_queue("q", "b")
    await asyncio.sleep(2)
    assert not waiting.done()
    return held, waiting


async def woken(waiting):
    async with asyncio.timeout(0.5):
        return len(await waiting)


def test_a_pause_moves_and_a_resume_wakes_a_receive():
    async def scenario(_world, client):
        _, waiting = await moved(client, 0, paused=True)
        await client.update_queue("q", paused=False)
        assert await woken(waiting) == len(KEYS)

    simulate(scenario, members="ab")


@pytest.mark.parametrize(("option", "allowed"), [("max_in_flight", 2), ("max_in_flight_per_key", 4)])
def test_used_slots_move_and_an_ack_wakes_a_receive(option, allowed):
    async def scenario(_world, client):
        held, waiting = await moved(client, allowed, **{option: 2})
        await client.ack(held[:1])
        assert await woken(waiting) == 1

    simulate(scenario, members="ab")


@pytest.mark.parametrize(
    ("option", "allowed", "skew"),
    [
        ("delivery_rate", 1, -HOUR),
        ("delivery_rate_per_key", 2, HOUR),
        pytest.param("delivery_rate", 1, HOUR, marks=pytest.mark.soak),
        pytest.param("delivery_rate_per_key", 2, -HOUR, marks=pytest.mark.soak),
    ],
)
def test_spent_tokens_move_whatever_the_clocks_say(option, allowed, skew):
    async def scenario(world, client):
        begun = world.loop.now
        _, waiting = await moved(client, allowed, **{option: "3/m"})
        assert len(await waiting) == allowed
        assert 20 <= (world.loop.now - begun) / SECOND < 22

    simulate(scenario, members="ab", skew={"b": skew * SECOND})
