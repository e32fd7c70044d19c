"""Move tasks among workers that are slow or fail again, and in a gateway that stops. The cluster is simulated.

Workers judge the outcome: each dead letter returns once or stays, and the task's record says how many returned.
"""

import asyncio
import random
import time
from collections import Counter
from types import SimpleNamespace

import pytest
from gateway_world import now, run

from raftq.base.env.entropy import RealEntropy
from raftq.base.reserved_names import OwnLabels
from raftq.base.task_groups import cancel_all
from raftq.client.encryption import Keyring
from raftq.errors import NoQuorum
from raftq.gateway.sqs import move_tasks
from raftq.jobs.calls.forwarded import SubscriptionReturn
from raftq.jobs.calls.job_summary import DeadLetterOrigin

pytestmark = pytest.mark.simulation

DEAD = "arn:aws:sqs:us-east-1:000000000000:dead"
FAIR = {"semantics": "sqs"}
FIFO = {"semantics": "sqs", "ordering": "key", "dedup_window": 300}


@pytest.fixture(autouse=True)
def _simulated_clock(monkeypatch):
    monkeypatch.setattr(move_tasks, "time", SimpleNamespace(time=now, monotonic=now, time_ns=time.time_ns))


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
        assert now() - began > 2 * move_tasks.STALE_SECONDS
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


def test_a_task_leaves_a_new_queue_of_its_sources_name_alone():
    async def scenario(gateway):
        client = gateway.admin
        await client.create_queue("q", semantics="sqs")
        for step in range(20):
            await client.create_queue("dead", semantics="sqs")
            await client.update_queue("q", dead_letter_queue="dead")
            await client.send_many("dead", [b"old"] * 10, headers={"raftq-dead-queue": "q"})
            await start(gateway, MaxNumberOfMessagesPerSecond=2)
            await asyncio.sleep(step * 0.1)
            await client.update_queue("q", dead_letter_queue=None)
            await client.delete_queue("dead", force=True)
            await client.create_queue("dead", semantics="sqs")
            bodies = await bury(client, "qqq")
            await asyncio.sleep(5)
            assert set(await drain(gateway, "q")) <= {"old"}
            assert sorted(await drain(gateway, "dead")) == bodies
            await client.delete_queue("dead")

    run(scenario, seconds=600)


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


def test_a_gateway_that_stops_while_a_task_ends_records_its_outcome(monkeypatch):
    report_end = move_tasks._MoveTaskRunner._report_end

    async def scenario(gateway):
        async def slowly(*arguments):
            is_ending.set()
            await asyncio.sleep(0.1)
            await report_end(*arguments)

        is_ending = asyncio.Event()
        monkeypatch.setattr(move_tasks._MoveTaskRunner, "_report_end", slowly)
        await gateway.admin.create_queue("dead", semantics="sqs")
        await gateway.admin.create_queue("q", semantics="sqs", dead_letter_queue="dead")
        await bury(gateway.admin, "qq")
        await start(gateway)
        await is_ending.wait()
        await cancel_all(gateway.tasks)
        assert await outcome(gateway) == ("COMPLETED", 2, None)

    run(scenario)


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


async def ended(gateway):
    while True:
        if (found := await outcome(gateway))[0] != "RUNNING":
            return found
        await asyncio.sleep(1)


async def fifo_queues(client):
    await client.create_queue("dead", **FIFO)
    await client.create_queue("q", **FIFO, dead_letter_queue="dead")


@pytest.mark.parametrize("late", [0, 1, 3])
def test_a_task_waits_for_a_message_of_the_group_that_another_consumer_has(late):
    async def scenario(gateway):
        client = gateway.admin
        await fifo_queues(client)
        await bury(client, "qqq", keys=b"group")
        await gateway.receive("dead", VisibilityTimeout=20)
        await start(gateway)
        for _ in range(late):
            await asyncio.sleep(1)
            await client.send("dead", b"late", key=b"other")
        assert await ended(gateway) == ("COMPLETED", 2, None)
        assert await drain(gateway, "q") == ["0", "1"]

    run(scenario)


