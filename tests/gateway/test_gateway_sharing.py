"""Concurrent SQS calls share requests to the cluster, and none suffers for it. Each test builds one situation."""

import asyncio
from functools import wraps

import pytest
from gateway_world import TIMEOUT, now, run

from raftq.base.coalescing import LINGER_SECONDS
from raftq.base.placement.partitioner import partition_for
from raftq.base.task_groups import together
from raftq.broker.queue.consuming import checked_sources
from raftq.client.consuming.delivery_leases import LeaseSource
from raftq.client.producing.outgoing import OutgoingBatch
from raftq.errors import AccessDenied, InvalidArgument, Timeout

pytestmark = pytest.mark.simulation

FIFO = {"ordering": "key", "dedup_window": 300, "semantics": "sqs"}
LONG = {"WaitTimeSeconds": 20}


def simulated(test):
    """Run an async test, whose `gateway` is no fixture."""

    @wraps(test)
    def wrapper(gateway, **fixtures):
        run(lambda gateway: test(gateway, **fixtures))

    return wrapper


@pytest.fixture
def gateway():
    """Stands in for the argument that `simulated` supplies."""


def spy(monkeypatch, owner, name, *, before=None, after=None):
    """Record the calls of an async method. The hooks are awaited with the call's arguments."""
    original, calls = getattr(owner, name), []

    async def recorded(*arguments, **options):
        calls.append(arguments)
        if before:
            await before(*arguments)
        result = await original(*arguments, **options)
        if after:
            await after(result)
        return result

    monkeypatch.setattr(owner, name, recorded)
    return calls


def entries(*bodies, **fields):
    return [{"Id": str(n), "MessageBody": body, **fields} for n, body in enumerate(bodies)]


def group_in(partition):
    return next(name for name in "abcdefgh" if partition_for(name.encode(), 2) == partition)


async def stored(gateway, queue):
    messages = await gateway.admin.receive(queue, max_messages=100)
    return [message.body.decode() for message in messages]


def refuse_batches(monkeypatch, is_refused):
    """Fail the batches that have such a body, as a node would."""
    encode = OutgoingBatch.encode

    def checked(batch, *arguments):
        if any(map(is_refused, batch.bodies)):
            raise InvalidArgument("refused")
        return encode(batch, *arguments)

    monkeypatch.setattr(OutgoingBatch, "encode", checked)


@simulated
async def test_sixteen_callers_need_few_requests(gateway, monkeypatch):
    await gateway.admin.create_queue("q", semantics="sqs")
    takes = spy(monkeypatch, LeaseSource, "lease")
    watches = spy(monkeypatch, LeaseSource, "wait_ready")
    polls = [asyncio.create_task(gateway.receive("q", **LONG)) for _ in range(16)]
    await asyncio.sleep(1)
    assert (len(takes), len(watches)) == (1, 1)

    names = ("send_many", "set_lease_timeouts", "ack_leases")
    requests = [spy(monkeypatch, gateway.admin, name) for name in names]
    sent = await together(gateway.send("q", str(n)) for n in range(16))
    messages = [message for [message] in await together(polls)]
    assert {int(each["Body"]): each["MessageId"] for each in messages} == {
        n: reply["MessageId"] for n, reply in enumerate(sent)
    }
    changes = [{"ReceiptHandle": each["ReceiptHandle"], "VisibilityTimeout": 9} for each in messages]
    replies = await together(gateway.call("ChangeMessageVisibility", "q", **c) for c in changes)
    replies += await together(gateway.delete("q", message) for message in messages)
    assert replies == [{}] * 32
    assert [len(calls) for calls in requests] == [1, 1, 1]
    assert len(takes) <= 4
    assert (await gateway.admin.describe_queue("q")).depth == 0
    assert not gateway.pollers._by_group


