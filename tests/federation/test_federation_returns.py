"""Dead letters return to a federated queue, in the simulator."""

import asyncio
from functools import partial

import pytest
from federation_world import bodies, numbered, simulate, take_all

from raftq.errors import QueueFull
from raftq.federation.internal.requests import clusters_with
from raftq.jobs.calls.returns import DeadLetterReturner


def test_a_return_makes_no_part_drop_a_message():
    async def scenario(world, client):
        source = await client.create_queue("dead", clusters=["a"])
        target = await client.create_queue("q", clusters=["a", "b"], max_messages=4, overflow="drop_oldest")
        async with world.direct("b") as b:
            await b.send_many("q", numbered(3))
        await client.send_many("dead", numbered(12, 3))
        letters = await client.receive("dead", max_messages=9)
        removed = []

        async def remove(sent):
            removed.extend(sent)

        async with world.client(timeout=2) as impatient:
            returner = DeadLetterReturner(
                client=impatient,
                source=source,
                target=target,
                keyring=None,
                clock=lambda: 0,
                publish=partial(impatient.send_many, "q"),
                shown_id=lambda _: asyncio.sleep(0),
                clusters=partial(clusters_with, impatient, "q"),
                added_headers=lambda _: {},
                priority_in=lambda _body, _levels: 0,
            )
            with pytest.raises(QueueFull, match="would drop"):
                await returner.run(letters, remove)
        assert removed
        assert set(bodies(await take_all(client))) == {*numbered(3), *bodies(removed)}

    simulate(scenario, members="ab")
