"""Clients on slow links, with whole nodes in the simulator."""

import asyncio
import random

import pytest
from support.secured_world import SecuredWorld
from support.server_world import ServerCluster

from raftq.base.limits import CLIENT_BYTES_PER_SECOND_MIN, MIB
from raftq.base.wire import handshake
from raftq.base.wire.connection import PING
from raftq.base.wire.frames import FrameKind, encode_frame
from raftq.errors import NoQuorum, Timeout
from raftq.sim.environment.slow_link import SimSlowLink

MBIT = 125_000


def shape(world, *, mbit=1_000, round_trip=0.0):
    """One link between the client and all nodes, behind a buffer that hides an upload's progress."""
    up, down = (
        SimSlowLink(delay_us=int(round_trip * 500_000), bytes_per_second=int(mbit * MBIT), buffer_bytes=4 * MIB)
        for _ in range(2)
    )
    for name in world.names:
        world.fabric.lines["client", name], world.fabric.lines[name, "client"] = up, down


def noise(size):
    return random.Random(size).randbytes(size)


def now():
    return asyncio.get_running_loop().time()


def connections_made(world):
    """Counts those of all nodes, closed ones included."""
    return sum(node.listener._registry._next - 1 for node in world.nodes.values())


@pytest.fixture
def world():
    with ServerCluster("n1") as one:
        yield one


def test_a_round_trip_of_a_second_costs_no_connection(world):
    async def scenario(client):
        await client.create_queue("q")
        for number in range(40):
            began = now()
            await client.send("q", b"x")
            assert number < 1 or now() - began < 1.1
        await asyncio.sleep(60)
        await client.ack(await client.receive("q", max_messages=40))

    shape(world, round_trip=1.0)
    world.carry_out(scenario)
    assert connections_made(world) == 1


def test_a_login_may_take_longer_than_any_of_its_steps():
    with SecuredWorld("n1") as world:
        shape(world, round_trip=1.5)
        assert world.call(lambda client: client.whoami()).name == "admin"
        assert connections_made(world) == 1


def test_an_upload_is_sent_once_however_long_it_takes(world):
    async def scenario(client):
        await client.create_queue("q")
        began = now()
        await client.send("q", noise(1_000_000))
        assert now() - began < 41, "the link needs 40 s"

    shape(world, mbit=0.2)
    world.carry_out(scenario, timeout=60)
    assert connections_made(world) == 1


def test_submitted_messages_outlast_the_timeout_but_a_send_behind_them_does_not(world):
    async def scenario(client):
        await client.create_queue("q")
        async with client.producer("q") as producer:
            for _ in range(10):
                await producer.submit(noise(200_000))
                await asyncio.sleep(0.01)
            began = now()
            with pytest.raises(Timeout, match=r"slow link to n1 \(its upload runs at (0\.9|1\.0)"):
                await producer.send(b"late")
            assert now() - began < 6.1
        assert (await client.describe_queue("q")).depth >= 10

    shape(world, mbit=1)
    world.carry_out(scenario, timeout=5)


@pytest.mark.parametrize("consumers", [1, 3])
def test_a_download_outlasts_the_visibility_timeout_and_the_clients(world, consumers):
    async def consume(client, queue):
        async with client.consumer(queue) as consumer:
            message = await anext(consumer)
            await message.ack()
            await consumer.flush()
            return message.delivery_count

    async def scenario(client):
        queues = [f"q{number}" for number in range(consumers)]
        for queue in queues:
            await client.create_queue(queue, visibility_timeout=3)
            await client.send(queue, noise(1_000_000))
        shape(world, mbit=1)
        began = now()
        assert await asyncio.gather(*(consume(client, each) for each in queues)) == [1] * consumers
        assert now() - began < 8.5 * consumers

    world.carry_out(scenario, timeout=5)


def test_responses_that_would_overflow_the_connection_are_asked_for_again(world):
    async def scenario(client):
        queues = ["a", "b", "c", "d"]
        for queue in queues:
            await client.create_queue(queue, max_message_bytes=16 * MIB)
            await client.send(queue, bytes(12 * MIB))
        shape(world, mbit=100)
        found = await asyncio.gather(*map(client.receive, queues))
        assert [message.delivery_count for (message,) in found] == [1] * 4

    world.carry_out(scenario)
    assert connections_made(world) == 1


