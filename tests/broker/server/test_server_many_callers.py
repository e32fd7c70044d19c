"""Many concurrent calls of one client: none holds up another, and each costs a bounded amount of work."""

import asyncio
import threading
from random import Random

import pytest
from support.server_world import SECOND, ServerCluster

from raftq.base.task_groups import cancel_all
from raftq.base.wire import frames as wire
from raftq.client.consuming import receive
from raftq.client.internal.message_waits import MessageWaits
from raftq.client.transport import connection as stream_quotas
from raftq.client.transport import connection_pool, pending_receives
from raftq.client.transport.connection import Connection
from raftq.client.transport.connection_pool import LEADERLESS_US
from raftq.client.transport.wait_queue import TimedSemaphore, WaitQueue
from raftq.errors import Busy, InvalidArgument, RaftqError

STREAMS = 32


@pytest.fixture
def world():
    with ServerCluster("n1", groups=4) as world:
        yield world


@pytest.fixture
def connections(monkeypatch):
    """Shrinks the streams of a connection at both ends, and lists the connections that are made."""
    monkeypatch.setattr(wire, "MAX_STREAMS", STREAMS)
    monkeypatch.setattr(connection_pool, "MAX_STREAMS", STREAMS)
    monkeypatch.setattr(stream_quotas, "STREAMS_PER_CLASS", STREAMS // 4)
    monkeypatch.setattr(pending_receives, "CLIENT_CREDITS_MAX", STREAMS // 8)
    return calls_of(monkeypatch, Connection, "connection_made")


def calls_of(monkeypatch, owner, name):
    """Return a list that gets the object of each call of a method on this thread."""
    method, objects = getattr(owner, name), []
    thread = threading.get_ident()

    def counted(self, *arguments):
        if threading.get_ident() == thread:  # Blocking clients of earlier tests may still run.
            objects.append(self)
        return method(self, *arguments)

    monkeypatch.setattr(owner, name, counted)
    return objects


async def wait_in_receive(client, queue):
    return await client.receive(queue, wait=300)


async def wait_in_consumer(client, queue):
    async with client.consumer(queue) as consumer:
        return await anext(aiter(consumer), None)


async def wait_in_reader(client, queue):
    async with client.reader(queue, partition="all") as reader:
        return await anext(reader)


async def wait_for_job(client, queue):
    return await MessageWaits(client).finished(queue, await client.send(queue, b"job"))


WAITS = [wait_in_receive, wait_in_consumer, wait_in_reader, wait_for_job]


async def start_waiting(client, wait, count=2 * STREAMS):
    await client.create_queue("idle", partitions=4)
    await client.create_queue("busy", partitions=4)
    return [asyncio.create_task(wait(client, "idle")) for _ in range(count)]


@pytest.mark.parametrize("wait", WAITS)
def test_long_polls_hold_up_neither_writes_nor_each_other(world, connections, wait):
    async def scenario(client):
        waiting = await start_waiting(client, wait)
        await asyncio.sleep(1)
        latest = asyncio.create_task(wait_in_receive(client, "busy"))
        await asyncio.sleep(0.5)
        async with asyncio.timeout(0.2):
            await client.send("busy", b"hello")
            await client.ack(await latest)
            await client.describe_queue("busy")
        assert not any(task.done() for task in waiting)
        assert 1 < len(connections) <= 10
        await cancel_all(waiting)
        await asyncio.sleep(3)
        assert [each for each in connections if each.is_open] == connections[:1]

    world.carry_out(scenario)


def test_many_idle_readers_rarely_renew_their_polls(world, connections, monkeypatch):
    async def scenario(client):
        waiting = await start_waiting(client, wait_in_reader, count=20)
        await asyncio.sleep(1)
        sends = calls_of(monkeypatch, Connection, "send")
        await asyncio.sleep(40)
        renewals = [each for each in sends if each is not connections[0]]
        assert 0 < len(renewals) <= 5 * 4 * len(waiting)
        async with asyncio.timeout(0.2):
            await client.send("idle", b"x")
            assert all(await asyncio.gather(*waiting))

    world.carry_out(scenario)


def test_long_polls_survive_the_refusal_of_further_connections(world, connections, monkeypatch):
    dials = []

    async def refuse(*arguments):
        dials.append(arguments)
        raise Busy("too many connections")

    async def scenario(client):
        waiting = await start_waiting(client, wait_in_receive)
        monkeypatch.setattr(client._router, "_log_in", refuse)
        await asyncio.sleep(0.5)
        assert len(dials) == len(connections) == 1
        async with asyncio.timeout(2):
            await client.send_many("idle", [b"x"] * len(waiting))
            assert all(await asyncio.gather(*waiting))

    world.carry_out(scenario)


@pytest.mark.parametrize(("waiters", "seconds"), [(3, 0.2), (12, 4)])
@pytest.mark.parametrize("wait", [wait_in_receive, wait_in_consumer, wait_in_reader])
@pytest.mark.usefixtures("connections")
def test_long_polls_share_the_only_connection_that_is_allowed(world, monkeypatch, wait, waiters, seconds):
    async def refuse(*_):
        raise Busy("too many connections")

    async def scenario(client):
        waiting = await start_waiting(client, wait_in_receive, waiters)
        monkeypatch.setattr(client._router, "_log_in", refuse)
        await asyncio.sleep(0.5)
        latest = asyncio.create_task(wait(client, "busy"))
        await asyncio.sleep(7)
        async with asyncio.timeout(seconds):
            await client.send("busy", b"hello")
            assert await latest
        assert not any(task.done() for task in waiting)
        await cancel_all(waiting)

    world.carry_out(scenario)


@pytest.mark.parametrize("lost", [0, 1], ids=["main", "overflow"])
def test_long_polls_survive_the_loss_of_a_connection(world, connections, lost):
    async def scenario(client):
        waiting = await start_waiting(client, wait_in_receive)
        await asyncio.sleep(1)
        connections[lost].abort()
        async with asyncio.timeout(3):
            await client.send_many("idle", [b"x"] * len(waiting))
            assert all(await asyncio.gather(*waiting))

    world.carry_out(scenario)


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("made", [1, 2, 3])
def test_closing_during_a_handshake_ends_every_call(world, connections, monkeypatch, wait, made):
    monkeypatch.setattr(receive, "WAITING_CALLS_MAX", 16)

    async def scenario(client):
        waiting = await start_waiting(client, wait)
        connections.pop().abort()
        while len(connections) < made:  # noqa: ASYNC110
            await asyncio.sleep(0.000_02)
        assert not connections[-1].is_open
        async with asyncio.timeout(2):
            await client.close()
            outcomes = await asyncio.gather(*waiting, return_exceptions=True)
        assert all(each is None or isinstance(each, RaftqError) for each in outcomes)
        await asyncio.sleep(0.1)
        assert all(each._transport is None for each in connections)
        with pytest.raises(InvalidArgument, match="closed"):
            await client.receive("idle")

    world.carry_out(scenario, seconds=10)


async def create_jobs(client):
    """Create the queue "jobs", and wait until calls are sent in their first step.

    They are not while the client avoids the node, which may have had no leader for the first attempt.
    """
    await client.create_queue("jobs")
    await asyncio.sleep(LEADERLESS_US / SECOND)


def test_calls_in_flight_at_the_close_have_unknown_outcomes(world):
    async def scenario(client):
        await create_jobs(client)
        await client.send("jobs", b"x")
        calls = [client.ack(await client.receive("jobs")), client.create_queue("other")]
        outcomes = asyncio.gather(*calls, return_exceptions=True)
        await asyncio.sleep(0)
        await client.close(flush=False)
        assert [error.outcome for error in await outcomes] == ["unknown", "unknown"]

    world.carry_out(scenario)


def test_requests_beyond_the_streams_are_sent_once(world, connections, monkeypatch):
    async def scenario(client):
        await create_jobs(client)
        sends = calls_of(monkeypatch, Connection, "send")
        calls = [asyncio.create_task(client.describe_queue("jobs")) for _ in range(200)]
        await asyncio.sleep(0)
        await cancel_all(calls[::2])
        await asyncio.gather(*calls[1::2])
        assert len(sends) == len(calls)
        [connection] = connections
        assert connection.is_idle
        assert {quota.free for quota in connection.quotas.values()} == {STREAMS // 4}

    world.carry_out(scenario)


def test_a_command_waits_once_for_its_number_and_an_ack_passes_receives(world, monkeypatch):
    async def scenario(client):
        await client.create_queue("jobs")
        await client.send_many("jobs", [b"x"] * 601)
        first = await client.receive("jobs")
        waits = calls_of(monkeypatch, WaitQueue, "wait")
        receives = [asyncio.create_task(client.receive("jobs")) for _ in range(600)]
        await asyncio.sleep(0)
        await client.ack(first)
        assert sum(task.done() for task in receives) < 200
        assert all(await asyncio.gather(*receives))
        assert 0 < len(waits) <= len(receives)

    world.carry_out(scenario)


def test_receives_that_queue_in_the_client_are_served_or_end_on_time(world, monkeypatch):
    monkeypatch.setattr(receive, "WAITING_CALLS_MAX", 4)

    async def scenario(client):
        waiting = await start_waiting(client, wait_in_receive)
        await asyncio.sleep(1)
        connection = await client._router.to_any(1)
        assert len(connection._callbacks) <= 4 * (4 + 1)  # A watch in each group, and credit.
        async with asyncio.timeout(1.1):
            assert await client.receive("idle", wait=1) == []
        await cancel_all(waiting[:10])
        async with asyncio.timeout(1):
            await client.send_many("idle", [b"x"] * len(waiting[10:]))
            assert all(await asyncio.gather(*waiting[10:]))

    world.carry_out(scenario)


@pytest.mark.parametrize("limit", [1, 3])
def test_a_cancelled_waiter_passes_its_place_on(world, limit):
    async def scenario(_client):
        semaphore, random, admitted = TimedSemaphore(limit), Random(1), []

        async def hold(number):
            assert await semaphore.acquire(10)
            admitted.append(number)
            assert semaphore.holders <= limit
            try:
                await asyncio.sleep(0.001)
            finally:
                semaphore.release()
            for task in tasks[number + limit :][: random.randrange(3)]:
                task.cancel()

        tasks = [asyncio.create_task(hold(number)) for number in range(100)]
        await asyncio.gather(*tasks, return_exceptions=True)
        assert all(task.cancelled() or task.exception() is None for task in tasks)
        assert admitted == sorted(admitted)

    world.carry_out(scenario)