def test_a_task_ends_when_only_later_messages_are_left():
    async def scenario(gateway):
        client = gateway.admin
        await fifo_queues(client)
        await bury(client, "qqq", keys=b"group")
        [first] = await gateway.receive("dead", VisibilityTimeout=60)
        await start(gateway)
        await client.send_many("dead", [b"late"] * 5, keys=b"other")
        await asyncio.sleep(5)
        await client.cancel("dead", [(0, 1), (0, 2)], ready=True)
        await gateway.delete("dead", first)
        assert await ended(gateway) == ("COMPLETED", 0, None)
        assert await drain(gateway, "dead") == ["late"] * 5

    run(scenario)


def test_a_task_that_reads_the_log_overtakes_no_message_that_another_consumer_has():
    async def scenario(gateway):
        client = gateway.admin
        await fifo_queues(client)
        await client.subscribe("q", "billing", filter={"type": "paid"})
        await bury(client, "qqq", keys=b"group")
        await gateway.receive("dead", VisibilityTimeout=60)
        await client.send("q", b"unwanted", key=b"other", headers={"type": "paid"})
        await take(gateway, "q")
        await client.nack(await client.receive("q", subscription="billing"), reject=True)
        await client.update_subscription("q", "billing", filter={"type": "refund"})
        await asyncio.sleep(3)
        await start(gateway)
        status, moved, reason = await ended(gateway)
        assert (status, moved) == ("FAILED", 0)
        assert reason.startswith("LettersNotWanted: left 3 letters dead")
        assert await drain(gateway, "q") == []

    run(scenario)


def test_a_task_fails_if_it_cannot_decrypt_some_dead_letters():
    async def scenario(gateway):
        client = gateway.admin
        await gateway.call("CreateQueue", None, QueueName="dead")
        await client.create_queue("q", semantics="sqs", dead_letter_queue="dead")
        sealed = Keyring({"q": bytes(32)}, RealEntropy()).seal_marked("q", b"secret")
        await client.send("dead", sealed, headers={"raftq-dead-queue": "q"})
        await bury(client, "qq")
        await start(gateway)
        assert await ended(gateway) == ("FAILED", 2, "AccessDenied")

    run(scenario)


def test_a_task_that_reads_the_log_overtakes_no_message_that_it_cannot_decrypt():
    async def scenario(gateway):
        client = gateway.admin
        await client.create_queue("dead", **FIFO, labels=OwnLabels({"aws:CreatedTimestamp": "1"}))
        await client.create_queue("q", **FIFO, dead_letter_queue="dead")
        await client.subscribe("q", "billing", filter={"type": "refund"})
        unwanted = {"raftq-dead-queue": "q", "raftq-dead-subscription": "billing"}
        await client.send_many("dead", [b"unwanted"] * 100, keys=b"group", headers=unwanted)
        sealed = Keyring({"q": bytes(32)}, RealEntropy()).seal_marked("q", b"2")
        await client.send_many("dead", [b"1", sealed, b"3"], keys=b"group", headers={"raftq-dead-queue": "q"})
        await start(gateway)
        status, moved, reason = await ended(gateway)
        assert await drain(gateway, "q") == ["1"]
        assert (status, moved) == ("FAILED", 1)
        assert reason.startswith("LettersNotWanted: AccessDenied stopped the task")

    run(scenario)


@pytest.mark.parametrize("obstacle", ["in flight", "encrypted"])
@pytest.mark.parametrize(("options", "expected"), [(FIFO, ["other"]), (FAIR, ["2", "other"])], ids=["fifo", "fair"])
def test_the_return_command_keeps_the_order_of_keys_only_in_an_ordered_queue(options, expected, obstacle):
    async def scenario(gateway):
        client = gateway.admin
        await client.create_queue("dead", **options, labels=OwnLabels({"aws:CreatedTimestamp": "1"}))
        await client.create_queue("q", **options, dead_letter_queue="dead")
        headers = {"raftq-dead-queue": "q", "raftq-dead-subscription": "default"}
        first = b"1" if obstacle == "in flight" else Keyring({"q": bytes(32)}, RealEntropy()).seal_marked("q", b"1")
        await client.send_many("dead", [first, b"2", b"other"], keys=[b"a", b"a", b"b"], headers=headers)
        if obstacle == "in flight":
            assert [each["Body"] for each in await gateway.receive("dead", VisibilityTimeout=60)] == ["1"]
        returning = SubscriptionReturn(client, DeadLetterOrigin("q", "default"), "dead")
        await returning.run(lambda _searched, _total: None)
        assert sorted(await drain(gateway, "q")) == expected
        assert (returning.returned, returning.kept.total()) == (len(expected), 2 - len(expected))

    run(scenario)


