"""Pauses and delivery limits in federations and mirrors."""

import pytest
from federation_world import bodies, numbered, simulate, take_all
from support.default_retries import RETRY_OPTIONS

import raftq
from raftq.federation.mirrors.queue_mirror import Mirror


def test_a_paused_queue_is_declared_and_moved_and_stays_paused():
    async def scenario(_, client):
        options = {"clusters": ["a", "b"], "fair": True, "delivery_rate": "6000/m"}
        await client.create_queue("q", **options)
        await client.pause_queue("q")
        await client.send_many("q", numbered(20), keys=numbered(20))
        await client.create_queue("q", **options)
        await client.move_queue("q", to="c")
        assert await client.receive("q", wait=2) == []
        assert (await client.resume_queue("q")).options == RETRY_OPTIONS | {"fair": True, "delivery_rate": 100}
        assert sorted(bodies(await take_all(client))) == sorted(numbered(20))

    simulate(scenario)


def test_a_mirror_copies_a_paused_queue_and_leaves_its_target_alone():
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", paused=True, fair=True, delivery_rate="1/d")
            await a.send_many("q", numbered(5))
            await Mirror(a, b, "q").run(once=True)
            assert bodies(await take_all(b)) == numbered(5)
            await a.resume_queue("q")
            await b.update_queue("q", paused=True, max_in_flight=3)
            await Mirror(a, b, "q").run(once=True)
            assert (await b.get_queue("q")).options == RETRY_OPTIONS | {"paused": True, "max_in_flight": 3}

    simulate(scenario, members="", outsiders="ab")


@pytest.mark.parametrize("is_paused", [True, False])
def test_a_pause_and_a_resume_reach_the_other_parts_while_a_cluster_is_down(is_paused):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b", "c"], paused=not is_paused)
        world.power_loss("a")
        change = client.pause_queue if is_paused else client.resume_queue
        with pytest.raises(raftq.ConnectionFailed, match=r"only on b, c; .*'a' is unavailable"):
            await change("q")
        for name in "bc":
            async with world.direct(name) as direct:
                assert (await direct.get_queue("q")).options.get("paused", False) == is_paused
        world.start("a")
        assert (await change("q")).options.get("paused", False) == is_paused

    simulate(scenario)
