"""A call stores what it was given, fails only for its own fault, and is not dropped by a close."""

import asyncio
import random
from contextlib import contextmanager
from functools import wraps
from inspect import signature
from unittest import mock

import pytest
from support.secured_world import SecuredWorld

from raftq import errors
from raftq.base.call_errors import combined_error
from raftq.base.placement.partitioner import partition_for
from raftq.client.producing import producer as producing
from raftq.client.producing.batch_splitting import cut
from raftq.client.producing.outgoing import BatchLimits, Envelope, OutgoingBatch, encode_many
from raftq.client.producing.producer_identity import ProducerIdentity
from raftq.client.producing.send_queue import SendQueue
from raftq.client.transport.connection import Connection
from raftq.log.host import Group


def simulated(test):
    """Run `test(client, admin, ...)` with two new clients of a simulated cluster."""

    @wraps(test)
    def run(**arguments):
        async def scenario(admin):
            async with world.client() as client:
                await test(client, admin, **arguments)

        with SecuredWorld(secured=False, groups=2) as world:
            world.call(scenario)

    del run.__wrapped__
    run.__signature__ = signature(test).replace(parameters=[*signature(test).parameters.values()][2:])
    return run


async def stored(admin, queue="q"):
    return [each async for each in admin.reader(queue, partition="all", follow=False)]


async def outcomes(calls):
    return await asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.parametrize("kind", ["send", "send_many", "append", "submit", "waiting submit", "tx.send", "tx.append"])
@simulated
async def test_a_call_takes_its_arguments_before_it_suspends(client, admin, kind, monkeypatch):
    await admin.create_queue("q", partitions=1, retain="log", index_keys=True)
    body, headers, versions = bytearray(b"given"), {"customer": "ann"}, {b"k": None}
    bodies, keys = [body], [b"k"]
    one, many = {"key": b"k", "headers": headers}, {"keys": keys, "headers": [headers]}
    producer = await admin.producer("q", linger=1).open()
    if kind == "waiting submit":
        monkeypatch.setattr(producing, "BUFFER_BYTES", 1)
        await producer.submit(b"fills the buffer")
    async with client.transaction() as tx:
        calls = {
            "send": lambda: client.send("q", body, **one),
            "send_many": lambda: client.send_many("q", bodies, **many),
            "append": lambda: client.append("q", bodies, expected_versions=versions, **many),
            "submit": lambda: producer.submit(body, **one),
            "tx.send": lambda: tx.send("q", body, **one),
            "tx.append": lambda: tx.append("q", bodies, expected_versions=versions, **many),
        }
        call = asyncio.create_task(calls[kind.removeprefix("waiting ")]())
        await asyncio.sleep(0)
        body[:], headers["customer"], versions[b"k"] = b"other", "bob", 7
        bodies[0] = keys[0] = b"other"
        await call
    await producer.flush()
    last = (await stored(admin))[-1]
    assert (last.body, last.key, last.headers) == (b"given", b"k", {"customer": "ann"})


@pytest.mark.parametrize("seed", range(5))
def test_lists_and_single_messages_are_batched_alike(seed):
    rng, full = random.Random(seed), BatchLimits(size=100, messages=4)
    bodies = [bytes(rng.choice([0, 5, 40, 120])) for _ in range(200)]
    keys = [rng.choice([None, b"key"]) for _ in bodies]
    headers = [rng.choice([None, {"a": 1}, {"a": "é" * 20}]) for _ in bodies]
    messages = encode_many(bodies, keys, headers, {}, None)
    batches = []
    for body, *rest in zip(bodies, messages.keys, messages.headers, strict=True):
        while not batches or batches[-1].add(body, Envelope(*rest)) is None:
            batches.append(OutgoingBatch(until=0, full=full))
    filled = [(len(each.bodies), each.size) for each in batches]
    assert filled == [(stop - start, size) for start, stop, size in cut(messages, full)]
    assert all(count == 1 or (size <= 100 and count <= 4) for count, size in filled)


@simulated
async def test_large_headers_count_towards_a_batch(client, admin):
    await admin.create_queue("q", partitions=1)
    assert len(await client.send_many("q", [b""] * 300, headers={"a": bytes(60_000)})) == 300


