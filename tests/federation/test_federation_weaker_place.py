"""Data of a secured cluster goes to an open one only with the switch, in the simulator."""

import asyncio

import pytest
from federation_world import simulate, simulated

from raftq.copies.standby.resending import resend
from raftq.copies.standby.standby_mirror import StandbyMirror
from raftq.errors import InvalidArgument
from raftq.federation.mirrors.queue_mirror import Mirror

LOGIN = {"user": "admin", "password": "a long password"}
REFUSAL = r"from a secured cluster.*--allow-open"


async def secure(world, *names):
    for name in names:
        async with world.direct(name) as direct:
            await direct.create_user(LOGIN["user"], LOGIN["password"])


async def queue_names(world, cluster):
    async with world.direct(cluster, **LOGIN) as direct:
        return [each.name for each in await direct.list_queues() if each.name[0] != "_"]


@simulated
async def test_a_move_to_an_open_cluster_needs_the_switch(world, operator):
    await secure(world, "a")
    async with world.client(**LOGIN) as admin:
        await admin.create_queue("q", clusters=["a"])
        await admin.send("q", b"secret")
        with pytest.raises(InvalidArgument, match=REFUSAL):
            await admin.move_queue("q", "b")
        assert await queue_names(world, "b") == []
        assert await admin.move_queue("q", "b", allow_open=True) == 1
        assert await admin.move_queue("q", "a") == 1


@simulated
async def test_a_drain_chooses_only_secured_clusters(world, operator):
    await secure(world, "a")
    async with world.client(**LOGIN) as admin:
        await admin.create_queue("q", clusters=["a"])
        with pytest.raises(InvalidArgument, match=REFUSAL):
            await admin.drain_cluster("a")
        await admin.create_queue("not-draining", clusters=["a"])
        await secure(world, "c")
        assert await admin.drain_cluster("a") == {"q": "c", "not-draining": "c"}
        assert set((await admin.drain_cluster("c", allow_open=True)).values()) <= {"home", "b"}


@pytest.mark.parametrize("kind", [Mirror, StandbyMirror])
def test_a_copy_to_an_open_cluster_needs_the_switch(kind):
    async def scenario(world, _operator):
        await secure(world, "a")
        async with world.direct("a", **LOGIN) as source, world.direct("b", **LOGIN) as target:
            await source.create_queue("q")
            await source.send("q", b"secret")
            with pytest.raises(InvalidArgument, match=REFUSAL):
                await kind(source, target, "q").run(once=True)
            with pytest.raises(InvalidArgument, match=REFUSAL):
                await resend(source, target, "q")
            assert await queue_names(world, "b") == []
            await kind(source, target, "q", allow_open=True).run(once=True)
            assert await queue_names(world, "b") == ["q"]

    simulate(scenario)


@pytest.mark.parametrize("kind", [Mirror, StandbyMirror])
def test_a_running_copy_stops_when_only_its_source_gets_users(kind):
    async def scenario(world, _operator):
        async with world.direct("a", **LOGIN) as source, world.direct("b", **LOGIN) as target:
            await source.create_queue("q")
            running = asyncio.ensure_future(kind(source, target, "q").run())
            await asyncio.sleep(5)
            assert not running.done()
            await secure(world, "a")
            with pytest.raises(InvalidArgument, match=REFUSAL):
                await asyncio.wait_for(running, 30)

    simulate(scenario)
