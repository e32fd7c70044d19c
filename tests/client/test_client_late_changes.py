"""A change that a proxy delivers after the client has repeated it does not undo the program's next call."""

import asyncio

import pytest
from support.server_world import ServerCluster

from raftq.base.wire import operations as ops
from raftq.broker.server.listener import ClientConnection
from raftq.errors import InvalidArgument


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


async def subscribe_anew(client):
    await client.unsubscribe("q", "billing")
    await client.subscribe("q", "billing")


async def pause_and_resume(client):
    await client.pause_queue("q")
    await client.resume_queue("q")


@pytest.mark.parametrize("is_cut", [False, True], ids=["silent", "cut"])
@pytest.mark.parametrize(
    ("operation", "calls"), [(b"unsubscribe", subscribe_anew), (b"update_queue", pause_and_resume)]
)
def test_a_change_that_is_held_until_after_the_next_call_does_nothing(world, monkeypatch, operation, calls, is_cut):
    """Method: a proxy is played by keeping a connection's input from the node, together with its end."""
    held = []
    dispatch = ClientConnection._dispatch
    lose = ClientConnection.connection_lost

    def hold_first(connection, frame, read_at):
        if not held and operation in bytes(frame.body):
            held.append((connection, frame._replace(body=memoryview(bytes(frame.body)))))
            if is_cut:
                connection.abort()
        if not held or connection is not held[0][0]:
            dispatch(connection, frame, read_at)

    def lose_others(connection, error):
        if not held or connection is not held[0][0]:
            lose(connection, error)

    monkeypatch.setattr(ClientConnection, "_dispatch", hold_first)
    monkeypatch.setattr(ClientConnection, "connection_lost", lose_others)

    async def scenario(client):
        await client.create_queue("q")
        await client.subscribe("q", "billing")
        await calls(client)
        await client.send("q", b"after")
        [(connection, frame)] = held
        dispatch(connection, frame, connection._monotonic())
        await asyncio.sleep(3)
        found = await client.describe_queue("q")
        assert {name: counts.ready for name, counts in found.subscriptions.items()} == {"default": 1, "billing": 1}
        assert not found.config.get("paused")

    world.carry_out(scenario)


def test_a_change_passes_a_path_that_has_become_slow(world, monkeypatch):
    dispatch = ClientConnection._dispatch

    def delay(connection, frame, read_at):
        if b"update_queue" in bytes(frame.body):
            kept = frame._replace(body=memoryview(bytes(frame.body)))
            asyncio.get_running_loop().call_later(3, lambda: dispatch(connection, kept, connection._monotonic()))
        else:
            dispatch(connection, frame, read_at)

    monkeypatch.setattr(ClientConnection, "_dispatch", delay)

    async def scenario(client):
        await client.create_queue("q")
        assert (await client.pause_queue("q")).config["paused"]

    world.carry_out(scenario)


def test_a_change_passes_an_old_connection(world, monkeypatch):
    monkeypatch.setattr("raftq.client.transport.timely_changes._TRUSTED_SECONDS", 1.0)

    async def scenario(client):
        await client.create_queue("q")
        await asyncio.sleep(2)
        assert (await client.pause_queue("q")).config["paused"]

    world.carry_out(scenario)


def test_a_time_that_is_no_integer_is_refused(world):
    async def scenario(client):
        request = ops.Call({"arrive_by": "soon", **ops.STATUS()})
        with pytest.raises(InvalidArgument, match="arrive_by must be an integer"):
            await client._call(request)

    world.carry_out(scenario)
