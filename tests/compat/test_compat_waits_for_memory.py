"""The last release's client, in a simulated cluster whose memory for responses is full."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from compat_processes import load_client
from support.server_world import CLIENT_PORT, ServerCluster


@pytest.fixture(scope="module")
def released(tree_of, tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        directory = tmp_path_factory.mktemp("client")
        yield load_client(tree_of("6ac28c56"), "raftq_6ac28c56", directory, patch)


@asynccontextmanager
async def full_memory(world):
    pools = [node.context.buffers.responses for node in world.nodes.values()]
    for pool in pools:
        pool.local_bytes += pool.limit
        pool.reserve.used += pool.limit
    yield
    for pool in pools:
        pool.local_bytes -= pool.limit
        pool.reserve.used -= pool.limit
        pool.changed()


def connect(world, released, node):
    """A client that can reach only this node."""
    world.fabric.partition(["client"], [name for name in world.names if name != node])
    return released(f"raftq://{node}:{CLIENT_PORT}", outside=world.client_environment)


def finish(world, scenario):
    task = world.client_process.spawn(scenario)
    world.until(task.done, 60)
    task.result()


@pytest.mark.parametrize("receives", [1, 70])
@pytest.mark.parametrize("through", ["leader", "follower"])
def test_acks_pass_the_receives_that_wait(released, through, receives):
    async def scenario(node):
        async with connect(world, released, node) as client:
            await client.send_many("q", [b"small"] * (100 + receives))
            held = await client.receive("q", max_messages=100)
            assert len(held) == 100
            async with full_memory(world):
                waiting = [asyncio.ensure_future(client.receive("q")) for _ in range(receives)]
                await asyncio.sleep(0.1)
                async with asyncio.timeout(10):
                    for message in held:
                        await client.ack([message])
                assert not any(each.done() for each in waiting)
            messages = [message for each in waiting for message in await each]
            assert sorted(each.offset for each in messages) == list(range(100, 100 + receives))
            assert {each.delivery_count for each in messages} == {1}

    with ServerCluster(groups=1) as world:
        leader = world.leader(world.connect().create("q")["partitions"][0]["group"])
        follower = next(name for name in world.names if name != leader)
        finish(world, scenario(leader if through == "leader" else follower))


@pytest.mark.parametrize("groups", [1, 2])
def test_a_lease_that_it_has_given_up_hides_nothing(released, groups):
    async def scenario():
        async with connect(world, released, "n1") as client:
            for key in range(20):
                await client.send("q", b"small", key=b"%d" % key)
            async with full_memory(world):
                with pytest.raises(TimeoutError, match="short of buffer memory"):
                    await client.lease("q")
                await asyncio.sleep(5.1)  # The node cannot tell sooner.
            await asyncio.sleep(5)  # The client skips a group for a while after a failure.
            counts = []
            while leased := await client.lease("q", max_messages=10):
                counts += [each.message.delivery_count for each in leased]
            assert counts == [1] * 20

    with ServerCluster(groups=groups) as world:
        queue = world.connect().create("q", partitions=2)
        assert len({each["group"] for each in queue["partitions"]}) == groups
        finish(world, scenario())


def test_a_lease_keeps_its_place_in_line_for_seconds(released):
    async def scenario():
        pools = [node.context.buffers.responses for node in world.nodes.values()]
        async with connect(world, released, "n1") as client:
            for key in range(20):
                await client.send("q", b"small", key=b"%d" % key)
            async with full_memory(world):
                leasing = asyncio.ensure_future(client.lease("q"))
                await asyncio.sleep(0.5)
                for _ in range(100):
                    await asyncio.sleep(0.04)  # Less than the client's pause before a retry.
                    assert sum(pool.waiting for pool in pools) == 1
            assert await leasing

    with ServerCluster(groups=2) as world:
        world.connect().create("q", partitions=2)
        finish(world, scenario())