@pytest.mark.parametrize(("partitions", "batch"), [(1, 1), (1, 3), (4, 1)])
@simulated
async def test_workers_that_share_requests_count_as_many_consumers(gateway, partitions, batch):
    async def consumers():
        await asyncio.sleep(6)  # The node status table is up to five seconds old.
        [stats] = await gateway.admin.queue_stats("q")
        return stats.subscriptions["default"].consumers

    await gateway.admin.create_queue("q", partitions=partitions, visibility_timeout=3600)
    polls, disconnects = [], [asyncio.Event() for _ in range(8)]
    for gone in disconnects:
        poll = gateway.receive("q", gone=gone, MaxNumberOfMessages=batch, **LONG)
        polls.append(asyncio.create_task(poll))
        await asyncio.sleep(0.1)
    assert await consumers() == 8
    assert (await gateway.admin.describe_queue("q")).outlook.waiting_consumers == 8
    disconnects[0].set()
    assert await consumers() == 7

    await gateway.admin.send_many("q", [b"x"] * 7 * batch)
    held = await together(polls)
    assert await consumers() == 7
    await together(gateway.delete("q", message) for message in held[1] + held[4])
    assert await consumers() == 5


@simulated
async def test_a_lone_caller_waits_for_nobody(gateway, monkeypatch):
    await gateway.admin.create_queue("q", semantics="sqs")
    await gateway.send("q", "fills the cache")
    starts = []

    async def note(*_):
        starts.append(now())

    spy(monkeypatch, LeaseSource, "lease", before=note)
    for name in ("send_many", "ack_leases"):
        spy(monkeypatch, gateway.admin, name, before=note)
    calls = [now()]
    await gateway.send("q", "x")
    calls.append(now())
    [message] = await gateway.receive("q")
    calls.append(now())
    await gateway.delete("q", message)
    assert starts == pytest.approx(calls, abs=LINGER_SECONDS / 100)


@simulated
async def test_a_batch_is_one_request_whatever_its_size_and_partitions(gateway, monkeypatch):
    await gateway.admin.create_queue("q", partitions=2)
    requests = spy(monkeypatch, gateway.admin, "send_many")
    grouped = [each | {"MessageGroupId": each["Id"]} for each in entries(*["x" * 40_000] * 10)]
    one_group = entries(*["x" * 14_000] * 10, MessageGroupId="g")
    for batch in (entries(*"0123456789"), entries(*["x" * 40_000] * 10), grouped, one_group):
        reply = await gateway.call("SendMessageBatch", "q", Entries=batch)
        assert len({each["MessageId"] for each in reply["Successful"]}) == 10
    assert len(requests) == 4


@pytest.mark.parametrize(("size", "limit"), [(80_000, {}), (10, {"max_messages": 24})])
@simulated
async def test_no_entry_overtakes_a_failed_one_of_its_group(gateway, monkeypatch, size, limit):
    """A raftq batch has room for three of these."""
    await gateway.admin.create_queue("q", partitions=2, ordering="key", **limit)
    refuse_batches(monkeypatch, lambda body: body.startswith(b"4"))
    batch = entries(*(digit * size for digit in "0123456789"), MessageGroupId="g")
    reply = await gateway.call("SendMessageBatch", "q", Entries=batch)
    assert [each["Id"] for each in reply["Successful"]] == list("012")
    assert [each["Id"] for each in reply["Failed"]] == list("3456789")
    assert [body[0] for body in await stored(gateway, "q")] == list("012")


@simulated
async def test_a_batch_reports_the_entries_of_each_partition(gateway, monkeypatch):
    await gateway.admin.create_queue("q", partitions=2, ordering="key")
    refuse_batches(monkeypatch, lambda body: body == b"a")
    batch = [e | {"MessageGroupId": group_in(n % 2)} for n, e in enumerate(entries(*"abcd"))]
    reply = await gateway.call("SendMessageBatch", "q", Entries=batch)
    assert [each["Id"] for each in reply["Failed"]] == ["0", "2"]
    received = await gateway.receive("q", MaxNumberOfMessages=10)
    assert [each["Body"] for each in received] == ["b", "d"]
    assert [each["MessageId"] for each in received] == [each["MessageId"] for each in reply["Successful"]]


