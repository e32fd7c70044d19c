"""Messages that were sent one at a time fail one at a time, also if one call nacks them all."""

import asyncio

import pytest
from support.secured_world import SecuredWorld


@pytest.fixture
def world():
    with SecuredWorld(secured=False, groups=1) as world:
        yield world


async def receive_twenty(client, body, **options):
    await client.create_queue("jobs", **options)
    for _ in range(20):
        await client.send("jobs", body, key=b"same")
    received = await client.receive("jobs", max_messages=20)
    assert len(received) == 20
    return received


@pytest.mark.parametrize("size", [1, 70_000])
def test_only_the_first_of_a_key_becomes_a_dead_letter(world, size):
    async def scenario(client):
        received = await receive_twenty(client, bytes(size), ordering="key", delivery_limit=1)
        await client.nack(received)
        again = await client.receive("jobs", max_messages=20, wait=1)
        assert [each.offset for each in again] == list(range(1, 20))

    world.carry_out(scenario)


def test_each_backoff_has_its_own_jitter(world):
    async def scenario(client):
        received = await receive_twenty(client, b"job", backoff=8)
        await client.nack(received)
        await asyncio.sleep(6)
        assert 0 < len(await client.receive("jobs", max_messages=20)) < 20

    world.carry_out(scenario)


def test_an_uncounted_nack_delays_only_the_first_of_a_key(world):
    async def scenario(client):
        received = await receive_twenty(client, b"job", ordering="key")
        await client.nack(received, count=False, delay=60)
        assert (await client.describe_queue("jobs")).delayed == 1

    world.carry_out(scenario)
