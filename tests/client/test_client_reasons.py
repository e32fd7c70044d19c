"""Who cannot publish waits, and hears the reason in the end."""

import asyncio

import pytest
from fake_server import K, run
from support.server_world import ServerCluster

from raftq.errors import ConnectionFailed, NoQuorum, QueueFull, Timeout


def test_refusals_that_pass_are_waited_out():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            cluster.n1.refuse[K.PUBLISH] = [*[NoQuorum("alone", outcome="not_applied")] * 2, QueueFull("full")]
            assert (await client.send("orders", b"1")).offset == 0
            assert not cluster.n1.refuse[K.PUBLISH]

    run(scenario)


def test_a_full_queue_is_told_in_the_end():
    async def scenario(cluster):
        cluster.create_queue("orders", max_messages=3)
        async with cluster.client(timeout=1.0) as client:
            await client.send_many("orders", [b"1", b"2", b"3"])
            with pytest.raises(QueueFull) as caught:
                await client.send("orders", b"4")
            assert caught.value.outcome == "not_applied"
            message = (await client.receive("orders"))[0]
            await message.ack()
            assert (await client.send("orders", b"5")).offset == 3

    run(scenario)


def test_each_send_fails_with_its_own_cause_and_not_an_earlier_one():
    async def scenario(cluster):
        cluster.create_queue("orders", max_messages=1)
        async with cluster.client(timeout=1.0) as client:
            await client.send("orders", b"1")
            with pytest.raises(QueueFull):
                await client.send("orders", b"2")
            await (await client.receive("orders"))[0].ack()
            cluster.n1.delay[K.PUBLISH] = 100.0
            with pytest.raises(Timeout):
                await client.send("orders", b"3")
            cluster.n1.kill()
            await asyncio.sleep(0.5)
            with pytest.raises(ConnectionFailed, match="no node could be reached"):
                await client.send("orders", b"4")

    run(scenario)


def test_a_frozen_node_does_not_hide_that_there_is_no_leader():
    async def scenario(client):
        await client.create_queue("q")
        await client.receive("q")
        for name in "n2", "n3":
            world.machines[name].process.pause()
        await asyncio.sleep(3)
        with pytest.raises(NoQuorum):
            await client.receive("q")
        with pytest.raises(NoQuorum):
            await client.create_queue("other")

    with ServerCluster() as world:
        world.carry_out(scenario, timeout=2)