@simulated
async def test_a_message_that_the_cluster_refuses_fails_alone(gateway):
    await gateway.admin.create_queue("q")
    await gateway.send("q", "first")
    await gateway.admin.update_queue("q", max_message_bytes=1024)  # The gateway does not know yet.
    bodies = ["a", "b", "x" * 2000, "c"]
    replies = await together(gateway.send("q", body) for body in bodies)
    assert [reply.get("Error") for reply in replies] == [None, None, "InvalidParameterValue", None]
    assert sorted(await stored(gateway, "q")) == ["a", "b", "c", "first"]


@simulated
async def test_concurrent_duplicates_get_the_id_of_their_original(gateway):
    await gateway.admin.create_queue("q", **FIFO)
    ids = {"MessageGroupId": "g"}
    replies = await together(gateway.send("q", d, MessageDeduplicationId=d, **ids) for d in "abab")
    messages = await gateway.receive("q", MaxNumberOfMessages=10)
    assert [each["Body"] for each in messages] == ["a", "b"]
    assert [each["MessageId"] for each in replies] == [each["MessageId"] for each in messages] * 2


@simulated
async def test_a_send_with_an_unknown_outcome_is_not_repeated(gateway, monkeypatch):
    async def lose_response(_):
        raise Timeout(outcome="unknown")

    await gateway.admin.create_queue("q")
    spy(monkeypatch, gateway.admin, "send_many", after=lose_response)
    replies = await together(gateway.send("q", body) for body in "abc")
    assert replies == [{"Error": "ServiceUnavailable"}] * 3
    assert sorted(await stored(gateway, "q")) == list("abc")


@simulated
async def test_a_nearly_full_queue_takes_the_sends_that_fit_at_once(gateway):
    await gateway.admin.create_queue("q", max_messages=40)
    await gateway.admin.send_many("q", [b"old"] * 37)
    began = now()
    sends = [asyncio.create_task(gateway.send("q", str(n))) for n in range(8)]
    await asyncio.sleep(1)
    assert [send.done() for send in sends] == [True] * 3 + [False] * 5
    assert [reply.get("Error") for reply in await together(sends)][3:] == ["OverLimit"] * 5
    assert now() - began < TIMEOUT + 1


@simulated
async def test_a_stalled_partition_holds_up_no_other(gateway, monkeypatch):
    async def stall(_queue, bodies):
        if b"slow" in bodies:
            await asyncio.sleep(10)

    await gateway.admin.create_queue("q", partitions=2)
    spy(monkeypatch, gateway.admin, "send_many", before=stall)
    sends = [
        asyncio.create_task(gateway.send("q", body, MessageGroupId=group_in(partition)))
        for partition, body in [(0, "slow"), (1, "quick")] * 3
    ]
    await asyncio.sleep(1)
    assert [send.done() for send in sends] == [False, True] * 3
    await together(sends)


@simulated
async def test_a_send_needs_no_known_partitions(gateway):
    """A federation describes a queue without partitions while its cluster does not respond."""
    await gateway.admin.create_queue("q")
    queue = await gateway.cache.get(gateway.admin, "q")
    queue.partitions = 0
    assert "MessageId" in await gateway.send("q", "x", MessageGroupId="g")


@simulated
async def test_each_send_keeps_its_own_delay(gateway):
    await gateway.admin.create_queue("q", semantics="sqs", delay=5)
    delays = {"first": None, "queue's": None, "none": 0, "own": 2}
    await together(gateway.send("q", body, DelaySeconds=delay) for body, delay in delays.items())
    assert await stored(gateway, "q") == ["none"]
    await asyncio.sleep(3)
    assert await stored(gateway, "q") == ["own"]
    await asyncio.sleep(3)
    assert sorted(await stored(gateway, "q")) == ["first", "queue's"]