@pytest.mark.parametrize(
    ("change", "bad", "error"),
    [
        ({"max_message_bytes": 2_000}, {"body": bytes(3_000)}, errors.MessageTooLarge),
        ({"max_bytes": 2_000}, {"body": bytes(3_000)}, errors.QueueFull),
        ({"max_bytes": None}, {"priority": 1}, errors.InvalidArgument),
    ],
)
@pytest.mark.parametrize("name", [None, "till"])
@simulated
async def test_a_refused_message_fails_alone(client, admin, change, bad, error, name):
    await admin.create_queue("q", partitions=1)
    producer = await client.producer("q", name=name).open()
    await admin.update_queue("q", **change)
    await asyncio.sleep(1)
    pending = []
    for number in range(40):
        good = {"body": b"%d" % number, "headers": {"n": number}, "priority": 0, "ttl": 99 + number}
        pending.append(await producer.submit(**good | (bad if number % 9 == 0 else {})))
    behind = asyncio.create_task(producer.send_many([b"40"], headers={"n": 40}))
    with pytest.raises(ExceptionGroup):
        await producer.flush()
    assert all(each.done() for each in pending)
    results = [*await outcomes(pending), *await behind]
    assert {(type(each), each.outcome) for each in results[::9]} == {(error, "not_applied")}
    expected = [(results[n].offset, b"%d" % n, {"n": n}) for n in range(41) if n % 9]
    assert [(each.offset, each.body, each.headers) for each in await stored(admin)] == expected


@pytest.mark.parametrize("kind", ["send", "send_many", "transaction"])
@simulated
async def test_the_first_message_after_a_raised_limit_is_stored(client, admin, kind):
    await admin.create_queue("q", partitions=1, max_message_bytes=2_000)
    await client.send("q", b"")
    await admin.update_queue("q", max_message_bytes=4_000, compression="lz4")
    async with client.transaction() as tx:
        if kind == "send_many":
            await client.send_many("q", [bytes(3_000)])
        else:
            await (client if kind == "send" else tx).send("q", bytes(3_000))
    assert [len(each.body) for each in await stored(admin)] == [0, 3_000]


@simulated
async def test_close_stores_what_producers_that_opened_together_have_buffered(client, admin):
    async def load(name):
        producer = client.producer("q", name=name, linger=5)
        await asyncio.gather(producer.open(), producer.open())
        await producer.submit(b"")
        await producer.open()
        await producer.submit(b"")

    await admin.create_queue("q", partitions=2)
    await asyncio.gather(*map(load, [None, None, "a", "b"]))
    await asyncio.gather(client.close(), client.close())
    assert len(await stored(admin)) == 8
    assert not list(client._resources.producers)


@pytest.mark.parametrize("end", ["no flush", "cancelled", "deleted", "exception"])
@simulated
async def test_close_says_how_many_it_could_not_store(client, admin, end, caplog):
    await admin.create_queue("q", partitions=2)
    producer = await client.producer("q", linger=10).open()
    for number in range(7):
        await producer.submit(b"", key=b"%d" % number)
    if end in {"deleted", "exception"}:
        await admin.delete_queue("q")
        await asyncio.sleep(2)
    if end == "exception":
        await producer.__aexit__(ValueError, ValueError(), None)
    closing = asyncio.create_task(client.close(flush=end != "no flush"))
    await asyncio.sleep(0)
    if end == "cancelled":
        closing.cancel()
    [outcome] = await outcomes([closing])
    assert isinstance(outcome, ExceptionGroup) is (end in {"deleted", "exception"})
    [again] = await outcomes([client.close()])
    assert isinstance(again, ExceptionGroup) is (end == "cancelled")
    [warning] = [each.message for each in caplog.records if each.name == "raftq.client"]
    assert warning.startswith("7 messages submitted to 'q' failed")


@simulated
async def test_a_send_that_outlasts_its_transaction_is_refused(client, admin):
    await admin.create_queue("q")
    async with client.transaction() as tx:
        late = [asyncio.create_task(each) for each in (tx.send("q", b""), tx.append("q", [b""]))]
        await asyncio.sleep(0)
    assert list(map(type, await outcomes(late))) == [errors.InvalidArgument] * 2


def test_any_unknown_part_makes_the_whole_unknown():
    refused, lost = errors.QueueFull(failed=(1,)), errors.Timeout(failed=(2,))
    whole = combined_error([refused, lost])
    assert (type(whole), whole.outcome, whole.failed) == (errors.QueueFull, "unknown", (1, 2))
    assert combined_error([refused, refused]).outcome == "not_applied"


