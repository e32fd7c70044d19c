"""Exact moves of a queue whose receivers cannot settle a message in another cluster."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
from federation_world import bodies, numbered, simulate, simulated, take_all, until

from raftq.base.wire import operations as ops
from raftq.broker.partition_copy import PartitionCopy
from raftq.client.transport import pool
from raftq.federation.member import ClusterClient
from raftq.federation.moves.exact import ExactMove


class Killed(Exception):
    """Not a RaftqError, so the mover cleans nothing up."""


async def nowhere(*_):
    return None


@asynccontextmanager
async def old_client(world):
    """Like release 0.2.0, it neither announces that it follows moves nor finds a moved queue."""
    async with world.client("old") as client:
        await client.status()
        await client._registry._members.pop("a").retire()
        with patch.object(pool, "PLACEMENT", "other"):
            member = client._registry.member("a")
        member.moved_to = nowhere
        yield client


async def fill(client):
    await client.create_queue("q", clusters=["a"], visibility_timeout=5)
    await client.send_many("q", numbered(4))


async def assert_rest_on(cluster, client, start):
    await asyncio.sleep(6)
    rest = await take_all(client)
    assert bodies(rest) == numbered(4, start)
    assert {each.cluster for each in rest} == {cluster}
    assert [each.offset for each in rest] == list(range(start, 4))


@pytest.mark.parametrize("how", ["receive", "lease"])
def test_the_move_waits_for_an_old_clients_ack(how):
    async def scenario(world, client):
        await fill(client)
        async with old_client(world) as old:
            (held,) = await getattr(old, how)("q")
            move = asyncio.create_task(client.move_queue("q", "b"))
            await asyncio.sleep(3)
            assert not move.done()
            assert await old.receive("q") == []
            if how == "lease":
                assert await old.ack_leases("q", [held.handle]) == ["ok"]
            else:
                await held.ack()
            assert (await move).is_exact
            await assert_rest_on("b", old, 1)

    simulate(scenario, members="ab")


@simulated
async def test_an_old_client_that_arrives_during_the_copy(world, client):
    await fill(client)
    begin, acks = PartitionCopy.begin, []

    async def ack_later(messages):
        await asyncio.sleep(3)
        await old.ack(messages)

    async def arrive(copy):
        if not acks:
            acks.append(asyncio.create_task(ack_later(await old.receive("q"))))
        await begin(copy)

    async with old_client(world) as old:
        with patch.object(PartitionCopy, "begin", arrive):
            assert (await client.move_queue("q", "b")).is_exact
        assert acks[0].done()
        await acks[0]
    await assert_rest_on("b", client, 1)


@simulated
async def test_the_wait_ends_with_the_visibility_timeout(world, client):
    await fill(client)
    async with old_client(world) as old:
        await old.receive("q", visibility_timeout=300)
        begun = world.loop.time()
        assert await client.move_queue("q", "b") == 4
        assert 5 < world.loop.time() - begun < 9


@simulated
async def test_other_clients_cause_no_pause(world, client):
    await fill(client)
    await client.create_queue("other", clusters=["a"])
    held = await client.receive("q")
    async with old_client(world) as old:
        await old.send("q", b"4")
        await old.receive("other")
        begun = world.loop.time()
        await client.move_queue("q", "b")
        assert world.loop.time() - begun < 1.5
    await client.ack(held)


@pytest.mark.parametrize("ending", ["repeat", "cancel"])
@pytest.mark.parametrize(
    ("step", "phase"), [("_copy", "copying"), ("_check_receivers", "copying"), ("_decide", "fenced")]
)
def test_a_killed_mover(step, phase, ending):
    async def scenario(world, client):
        await fill(client)
        async with old_client(world) as old:
            await old.ack(await old.receive("q"))
            with patch.object(ExactMove, step, side_effect=Killed), pytest.raises(Killed):
                await client.move_queue("q", "b")
        assert (await client.status())["queues"][0]["move"]["phase"] == phase
        if ending == "repeat":
            assert (await client.move_queue("q", "b")).is_exact
        else:
            await client.cancel_move("q")
        await assert_rest_on("b" if ending == "repeat" else "a", client, 1)

    simulate(scenario, members="ab")


@simulated
async def test_a_current_client_finishes_a_fenced_move(world, client):
    await fill(client)
    async with old_client(world) as old:
        await old.ack(await old.receive("q"))
        with patch.object(ExactMove, "_decide", side_effect=Killed), pytest.raises(Killed):
            await client.move_queue("q", "b")
    (message,) = await client.receive("q", wait=30)
    assert (message.cluster, message.offset) == ("b", 1)


def test_every_node_counts_the_old_receivers_of_all_nodes():
    async def counts(world, queue):
        found = []
        for host in world.hosts["home"]:
            outside = world._environment("app")[1]
            async with ClusterClient(f"raftq://{host}:7400", outside=outside) as direct:
                found.append((await direct.call(ops.OLD_RECEIVERS(id=queue)))["count"])
        return found

    async def scenario(world, _client):
        with patch.object(pool, "PLACEMENT", "other"):
            old = world.direct("home")
        async with old:
            await until(lambda: all(world.nodes[h].host.identity.level >= 3 for h in ("h0", "h1", "h2")))
            queue = (await old.create_queue("q")).id
            assert await counts(world, queue) == [0, 0, 0]
            await old.receive("q")
            found = await counts(world, queue)
            assert found == [found[0]] * 3
            assert found[0] > 0
        await asyncio.sleep(1)
        assert await counts(world, queue) == [0, 0, 0]

    simulate(scenario, homes=3, members="")