@simulated
async def test_a_quota_holds_up_only_its_user(gateway):
    await gateway.admin.create_queue("q")
    await gateway.admin.set_quota(user="sender", messages_per_second=1)
    await asyncio.sleep(1)
    await gateway.call("SendMessageBatch", "q", user="sender", Entries=entries(*"0123456789"))
    users = ["sender", "admin"] * 3
    sends = [asyncio.create_task(gateway.send("q", "x", user=user)) for user in users]
    await asyncio.sleep(2)
    assert [send.done() for send in sends] == [False, True] * 3
    await together(sends)


async def receive_and_leave(gateway, monkeypatch, queue, **fields):
    """A poll whose caller disconnects while its messages are on their way to the gateway."""
    gone = asyncio.Event()

    async def leave(leases):
        if leases:
            gone.set()
            await asyncio.sleep(0.01)

    with monkeypatch.context() as patch:
        spy(patch, LeaseSource, "lease", after=leave)
        assert await gateway.receive(queue, gone=gone, **fields) == []


@pytest.mark.parametrize("options", [{}, {"semantics": "sqs"}, FIFO])
@simulated
async def test_a_poll_that_has_gone_costs_its_messages_nothing(gateway, monkeypatch, options):
    await gateway.admin.create_queue("dead", **options)
    await gateway.admin.create_queue("q", delivery_limit=1, dead_letter_queue="dead", **options)
    await gateway.admin.send_many("q", [b"a", b"b"], keys=b"g")
    began = now()
    for _ in range(3):
        await receive_and_leave(gateway, monkeypatch, "q", MaxNumberOfMessages=2, **LONG)
    messages = await gateway.receive("q", MaxNumberOfMessages=2, **LONG)
    assert [each["Body"] for each in messages] == ["a", "b"]
    assert [each["Attributes"]["ApproximateReceiveCount"] for each in messages] == ["1", "1"]
    assert now() - began < 1


@simulated
async def test_a_dead_letter_counts_no_poll_that_has_gone(gateway, monkeypatch):
    await gateway.admin.create_queue("dead", semantics="sqs")
    await gateway.admin.create_queue("q", semantics="sqs", delivery_limit=1, dead_letter_queue="dead")
    await gateway.send("q", "x")
    for _ in range(3):
        await receive_and_leave(gateway, monkeypatch, "q", **LONG)
    [message] = await gateway.receive("q", VisibilityTimeout=0, **LONG)
    assert await gateway.receive("q") == []
    [letter] = await gateway.receive("dead", **LONG)
    assert [each["Attributes"]["ApproximateReceiveCount"] for each in (message, letter)] == ["1", "2"]


@simulated
async def test_a_short_poll_finds_a_message_behind_many_that_it_dead_letters(gateway, monkeypatch):
    monkeypatch.setattr(checked_sources, "DEAD_SPANS_MAX", 3)
    await gateway.admin.create_queue("dead", semantics="sqs")
    await gateway.admin.create_queue("q", semantics="sqs", delivery_limit=1, dead_letter_queue="dead")
    await gateway.admin.send_many("q", [b"failed"] * 10 + [b"new"])
    assert len(await gateway.receive("q", MaxNumberOfMessages=10, VisibilityTimeout=0)) == 10
    assert [each["Body"] for each in await gateway.receive("q")] == ["new"]


