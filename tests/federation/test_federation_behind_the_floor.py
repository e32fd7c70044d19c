"""An exact move keeps a message behind a queue's retention, also between the live feature levels."""

import asyncio
from copy import copy

import pytest
from federation_world import SimulatedFederation, bodies, numbered, simulate, take_all


@pytest.mark.parametrize("held", ["a", "b"])
def test_a_message_that_was_redriven_behind_the_floor_moves(held, monkeypatch):
    start = SimulatedFederation.start

    def start_one_at_level_9(world, host):
        if host == held:  # A node reads the configuration only once the loop runs.
            world = copy_with(world, max_feature_level=9)
        start(world, host)

    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], retain="log")
        await client.send("q", b"redriven")
        await client.nack(await client.receive("q", wait=5), reject=True)
        async with world.direct("a") as direct:
            await direct.trim("q", before=1)
            await direct.redrive("q")
        assert (await client.move_queue("q", "b")).is_exact
        await client.nack(await client.receive("q", wait=5))
        assert bodies(await take_all(client)) == [b"redriven"]

    monkeypatch.setattr(SimulatedFederation, "start", start_one_at_level_9)
    simulate(scenario, members="ab")


def copy_with(world, **config):
    changed = copy(world)
    changed.config = world.config | config
    return changed


def test_a_receive_that_one_part_fills_makes_all_spare_their_messages():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], retain_seconds=5)
        await client.send_many("q", numbered(20), keys=numbered(20))
        await client.ack(await client.receive("q"))
        await asyncio.sleep(60)
        assert len(await take_all(client)) == 19

    simulate(scenario, members="ab")


@pytest.mark.parametrize("is_asked_for", [True, False])
def test_a_move_keeps_whether_default_spares(is_asked_for):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], retain_seconds=60)
        if is_asked_for:
            await client.receive("q")
        await client.send("q", b"waiting")
        await client.move_queue("q", "b")
        await asyncio.sleep(200)
        assert bodies(await take_all(client)) == ([b"waiting"] if is_asked_for else [])

    simulate(scenario, members="ab")


def test_a_move_leaves_a_log_without_subscriptions():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], retain="log", max_messages=2)
        await client.unsubscribe("q", "default")
        await client.send_many("q", numbered(2))
        await client.move_queue("q", "b")
        assert not (await client.describe_queue("q")).subscriptions
        await client.send("q", b"third")
        async with world.direct("b") as b, b.reader("q", follow=False) as reader:
            assert [message.body async for message in reader] == [*numbered(2), b"third"]

    simulate(scenario, members="ab")
