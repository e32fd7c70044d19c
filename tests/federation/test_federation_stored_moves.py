"""An unfinished move of 0.9.0 that publishes the messages again is left for that release's command."""

import asyncio

import pytest
from federation_interruptions import REPUBLISHING_STEPS, store_republishing_move
from federation_world import bodies, numbered, simulate, take_all, until

import raftq

ADVICE = "`raftq federation move q --from a --to b` of raftq 0.9.0"


@pytest.mark.parametrize("step", REPUBLISHING_STEPS)
@pytest.mark.parametrize("clusters", ["a", "ab"])
def test_no_command_touches_its_queues(clusters, step):
    async def scenario(world, client):
        async def state():
            queues = [*await a.list_queues(), *await b.list_queues()]
            return queues, await client._registry.fetch("q"), await client._registry.list_clusters()

        await client.create_queue("q", clusters=list(clusters))
        await client.send_many("q", numbered(4))
        await store_republishing_move(client, step, numbered(4))
        async with world.direct("a") as a, world.direct("b") as b:
            before = await state()
            for call in (
                client.move_queue("q", "b"),
                client.move_queue("q", "c"),
                client.cancel_move("q"),
                *map(client.drain_cluster, "ab"),
                *map(client.remove_cluster, "ab"),
            ):
                with pytest.raises(raftq.Busy, match=ADVICE):
                    await call
            with pytest.raises(raftq.Busy):
                await client.delete_queue("q", force=True)
            async with client.consumer("q"):  # A client in use takes over a stalled move.
                await asyncio.sleep(12)
            assert await state() == before

    simulate(scenario)


def test_clients_use_the_other_part_and_say_why_the_source_is_paused(caplog):
    async def scenario(_world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await store_republishing_move(client, "closed")
        await client.send_many("q", numbered(4))
        assert bodies(await take_all(client)) == numbered(4)
        await until(lambda: ADVICE in caplog.text)

    simulate(scenario, members="ab")