@simulated
async def test_only_a_current_signed_handle_requeues_a_lease(gateway):
    client = gateway.clients["worker"]
    await gateway.admin.create_queue("q", semantics="sqs")
    await gateway.admin.send("q", b"x")
    [ended] = await client.lease("q", visibility_timeout=0)
    [current] = await client.lease("q")
    forged = current.handle[:-4] + ended.handle[-4:]
    source = LeaseSource(client, "q", "default")
    assert await source.requeue([ended.handle, forged]) == ["expired", "invalid"]
    with pytest.raises(AccessDenied):
        await LeaseSource(gateway.clients["sender"], "q", "default").requeue([current.handle])
    assert await client.lease("q") == []
    assert await source.requeue([current.handle]) == ["ok"]
    [again] = await client.lease("q")
    assert again.message.failures == 1
    for group in (1, 2):
        [replica] = gateway.cluster.replicas(group).values()
        assert not replica.machine._state.sessions


@simulated
async def test_a_stopping_gateway_requeues_what_it_was_leasing(gateway, monkeypatch):
    async def stop(_leases):
        gateway.pollers.end_long_polls()
        await asyncio.sleep(0.1)

    await gateway.admin.create_queue("q")
    await gateway.admin.send("q", b"x")
    spy(monkeypatch, LeaseSource, "lease", after=stop)
    assert await gateway.receive("q", **LONG) == []
    await gateway.pollers.close()
    assert (await gateway.admin.describe_queue("q")).ready == 1


@simulated
async def test_a_retry_gets_the_messages_of_its_lost_attempt(gateway, monkeypatch):
    await gateway.admin.create_queue("q", **FIFO)
    await gateway.admin.send("q", b"x", key=b"g")
    await receive_and_leave(gateway, monkeypatch, "q", ReceiveRequestAttemptId="one")
    [message] = await gateway.receive("q", ReceiveRequestAttemptId="one")
    assert await gateway.receive("q", WaitTimeSeconds=2) == []
    assert await gateway.delete("q", message) == {}


@simulated
async def test_no_poll_comes_back_empty_because_of_another(gateway):
    """These messages are too large for one take, and a timeout of 0 hides none."""
    await gateway.admin.create_queue("q", semantics="sqs", delivery_limit=None)
    await gateway.admin.send_many("q", [b"x" * 1_000_000] * 10)
    peeks = await together(gateway.receive("q", VisibilityTimeout=0) for _ in range(11))
    assert list(map(len, peeks)) == [1] * 11
    polls = await together(gateway.receive("q") for _ in range(11))
    assert list(map(len, polls)) == [1] * 10 + [0]


@simulated
async def test_a_stalled_take_neither_delays_nor_fails_a_later_poll(gateway, monkeypatch):
    async def fail_first(*_):
        if len(takes) == 1:
            await asyncio.sleep(10)
            raise Timeout

    await gateway.admin.create_queue("q")
    takes = spy(monkeypatch, LeaseSource, "lease", before=fail_first)
    first = asyncio.create_task(gateway.call("ReceiveMessage", "q"))
    await asyncio.sleep(1)
    patient = asyncio.create_task(gateway.receive("q", **LONG))
    assert await gateway.receive("q") == []
    assert not first.done()
    assert await first == {"Error": "ServiceUnavailable"}
    await gateway.admin.send("q", b"x")
    assert len(await patient) == 1


@simulated
async def test_deleting_a_queue_ends_all_its_polls(gateway):
    await gateway.admin.create_queue("q")
    polls = [asyncio.create_task(gateway.call("ReceiveMessage", "q", **LONG)) for _ in range(3)]
    await asyncio.sleep(1)
    began = now()
    await gateway.admin.delete_queue("q")
    assert await together(polls) == [{"Error": "QueueDoesNotExist"}] * 3
    assert now() - began < 2


@simulated
async def test_a_queue_that_has_just_become_fifo_gives_a_group_to_one_poll(gateway):
    await gateway.admin.create_queue("q")
    await gateway.receive("q")
    await gateway.admin.delete_queue("q")
    await gateway.admin.create_queue("q", **FIFO)
    await gateway.admin.send_many("q", [b"a", b"b"], keys=b"g")
    polls = await together(gateway.receive("q") for _ in range(2))
    assert [[each["Body"] for each in poll] for poll in polls] == [["a"], []]
