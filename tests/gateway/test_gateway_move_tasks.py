"""Move tasks among workers that are slow or fail again, and in a gateway that stops. The cluster is simulated.

Workers judge the outcome: each dead letter returns once or stays, and the task's record says how many returned.
"""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest
from gateway_world import now, run

from raftq.base.task_groups import cancel_all
from raftq.gateway.sqs import moves

pytestmark = pytest.mark.simulation

DEAD = "arn:aws:sqs:us-east-1:000000000000:dead"
FAIR = {"semantics": "sqs"}
FIFO = {"semantics": "sqs", "ordering": "key", "dedup_window": 300}


@pytest.fixture(autouse=True)
def _simulated_clock(monkeypatch):
    monkeypatch.setattr(moves, "time", SimpleNamespace(time=now, monotonic=now))


async def bury(client, origins, *, keys=None):
    """Put a dead letter of each of these queues into `dead`, and return their bodies."""
    bodies = [str(number) for number in range(len(origins))]
    headers = [{"raftq-dead-queue": origin} for origin in origins]
    await client.send_many("dead", [body.encode() for body in bodies], headers=headers, keys=keys)
    return bodies


async def start(gateway, **fields):
    reply = await gateway.call("StartMessageMoveTask", None, SourceArn=DEAD, **fields)
    return reply["TaskHandle"]


async def outcome(gateway):
    """The latest task's status, number of moved messages and reason."""
    [task] = (await gateway.call("ListMessageMoveTasks", None, SourceArn=DEAD))["Results"]
    return task["Status"], task["ApproximateNumberOfMessagesMoved"], task.get("FailureReason")


async def take(gateway, queue, count=10):
    messages = await gateway.receive(queue, MaxNumberOfMessages=count)
    for message in messages:
        assert await gateway.delete(queue, message) == {}
    return [message["Body"] for message in messages]


async def drain(gateway, *queues):
    bodies = []
    for queue in queues:
        while found := await take(gateway, queue):
            bodies += found
    return bodies


async def two_small_queues(client):
    """Their dead letters alternate, so each needs a send of its own, which waits for a worker."""
    await client.create_queue("dead", semantics="sqs")
    for name in "ab":
        await client.create_queue(name, semantics="sqs", dead_letter_queue="dead", max_messages=1)
    return await bury(client, "ab" * 20)


async def work_slowly(gateway, seen):
    await asyncio.sleep(4)
    for name in "ab":
        seen += await take(gateway, name, 1)


def test_a_task_that_waits_for_slow_workers_is_running_and_repeats_nothing():
    async def scenario(gateway):
        bodies = await two_small_queues(gateway.admin)
        began = now()
        seen = []
        await start(gateway)
        while (await outcome(gateway))[0] == "RUNNING":
            await work_slowly(gateway, seen)
        assert await outcome(gateway) == ("COMPLETED", len(bodies), None)
        assert now() - began > 2 * moves.STALE_SECONDS
        assert Counter(seen + await drain(gateway, "a", "b", "dead")) == Counter(bodies)

    run(scenario, seconds=400)


def test_a_task_that_waits_for_slow_workers_can_be_cancelled():
    async def scenario(gateway):
        bodies = await two_small_queues(gateway.admin)
        seen = []
        await gateway.call("CancelMessageMoveTask", None, TaskHandle=await start(gateway))
        for _ in range(3):
            await work_slowly(gateway, seen)
        seen += await drain(gateway, "a", "b")
        assert await outcome(gateway) == ("CANCELLED", len(seen), None)
        assert Counter(seen + await drain(gateway, "dead")) == Counter(bodies)

    run(scenario)


@pytest.mark.parametrize("room", [None, 30])
def test_a_gateway_that_stops_at_any_moment_repeats_nothing(room):
    async def scenario(gateway):
        client = gateway.admin
        await client.create_queue("dead", semantics="sqs")
        await client.create_queue("q", semantics="sqs", dead_letter_queue="dead", max_messages=room)
        counts = set()
        for step in range(1, 16):
            await bury(client, "q" * 150)
            await start(gateway)
            await asyncio.sleep(step * 0.0007)
            await cancel_all(gateway.tasks)
            returned = await client.purge_queue("q")
            assert returned + await client.purge_queue("dead") == 150
            status, moved, _ = await outcome(gateway)
            assert moved == returned
            assert status != "RUNNING"
            counts.add(moved)
        assert counts - {0, 150}, "no task was stopped half way"

    run(scenario, seconds=600)


@pytest.mark.parametrize("options", [FAIR, FIFO], ids=["fair", "fifo"])
def test_messages_that_fail_again_take_no_other_dead_letters_place(options):
    async def scenario(gateway):
        client = gateway.admin
        for name, more in (("dead", {}), ("q", {"dead_letter_queue": "dead", "delivery_limit": 1})):
            await client.create_queue(name, **options, **more)
        bodies = await bury(client, "q" * 30, keys=[b"broken"] * 5 + [b"mended"] * 25)
        await start(gateway, MaxNumberOfMessagesPerSecond=5)
        seen = []
        until = now() + 15
        while now() < until:
            for message in await gateway.receive("q", MaxNumberOfMessages=10, WaitTimeSeconds=1):
                seen.append(message["Body"])
                if message["Attributes"]["MessageGroupId"] == "mended":
                    await gateway.delete("q", message)
                else:
                    handle = message["ReceiptHandle"]
                    await gateway.call("ChangeMessageVisibility", "q", ReceiptHandle=handle, VisibilityTimeout=0)
        assert await outcome(gateway) == ("COMPLETED", 30, None)
        assert Counter(seen) == Counter(bodies)
        assert await drain(gateway, "dead") == bodies[:5]

    run(scenario)
