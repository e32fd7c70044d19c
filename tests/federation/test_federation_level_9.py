"""An exact move keeps the state of feature level 9, and leaves it out for a cluster at level 8."""

from copy import copy

import pytest
from federation_world import SimulatedFederation, bodies, simulate, take_all


@pytest.mark.parametrize(("level", "left"), [(8, []), (9, [b"redriven"])])
def test_a_message_that_was_redriven_behind_the_floor_moves(level, left, monkeypatch):
    start = SimulatedFederation.start

    def start_b_at_its_level(world, host):
        if host == "b":  # A node reads the configuration only once the loop runs.
            world = copy_with(world, max_feature_level=level)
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
        assert bodies(await take_all(client)) == left

    monkeypatch.setattr(SimulatedFederation, "start", start_b_at_its_level)
    simulate(scenario, members="ab")


def copy_with(world, **config):
    changed = copy(world)
    changed.config = world.config | config
    return changed
