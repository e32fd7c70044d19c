"""A client that is held up during its handshake connects again."""

import asyncio

from raftq.client.transport.connection import Connection
from raftq.errors import RaftqError


def test_a_handshake_that_the_node_has_given_up_is_retried(world, monkeypatch):
    greet, delayed, errors = Connection.greet, [], []

    async def late(connection, *arguments):
        if connection.address not in delayed:
            delayed.append(connection.address)
            while connection._transport is not None:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        try:
            await greet(connection, *arguments)
        except RaftqError as error:
            errors.append(error)
            raise

    async def scenario(client):
        assert await client.list_queues() == []

    monkeypatch.setattr(Connection, "greet", late)
    world.carry_out(scenario, timeout=60)
    assert errors
    assert all(each.retriable and "not finished in time" in str(each) for each in errors)
