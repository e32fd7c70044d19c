"""An exact move keeps a message behind a queue's retention, also between the live feature levels.

A move that publishes again cannot read what a queue keeps behind its retention, and must not go on without it.
"""

import asyncio
from copy import copy

import pytest
from federation_world import SimulatedFederation, bodies, numbered, simulate, take_all

from raftq.errors import InvalidArgument
from raftq.federation.moves import republishing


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


@pytest.mark.usefixtures("without_admin")
@pytest.mark.parametrize("is_asked_for", [True, False])
def test_a_republishing_move_keeps_whether_default_spares(is_asked_for):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], retain_seconds=60)
        if is_asked_for:
            await client.receive("q")
        await client.send("q", b"waiting")
        assert not (await client.move_queue("q", "b")).is_exact
        await asyncio.sleep(200)
        assert bodies(await take_all(client)) == ([b"waiting"] if is_asked_for else [])

    simulate(scenario, members="ab")


@pytest.mark.usefixtures("without_admin")
def test_a_republishing_move_leaves_a_log_without_subscriptions():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], retain="log", max_messages=2)
        await client.unsubscribe("q", "default")
        await client.send_many("q", numbered(2))
        assert not (await client.move_queue("q", "b")).is_exact
        assert not (await client.describe_queue("q")).subscriptions
        await client.send("q", b"third")
        async with world.direct("b") as b, b.reader("q", follow=False) as reader:
            assert [message.body async for message in reader] == [*numbered(2), b"third"]

    simulate(scenario, members="ab")


async def log_with_a_dead_letter(client):
    await client.create_queue("q", clusters=["a"], retain="log")
    await client.send("q", b"old")
    await client.nack(await client.receive("q", wait=5), reject=True)
    await client.send("q", b"new")


@pytest.mark.usefixtures("without_admin")
@pytest.mark.parametrize("retain", ["log", "until_settled"])
@pytest.mark.parametrize("is_redriven", [True, False])
def test_a_message_behind_the_floor_refuses_a_republishing_move_until_it_is_consumed(retain, is_redriven):
    async def scenario(world, client):
        await log_with_a_dead_letter(client)
        async with world.direct("a") as direct:
            await direct.trim("q", before=1)
            if is_redriven:
                await direct.redrive("q")
            await direct.update_queue("q", retain=retain)
            with pytest.raises(InvalidArgument, match=r"cannot leave .* retention has removed"):
                await client.move_queue("q", "b", redrive=True)
            await direct.redrive("q")
        assert sorted(bodies(await take_all(client))) == [b"new", b"old"]
        await client.send("q", b"last")
        await client.move_queue("q", "b")
        assert bodies(await take_all(client)) == [b"last"]

    simulate(scenario, members="ab")


@pytest.mark.usefixtures("without_admin")
def test_a_republishing_move_stops_if_the_floor_passes_a_redriven_message_meanwhile(monkeypatch):
    async def scenario(world, client):
        await log_with_a_dead_letter(client)
        async with world.direct("a") as direct:
            await direct.redrive("q")
            monkeypatch.setattr(
                republishing.RepublishingMove, "_wait_for_consumers", lambda *_: direct.trim("q", before=1, force=True)
            )
            with pytest.raises(InvalidArgument, match="retention has removed"):
                await client.move_queue("q", "b")
        await client.cancel_move("q")
        assert sorted(bodies(await take_all(client))) == [b"new", b"old"]

    simulate(scenario, members="ab")


@pytest.mark.usefixtures("without_admin")
def test_a_trimmed_message_in_flight_does_not_refuse_the_move_of_a_log():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], retain="log")
        await client.send_many("q", [b"old", b"new"])
        async with world.direct("a") as direct:
            await direct.receive("q", max_messages=1, wait=5)
            await direct.trim("q", before=1, force=True)
            await client.move_queue("q", "b")
        assert bodies(await take_all(client)) == [b"new"]

    simulate(scenario, members="ab")
