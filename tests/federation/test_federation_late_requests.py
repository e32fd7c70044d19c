"""A request of a move that a proxy delivers after the move has repeated it, and has ended, does nothing."""

import asyncio

import pytest
from federation_interruptions import interrupt_move
from federation_world import numbered, simulate

from raftq.broker.server.listener import ClientConnection


def hold_first(monkeypatch, operation):
    """Keep the first such request from its node, and cut its connection. Return a function that delivers it."""
    held = []
    dispatch, lose = ClientConnection._dispatch, ClientConnection.connection_lost

    def hold(connection, frame, read_at):
        if not held and operation in bytes(frame.body):
            held.append((connection, frame._replace(body=memoryview(bytes(frame.body)))))
            connection.abort()
        if not held or connection is not held[0][0]:
            dispatch(connection, frame, read_at)

    def lose_others(connection, error):
        if not held or connection is not held[0][0]:
            lose(connection, error)

    async def deliver():
        [(connection, frame)] = held
        dispatch(connection, frame, connection._monotonic())
        await asyncio.sleep(3)

    monkeypatch.setattr(ClientConnection, "_dispatch", hold)
    monkeypatch.setattr(ClientConnection, "connection_lost", lose_others)
    return deliver


@pytest.mark.parametrize("clusters", [["a"], ["a", "b"]])
def test_a_late_request_does_not_bring_a_subscription_back(clusters, monkeypatch):
    deliver = hold_first(monkeypatch, b"subscribe_partition")

    async def scenario(_world, client):
        await client.create_queue("q", clusters=clusters)
        await client.move_queue("q", "b")
        await client.subscribe("q", "other")
        await client.unsubscribe("q", "default")
        await deliver()
        assert list((await client.describe_queue("q", subscription="other")).subscriptions) == ["other"]

    simulate(scenario, members="ab", max_feature_level=2)


def test_a_late_request_does_not_begin_the_export_of_a_cancelled_move(monkeypatch):
    deliver = hold_first(monkeypatch, b"begin_export")

    async def scenario(_world, client):
        await client.create_queue("q", clusters=["a"])
        await client.send_many("q", numbered(5))
        await interrupt_move(client, "copying")
        await client.cancel_move("q")
        await deliver()
        assert (await client.update_queue("q", partitions=2)).partitions == 2

    simulate(scenario, members="ab")