def test_a_receive_names_its_download_and_later_ones_ask_for_less(world):
    async def scenario(client):
        await client.create_queue("q")
        for _ in range(15):
            await client.send("q", noise(100_000))
        shape(world, mbit=1)
        with pytest.raises(Timeout, match=r"slow link to n1 \(its download runs at .* MB to go"):
            await client.receive("q", max_messages=15)
        await asyncio.sleep(7)
        assert 1 <= len(await client.receive("q", max_messages=15)) <= 5

    world.carry_out(scenario, timeout=6)


def test_a_timeout_names_a_long_round_trip(world):
    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", b"x")
        async with client.producer("q") as producer:
            producer._seconds_us = 500_000
            with pytest.raises(Timeout, match=r"slow link \(a round trip takes 0.9 s\)"):
                await producer.send(b"x")

    shape(world, round_trip=0.9)
    world.carry_out(scenario)


@pytest.mark.parametrize(("slow_seconds_ago", "is_quick"), [(1, False), (30, True)])
def test_slowness_is_forgotten(world, slow_seconds_ago, is_quick):
    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", noise(500_000))
        shape(world)
        await asyncio.sleep(slow_seconds_ago)
        await client.send("q", b"x")
        (connection,) = client._router._connections.values()
        world.fabric.partition(["client"], ["n1"])
        sending = asyncio.create_task(client.send("q", b"x"))
        await asyncio.sleep(0.62)
        assert connection.has_timed_out == is_quick
        world.fabric.heal()
        await sending

    shape(world, mbit=1, round_trip=1.0)
    world.carry_out(scenario)


def test_a_distant_consumer_has_time_to_reconnect_before_its_messages_are_requeued(world):
    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", b"x")
        messages = await client.receive("q")
        world.fabric.reset_connections("client", "n1")
        await asyncio.sleep(15)
        await client.ack(messages)

    shape(world, round_trip=1.0)
    world.carry_out(scenario)
    assert connections_made(world) == 2


@pytest.mark.parametrize("error", [Timeout, NoQuorum])
def test_a_call_that_runs_out_of_time_repeats_what_the_node_finds_slow(monkeypatch, error):
    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", b"x")
        for node in world.nodes.values():
            node.listener._registry.slowness = lambda: ("node n2 has a slow disk",)
        if error is Timeout:
            for node in world.nodes.values():
                monkeypatch.setattr(node.listener._router, "handle", lambda _: None)
        else:
            for name in world.names:
                world.isolate(name)
            await asyncio.sleep(2)
        with pytest.raises(error, match="within 8 s: node n2 has a slow disk; raise `timeout`"):
            await client.create_queue("other")

    with ServerCluster() as world:
        world.carry_out(scenario, timeout=8)


def greeted(world, *features):
    raw = world.raw()
    hello = handshake.encode_hello(handshake.Hello(handshake.VERSIONS, features, "test"))
    raw.send(b"".join(encode_frame(FrameKind.HELLO, 1, hello)))
    world.until(lambda: raw.frames)
    raw.frames.clear()
    return raw


@pytest.mark.parametrize(("share", "is_kept"), [(1.1, True), (0.9, False)])
def test_a_frame_may_take_any_time_at_the_minimum_rate(world, share, is_kept):
    raw, step = greeted(world), int(share * CLIENT_BYTES_PER_SECOND_MIN)
    frame = b"".join(encode_frame(FrameKind.PUBLISH, 2, bytes(MIB)))
    for second in range(70):
        if not raw.lost:
            raw.send(frame[second * step : (second + 1) * step])
        world.run(1)
    assert raw.lost != is_kept
    pongs = [frame for frame in raw.frames if frame[0] == FrameKind.PONG]
    assert len(pongs) >= 29
    assert set(pongs) == {(FrameKind.PONG, 0, b"")}, "a client without the feature accepts no body"


def test_nothing_is_reported_before_the_handshake_ends(world):
    raw = world.raw()
    hello = handshake.Hello(handshake.VERSIONS, (handshake.PROGRESS,), "test")
    frame = b"".join(encode_frame(FrameKind.HELLO, 1, handshake.encode_hello(hello)))
    raw.send(frame[:-1])
    world.run(1)
    assert not raw.frames
    raw.send(frame[-1:])
    world.run(1)
    raw.send(PING)
    world.run(1)
    assert [kind for kind, _, _ in raw.frames] == [FrameKind.WELCOME, FrameKind.PONG]