@pytest.mark.parametrize("seed", range(3))
@simulated
async def test_one_of_several_openers_of_a_name_gets_every_partition(client, admin, seed, monkeypatch):
    rng, request = random.Random(seed), ProducerIdentity._open

    async def delayed(*arguments):
        await asyncio.sleep(rng.random() / 10)
        return await request(*arguments)

    monkeypatch.setattr(ProducerIdentity, "_open", delayed)
    await admin.create_queue("q", partitions=6)
    keys = {await admin.partition_of("q", b"%d" % n): b"%d" % n for n in range(40)}.values()
    for _ in range(4):
        opening = [each.producer("q", name="till").open() for each in (client, admin, client)]
        written = []
        for producer in await asyncio.gather(*opening):
            results = await outcomes(producer.send(b"", key=key) for key in keys)
            written.append(sum(not isinstance(each, errors.ProducerFenced) for each in results))
        assert sorted(written) == [0, 0, 6]


@simulated
async def test_concurrent_sends_share_one_opening_and_wait_in_order(client, admin, monkeypatch):
    built, build = [], SendQueue.__init__
    monkeypatch.setattr(SendQueue, "__init__", lambda *a, **k: built.append(build(*a, **k)))
    monkeypatch.setattr(producing, "BUFFER_BYTES", 50)
    await admin.create_queue("q", partitions=4)
    receipts = await asyncio.gather(*(client.send("q", b"body", key=b"k") for _ in range(100)))
    assert len(built) == 4
    assert [each.offset for each in receipts] == list(range(100))


@simulated
async def test_a_stored_batch_gets_its_receipts_after_the_limit_is_lowered(client, admin, monkeypatch):
    await admin.create_queue("q", partitions=1)
    held = []
    with monkeypatch.context() as patch:
        patch.setattr(SendQueue, "_on_response", lambda *arguments: held.append(arguments[:3]))
        sending = asyncio.gather(client.send("q", b"small"), client.send("q", bytes(3_000)))
        await asyncio.sleep(1)
    await admin.update_queue("q", max_message_bytes=2_000)
    await asyncio.sleep(1)
    [attempt] = held
    SendQueue._on_response(*attempt, errors.Timeout())
    assert [each.offset for each in await sending] == [0, 1]
    assert len(await stored(admin)) == 2


@simulated
async def test_a_message_that_fits_a_raised_limit_waits_for_space(client, admin):
    await admin.create_queue("q", partitions=1, max_bytes=2_000)
    await client.send("q", b"")
    await admin.update_queue("q", max_bytes=10_000)
    await admin.send("q", bytes(9_000))
    sending = asyncio.create_task(client.send("q", bytes(3_000)))
    await asyncio.sleep(1)
    await admin.ack(await admin.receive("q", max_messages=2))
    assert (await sending).offset == 2


@simulated
async def test_a_list_is_batched_again_for_a_lowered_limit(client, admin):
    await admin.create_queue("q", partitions=1)
    await client.send("q", b"")
    await admin.update_queue("q", max_messages=20)
    await asyncio.sleep(1)
    sending = asyncio.create_task(client.send_many("q", [b""] * 50))
    while not sending.done():
        await admin.ack(await admin.receive("q", max_messages=20, wait=0.1))
    assert [each.offset for each in await sending] == list(range(1, 51))


@simulated
async def test_a_list_that_waits_for_space_learns_of_a_lowered_limit(client, admin):
    await admin.create_queue("q", partitions=1, max_messages=200)
    await admin.send_many("q", [b""] * 200)
    sending = asyncio.create_task(client.send_many("q", [b""] * 50))
    await asyncio.sleep(1)
    await admin.update_queue("q", max_messages=20)
    while not sending.done():
        await admin.ack(await admin.receive("q", max_messages=200, wait=0.1))
    assert [each.offset for each in await sending] == list(range(200, 250))


@simulated
async def test_a_run_of_refused_messages_times_out_no_other(client, admin):
    await admin.create_queue("q", partitions=1, max_bytes=100)
    *refused, last = await outcomes(client.send("q", bytes(size)) for size in [200] * 100 + [1])
    assert set(map(type, refused)) == {errors.QueueFull}
    assert last.offset == 0