def test_the_records_of_earlier_tasks_make_room_for_a_new_one():
    async def scenario(gateway):
        client = gateway.admin
        await client.create_queue("dead", semantics="sqs", labels={f"tag{number}": "x" for number in range(61)})
        await client.create_queue("q", semantics="sqs", dead_letter_queue="dead")
        for count in range(1, 13):
            await bury(client, "q" * count)
            await start(gateway)
            assert await ended(gateway) == ("COMPLETED", count, None)
        reply = await gateway.call("ListMessageMoveTasks", None, SourceArn=DEAD, MaxResults=10)
        assert [task["ApproximateNumberOfMessagesMoved"] for task in reply["Results"]] == [12, 11, 10]

    run(scenario)


def test_a_queue_whose_deletion_failed_hides_no_dead_letter(monkeypatch):
    async def fail(*_arguments, **_options):
        raise NoQuorum

    async def scenario(gateway):
        client = gateway.admin
        await client.create_queue("dead", **FAIR)
        await client.create_queue("q", **FAIR, dead_letter_queue="dead", delivery_limit=1)
        await gateway.send("q", "x")
        monkeypatch.setattr(client, "delete_queue", fail)
        assert await gateway.call("DeleteQueue", "q") == {"Error": "ServiceUnavailable"}
        for _ in range(3):
            await gateway.receive("q", VisibilityTimeout=0)
        await asyncio.sleep(3)
        assert await drain(gateway, "q", "dead") == ["x"]

    run(scenario)


@pytest.mark.parametrize("change", ["revoke", "delete"])
def test_a_task_whose_user_loses_the_right_to_it_says_so_at_once(change):
    async def scenario(gateway):
        client = gateway.admin
        await fifo_queues(client)
        await client.grant("worker", ["send", "manage"], queues="*")
        await bury(client, "q" * 30, keys=b"group")
        await start(gateway, user="worker", MaxNumberOfMessagesPerSecond=1)
        await asyncio.sleep(2.7)
        await (client.delete_user("worker") if change == "delete" else client.revoke("worker", ["manage"], queues="*"))
        await asyncio.sleep(5)
        assert await outcome(gateway) == ("FAILED", len(await drain(gateway, "q")), "AccessDenied")

    run(scenario)


@pytest.mark.parametrize("seed", range(6))
def test_tasks_among_random_readers_and_arrivals_keep_the_order_of_each_group(seed):
    """Readers of the dead-letter queue only look, so each message must return once, in the order of its group."""
    choose = random.Random(seed)
    sent = {group: [] for group in "abcd"}

    async def arrive(client):
        group = choose.choice(list(sent))
        sent[group].append(f"{group}{len(sent[group])}")
        await client.send("dead", sent[group][-1].encode(), key=group.encode(), headers={"raftq-dead-queue": "q"})

    async def scenario(gateway):
        client = gateway.admin
        await fifo_queues(client)
        for _ in range(4):
            for _ in range(8):
                await arrive(client)
            await gateway.receive("dead", VisibilityTimeout=choose.choice([1, 5, 12]))
            await start(gateway, MaxNumberOfMessagesPerSecond=choose.choice([2, 500]))
            for _ in range(choose.randrange(4)):
                await asyncio.sleep(choose.random())
                await arrive(client)
            assert (await ended(gateway))[0] == "COMPLETED"
        await asyncio.sleep(13)
        await start(gateway)
        await ended(gateway)
        returned = await drain(gateway, "q")
        assert {group: [body for body in returned if body[0] == group] for group in sent} == sent

    run(scenario, seed=seed + 1)
