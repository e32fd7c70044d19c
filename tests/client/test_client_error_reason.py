"""An error's `reason` reaches the program, whatever its text and however the client passes the error on."""

import copy
import pickle
from contextlib import suppress

import pytest
from fake_server import K, run

from raftq.base.call_errors import combined_error
from raftq.errors import Busy, InvalidArgument, OffsetOutOfRange, ProtocolError, QueueNotFound, Timeout


async def submit(client):
    async with client.producer("orders") as producer:
        pending = await producer.submit(b"x")
        with suppress(ExceptionGroup):
            await producer.flush()
    await pending


async def transact(client):
    async with client.transaction() as transaction:
        await transaction.send("orders", b"x")


CALLS = {
    "describe": (K.CONTROL, lambda client: client.describe_queue("orders")),
    "send": (K.PUBLISH, lambda client: client.send("orders", b"x")),
    "send_many": (K.PUBLISH, lambda client: client.send_many("orders", [b"x", b"y"])),
    "submit": (K.PUBLISH, submit),
    "transaction": (K.COMMIT, transact),
    "receive": (K.RECEIVE, lambda client: client.receive("orders")),
}


@pytest.mark.parametrize("call", CALLS)
def test_it_survives_retries_until_the_timeout(call):
    kind, make = CALLS[call]

    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client(timeout=1.0) as client:
            await client.send("orders", b"first")
            cluster.n1.refuse[kind] = [Busy("no room", reason="cluster_limit")] * 1_000
            with pytest.raises(Busy) as raised:
                await make(client)
            assert raised.value.reason == "cluster_limit"

    run(scenario)


def test_it_survives_when_an_earlier_attempt_makes_the_outcome_unknown():
    async def scenario(cluster):
        refusal = InvalidArgument("no", reason="not_colocated")
        cluster.n1.refuse[K.CONTROL] = [Timeout(outcome="unknown"), refusal]
        async with cluster.client() as client:
            with pytest.raises(InvalidArgument) as raised:
                await client.status()
        assert (raised.value.outcome, raised.value.reason) == ("unknown", "not_colocated")

    run(scenario)


@pytest.mark.parametrize(
    "pass_on",
    [copy.copy, lambda error: pickle.loads(pickle.dumps(error)), lambda error: combined_error([error, Busy()])],
)
def test_it_survives_a_copy(pass_on):
    assert pass_on(QueueNotFound("gone", reason="moved")).reason == "moved"


def test_a_reader_does_not_wait_for_a_queue_that_has_moved():
    async def scenario(cluster):
        cluster.create_queue("orders")
        cluster.n1.refuse[K.READ] = [QueueNotFound("gone", reason="moved")]
        async with cluster.client() as client:
            with pytest.raises(QueueNotFound) as raised:
                await anext(aiter(client.reader("orders", follow=False)))
        assert raised.value.reason == "moved"

    run(scenario)


def test_a_reader_beyond_the_end_is_told_that_the_offset_is_not_written_yet():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            with pytest.raises(OffsetOutOfRange) as raised:
                await anext(aiter(client.reader("orders", start=5)))
        assert raised.value.reason == "not_written_yet"

    run(scenario)


def test_a_handshake_that_was_too_slow_is_repeated():
    async def scenario(cluster):
        cluster.n1.refuse[K.HELLO] = [ProtocolError("late", reason="too_slow")]
        async with cluster.client() as client:
            assert (await client.status())["node"] == "n1"

    run(scenario)