@pytest.mark.parametrize("option", ["max_message_bytes", "max_bytes"])
@simulated
async def test_no_message_of_a_list_overtakes_a_refused_one_of_its_key(client, admin, option):
    await admin.create_queue("q", partitions=1)
    await client.send("q", b"")
    await admin.update_queue("q", **{option: 280_000})
    await asyncio.sleep(1)
    bodies = [b"", bytes(300_000), bytes(270_000), b""]
    [error] = await outcomes([client.send_many("q", bodies, keys=[b"k", b"k", b"other", b"k"])])
    assert (error.failed, error.outcome) == ((1, 3), "not_applied")
    assert [each.key for each in await stored(admin)][1:] == [b"k", b"other"]


@simulated
async def test_a_full_key_index_fails_only_the_sends_of_new_keys(client, admin, monkeypatch):
    monkeypatch.setattr("raftq.broker.queue.producing.admit.MAX_INDEXED_KEYS", 1)
    await admin.create_queue("q", partitions=1, retain="log", index_keys=True)
    await client.send("q", b"", key=b"old")
    first, new, last = await outcomes(client.send("q", b"", key=k) for k in (b"old", b"new", b"old"))
    assert (first.offset, type(new), last.offset) == (1, errors.InvalidArgument, 2)


@simulated
async def test_a_refused_batch_is_split_although_its_new_epoch_is_refused_once(client, admin, monkeypatch):
    async def throttled(*_):
        monkeypatch.undo()
        raise errors.Throttled

    await admin.create_queue("q", partitions=1)
    monkeypatch.setattr(ProducerIdentity, "renew", throttled)
    good, bad = await outcomes(client.send("q", b"", priority=each) for each in (0, 1))
    assert (good.offset, type(bad)) == (0, errors.InvalidArgument)


@simulated
async def test_a_full_buffer_does_not_linger(client, admin, monkeypatch):
    monkeypatch.setattr(producing, "BUFFER_BYTES", 8)
    await admin.create_queue("q", partitions=1)
    async with client.producer("q", linger=10) as producer, asyncio.timeout(2):
        pending = await asyncio.gather(*(producer.submit(b"body") for _ in range(9)))
    assert [each.result().offset for each in pending] == list(range(9))


@simulated
async def test_a_producer_that_is_fenced_or_fails_to_reopen_unregisters(client, admin, monkeypatch):
    async def unreachable(*_):
        raise errors.NoQuorum

    await admin.create_queue("q", partitions=1)
    fenced, holder = [await client.producer("q", name="till").open() for _ in range(2)]
    await fenced.submit(b"")
    monkeypatch.setattr(producing, "take_name", unreachable)
    await outcomes([fenced.flush(), holder.open()])
    assert not list(client._resources.producers)


@simulated
async def test_no_send_that_follows_the_deletion_of_its_queue_is_in_doubt(client, admin):
    await admin.create_queue("q", partitions=4, max_bytes=1_600)
    await client.send_many("q", [bytes(100)] * 4)
    await admin.delete_queue("q", force=True)
    await asyncio.sleep(1)
    results = await outcomes(client.send("q", bytes(100)) for _ in range(12))
    assert {(type(each), each.outcome) for each in results} == {(errors.QueueNotFound, "not_applied")}
    assert not list(client._resources.producers)


@simulated
async def test_close_sends_the_acks_of_a_consumer_whose_close_was_cancelled(client, admin):
    await admin.create_queue("q", partitions=1)
    await admin.send("q", b"")
    consumer = await client.consumer("q").open()
    await (await anext(consumer)).ack()
    closing = asyncio.create_task(consumer.close())
    await asyncio.sleep(0)
    closing.cancel()
    await outcomes([closing])
    await client.close()
    assert await admin.receive("q", wait=3) == []
    assert not list(client._resources.consumers)


@simulated
async def test_a_full_key_index_fails_only_the_submits_of_new_keys(client, admin, monkeypatch):
    monkeypatch.setattr("raftq.broker.queue.producing.admit.MAX_INDEXED_KEYS", 2)
    await admin.create_queue("q", partitions=1, retain="log", index_keys=True)
    await client.send("q", b"", key=b"old")
    producer = await client.producer("q", linger=1).open()
    keys = [b"old", b"fits", b"new", None, b"fits", b"newer", b"old"]
    results = await outcomes([await producer.submit(b"", key=key) for key in keys])
    refused = {at: each for at, each in enumerate(results) if isinstance(each, errors.RaftqError)}
    assert list(refused) == [2, 5]
    assert {(type(each), each.failed) for each in refused.values()} == {(errors.InvalidArgument, ())}
    assert [each.key for each in await stored(admin)][1:] == [key for key in keys if key not in {b"new", b"newer"}]


@simulated
async def test_sends_behind_a_full_buffer_end_within_their_timeout(client, admin, monkeypatch):
    await admin.create_queue("q", partitions=1, max_messages=1)
    await client.send("q", b"fills the queue")
    monkeypatch.setattr(producing, "BUFFER_BYTES", 1)
    async with asyncio.timeout(client.timeout + 2):
        early = [asyncio.create_task(client.send("q", b"body")) for _ in range(5)]
        await asyncio.sleep(client.timeout * 0.75)
        late = asyncio.create_task(client.send("q", b"body"))
        results = await outcomes(early)
    async with asyncio.timeout(client.timeout * 0.75 + 2):
        results += await outcomes([late])
    assert {(type(each), each.outcome) for each in results} == {(errors.QueueFull, "not_applied")}


@simulated
async def test_sends_behind_a_full_buffer_wait_while_others_are_stored(client, admin, monkeypatch):
    await admin.create_queue("q", partitions=1, max_messages=1)
    monkeypatch.setattr(producing, "BUFFER_BYTES", 1)
    sending = asyncio.gather(*(client.send("q", b"body") for _ in range(6)))
    while not sending.done():
        await asyncio.sleep(client.timeout / 2)
        await admin.ack(await admin.receive("q"))
    assert [each.offset for each in await sending] == list(range(6))


@contextmanager
def without_quorum(group):
    """The replicas of this group hear nothing of each other."""
    step = Group.step
    with mock.patch.object(Group, "step", lambda replica, message: replica.group == group or step(replica, message)):
        yield


async def queue_in_two_groups(admin, count):
    """Create a queue, and return its two groups and keys that alternate between them."""
    await admin.create_queue("q", partitions=2)
    groups = [each.group for each in (await admin.describe_queue("q")).partitions]
    assert groups[0] != groups[1]
    by_partition = {partition_for(b"%d" % number, 2): b"%d" % number for number in range(20)}
    return groups, [by_partition[number % 2] for number in range(count)]


@pytest.mark.parametrize("has_unconfirmed_ack", [False, True])
@simulated
async def test_a_group_that_is_down_holds_up_no_other_at_a_consumers_close(client, admin, has_unconfirmed_ack):
    groups, keys = await queue_in_two_groups(admin, 8)
    consumer = await client.consumer("q", prefetch=100).open()
    for key in keys:
        await admin.send("q", b"", key=key)
        await asyncio.sleep(0.1)
    acked, failed = await anext(consumer), await anext(consumer)
    assert (acked.partition, failed.partition) == (0, 1)
    if not has_unconfirmed_ack:
        await acked.ack()
        await consumer.flush()
    with without_quorum(groups[0]):
        if has_unconfirmed_ack:
            await acked.ack()
        closing = asyncio.create_task(consumer.__aexit__(ValueError, ValueError("bad"), None))
        await asyncio.sleep(10)
        again = await admin.receive("q", max_messages=10)
        assert {each.offset: each.failures for each in again} == {0: 1, 1: 0, 2: 0, 3: 0}
        await closing


@pytest.mark.parametrize("reconnect", [False, True])
@simulated
async def test_auto_ack_yields_what_it_has_settled_although_another_group_is_down(client, admin, reconnect):
    groups, keys = await queue_in_two_groups(admin, 40)
    options = {"auto_ack": True, "prefetch": 100, "visibility_timeout": 600, "reconnect": reconnect}
    yielded = []

    async def consume():
        async for message in consumer:
            yielded.append(message)

    async with client.consumer("q", **options) as consumer:
        for key in keys:
            await admin.send("q", b"", key=key)
            await asyncio.sleep(0.1)
        yielded += [await anext(consumer) for _ in range(15)]
        with without_quorum(groups[0]):
            consuming = asyncio.create_task(consume())
            await asyncio.sleep(100)
        await asyncio.sleep(20)
        assert consuming.done() is not reconnect
    await outcomes([consuming])
    left = [each for each in await admin.receive("q", max_messages=100) if each.partition == 1]
    assert sorted(each.offset for each in yielded + left if each.partition == 1) == list(range(20))


@simulated
async def test_auto_ack_goes_on_in_other_groups_while_one_is_down(client, admin):
    groups, keys = await queue_in_two_groups(admin, 40)
    yielded = []

    async def consume():
        async for message in consumer:
            yielded.append(message)

    async with client.consumer("q", auto_ack=True, prefetch=100, visibility_timeout=600, reconnect=True) as consumer:
        for key in keys:
            await admin.send("q", b"", key=key)
            await asyncio.sleep(0.1)
        with without_quorum(groups[0]):
            consuming = asyncio.create_task(consume())
            await asyncio.sleep(10)
            assert [(each.partition, each.offset) for each in yielded] == [(1, offset) for offset in range(20)]
            await asyncio.sleep(2 * client.timeout)
        await asyncio.sleep(20)
        assert [(each.partition, each.offset) for each in yielded[20:]] == [(0, offset) for offset in range(20)]
    await consuming


@pytest.mark.parametrize("prefetch", [None, 20])
@simulated
async def test_a_group_that_is_down_does_not_fill_the_prefetch_of_auto_ack(client, admin, prefetch):
    groups, keys = await queue_in_two_groups(admin, 2)
    options = {"auto_ack": True, "prefetch": prefetch, "visibility_timeout": 600, "reconnect": True}
    yielded = []

    async def consume():
        async for message in consumer:
            yielded.append(message)

    await admin.send_many("q", [b""] * 30, keys=keys[0])
    async with client.consumer("q", **options) as consumer:
        await asyncio.sleep(1)
        with without_quorum(groups[0]):
            consuming = asyncio.create_task(consume())
            await admin.send_many("q", [b""] * 30, keys=keys[1])
            await asyncio.sleep(3 * client.timeout)
            assert [(each.partition, each.offset) for each in yielded] == [(1, offset) for offset in range(30)]
        await asyncio.sleep(20)
        assert sorted((each.offset, each.failures) for each in yielded[30:]) == [(offset, 0) for offset in range(30)]
    await consuming


@pytest.mark.parametrize("second", ["send", "send_many", "submit"])
@pytest.mark.parametrize("first", ["send", "send_many", "submit"])
@simulated
async def test_no_call_overtakes_one_that_looks_up_a_raised_limit(client, admin, first, second):
    await admin.create_queue("q", max_message_bytes=2000)
    async with client.producer("q") as producer:

        def call(kind, body):
            if kind == "send_many":
                return producer.send_many([body], keys=b"k")
            return getattr(producer, kind)(body, key=b"k")

        await admin.update_queue("q", max_message_bytes=9000)
        calls = [call(first, b"1" * 5000), call(second, b"x" * 10_000), call(second, b"2")]
        results = await outcomes(calls)
    assert isinstance(results[1], errors.MessageTooLarge)
    assert [each.body[:1] for each in await stored(admin)] == [b"1", b"2"]


@simulated
async def test_lists_that_wait_behind_a_lookup_of_the_limit_start_none_of_their_own(client, admin):
    await admin.create_queue("q", max_message_bytes=2000)
    async with client.producer("q") as producer:
        confirm_limit = producer.confirm_limit

        async def confirm_slowly():
            await asyncio.sleep(0.1)
            await confirm_limit()

        with mock.patch.object(producer, "confirm_limit", side_effect=confirm_slowly) as lookups:
            calls = [asyncio.create_task(producer.send(b"x" * 5000))]
            for _ in range(20):
                await asyncio.sleep(0.03)
                calls.append(asyncio.create_task(producer.send_many([b"small"])))
            await asyncio.gather(*calls, return_exceptions=True)
    assert len(await stored(admin)) == 20
    assert lookups.call_count == 1


@simulated
async def test_a_retried_trim_spares_a_queue_that_was_created_again(client, admin):
    await admin.create_queue("q", retain="log")
    await admin.send_many("q", [b"old"] * 5)
    control = Connection.control
    lost = []

    async def lose_first_response(connection, values, *arguments, **options):
        reply = await control(connection, values, *arguments, **options)
        if values["do"] == "trim" and not lost:
            lost.append(reply)
            await admin.delete_queue("q", force=True)
            await admin.create_queue("q", retain="log")
            await admin.send_many("q", [b"new"] * 8)
            raise errors.ConnectionFailed("the connection broke", outcome="unknown")
        return reply

    with mock.patch.object(Connection, "control", lose_first_response):
        [error] = await outcomes([client.trim("q", before=5, force=True)])
    assert len(await stored(admin)) == 8
    assert (type(error), error.outcome) == (errors.QueueNotFound, "unknown")
    await client.trim("q", before=5, force=True)
    assert len(await stored(admin)) == 3
