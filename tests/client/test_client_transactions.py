"""Transactions of the client: committed once whatever is lost, aborted whole, given back."""

import asyncio
import os

import pytest
from fake_server import K, run

from raftq.base import batch
from raftq.base.limits import MAX_TRANSACTION_BYTES, MIB
from raftq.broker.queue.state.deliveries import Deliveries
from raftq.errors import (
    Busy,
    CrossGroupTransaction,
    InvalidArgument,
    MessageTooLarge,
    QueueFull,
    QueueNotFound,
    RaftqError,
    StorageFull,
    Throttled,
    TransactionAborted,
)


def prepare(cluster, *, partitions=1, **options):
    cluster.create_queue("in", partitions=partitions, delivery_limit=2)
    cluster.create_queue("out", partitions=partitions, **options)
    return cluster.client()


async def transact(client, work):
    """A transaction whose block is `await work(tx)`."""
    async with client.transaction() as tx:
        await work(tx)
    return tx


async def forward(tx):
    """One message from "in" to "out", in capitals."""
    (message,) = await tx.receive("in")
    await tx.send("out", message.body.upper())
    await message.ack()


def test_what_is_acknowledged_and_sent_takes_effect_at_the_end_of_the_block():
    async def scenario(cluster):
        async with prepare(cluster) as client:
            await client.send_many("in", [b"a", b"b"])
            async with client.transaction() as tx:
                messages = await tx.receive("in", max_messages=10, wait=5.0)
                await tx.send("out", b"A", key=b"k", headers={"kind": "new"})
                await tx.send("out", b"B")
                await tx.ack(messages)
                assert cluster.bodies("out") == []
                assert cluster.describe("in")["in_flight"] == 2
                assert len(tx.receipts) == 0
            assert cluster.bodies("out") == [b"A", b"B"]
            assert cluster.describe("in")["settled"] == 2
            first, second = tx.receipts
            assert (first.offset, second.offset, first.index) == (0, 1, second.index)
            assert first.acks == "quorum"
            (sent,) = await client.receive("out")
            assert (sent.key, sent.headers) == (b"k", {"kind": "new"})

    run(scenario)


def test_an_exception_aborts_and_gives_back_with_its_text():
    async def scenario(cluster):
        async with prepare(cluster) as client:
            await client.send("in", b"bad")

            async def fail(tx):
                await forward(tx)
                raise ValueError("no use for it")

            for _ in range(2):
                with pytest.raises(ValueError, match="no use"):
                    await transact(client, fail)
            assert cluster.bodies("out") == []
            group, queue = cluster.groups[1], cluster.queues["in"]
            (letter,) = group.machine.dead_letters(queue.id, 0, "default")
            assert (letter.reason, letter.error) == ("delivery_limit", "no use for it")

    run(scenario)


@pytest.mark.parametrize("error", [MessageTooLarge, InvalidArgument, CrossGroupTransaction])
def test_a_message_whose_output_can_never_be_committed_becomes_a_dead_letter(error):
    async def poison(tx):
        await forward(tx)
        if error is MessageTooLarge:
            for _ in range(MAX_TRANSACTION_BYTES // MIB + 1):
                await tx.send("out", bytes(MIB))
        elif error is InvalidArgument:
            await tx.send("out", b"", dedup_id="refused")
        else:
            await tx.send("away", b"")

    async def scenario(cluster):
        async with prepare(cluster) as client:
            cluster.create_queue("away")
            away = cluster.queues["away"]
            cluster.queues["away"] = type(away)("away", away.id, (2,), away.config)
            await client.send("in", b"bad")
            for _ in range(2):
                with pytest.raises(error) as raised:
                    await transact(client, poison)
            group = cluster.groups[cluster.queues["in"].groups[0]]
            (letter,) = group.machine.dead_letters(cluster.queues["in"].id, 0, "default")
            assert (letter.reason, letter.error) == ("delivery_limit", str(raised.value))

    run(scenario, groups=2)


def test_an_exception_whose_text_is_not_unicode_is_kept_all_the_same():
    """Names of files have such characters."""

    async def scenario(cluster):
        async with prepare(cluster) as client:
            await client.send("in", b"bad")

            async def fail(tx):
                await tx.receive("in")
                raise ValueError(os.fsdecode(b"cannot parse \xff.txt"))

            for _ in range(2):
                with pytest.raises(ValueError, match="cannot parse") as raised:
                    await transact(client, fail)
                assert type(raised.value) is ValueError
            (letter,) = cluster.groups[1].machine.dead_letters(cluster.queues["in"].id, 0, "default")
            assert letter.error == r"cannot parse \udcff.txt"

    run(scenario)


def test_a_transaction_requeues_unacked_messages_without_counting_a_delivery():
    async def scenario(cluster):
        async with prepare(cluster) as client:
            await client.send_many("in", [b"a", b"b", b"c"])
            for expected in (3, 2, 1):
                async with client.transaction() as tx:
                    messages = await tx.receive("in", max_messages=10)
                    assert len(messages) == expected
                    await messages[0].ack()
                assert cluster.describe("in")["ready"] == expected - 1
            assert cluster.describe("in")["settled"] == 3

    run(scenario)


def test_an_empty_transaction_does_nothing():
    async def scenario(cluster):
        async with prepare(cluster) as client:
            async with client.transaction() as tx:
                assert await tx.receive("in") == []
            assert K.COMMIT not in cluster.n1.heard
            assert list(tx.receipts) == []

    run(scenario)


@pytest.mark.parametrize("lost", range(0, 90, 9))
def test_a_reply_cut_at_any_byte(lost):
    async def scenario(cluster):
        async with prepare(cluster) as client:
            await client.send("in", b"a")
            async with client.transaction() as tx:
                await tx.ack(await tx.receive("in"))
                await tx.send("out", b"A")
                cluster.n1.cut_after = lost
            assert cluster.bodies("out") == [b"A"]
            assert cluster.describe("in")["settled"] == 1
            assert tx.receipts[0].offset == 0

    run(scenario)


def test_a_stale_delivery_aborts_the_transaction_and_is_named():
    async def scenario(cluster):
        async with prepare(cluster) as client:
            await client.send_many("in", [b"a", b"b"])
            messages = []

            async def too_late(tx):
                messages.extend(await tx.receive("in", max_messages=2))
                await client.ack(messages[:1])
                await tx.send("out", b"A")
                await tx.ack(messages)

            with pytest.raises(TransactionAborted, match="'in' has a stale receipt") as aborted:
                await transact(client, too_late)
            assert aborted.value.failed == (messages[0].receipt,)
            assert aborted.value.outcome == "not_applied"
            assert cluster.bodies("out") == []
            assert cluster.describe("in")["ready"] == 1
            assert (await transact(client, forward)).receipts[0].offset == 0

    run(scenario)


def test_a_refused_commit_counts_against_no_message():
    """Else a full queue would make dead letters of all that wait for it."""

    async def scenario(cluster):
        async with prepare(cluster, max_messages=1) as client:
            client.timeout = 0.2
            await client.send_many("in", [b"a", b"b"])
            await transact(client, forward)
            for _ in range(3):
                with pytest.raises(QueueFull):
                    await transact(client, forward)
            assert cluster.describe("in")["ready"] == 1
            await client.ack(await client.receive("out"))
            await transact(client, forward)

    run(scenario)


def test_a_full_queue_is_named_although_messages_expired_while_room_was_waited_for():
    async def scenario(cluster):
        async with prepare(cluster, max_messages=1) as client:
            await client.send("in", b"a")
            await client.send("out", b"in the way")

            async def forward_soon(tx):
                (message,) = await tx.receive("in", visibility_timeout=1.0)
                await tx.send("out", message.body)
                await message.ack()

            cluster.n1.lose[K.COMMIT] = 1  # Whoever asks again learns that it was not applied.
            with pytest.raises(QueueFull, match=r"holds 1 of 1 messages.* deliveries expired") as full:
                await transact(client, forward_soon)
            assert full.value.outcome == "not_applied"
            assert cluster.describe("in")["ready"] == 1
            await client.ack(await client.receive("out"))
            await transact(client, forward_soon)

    run(scenario)


@pytest.mark.parametrize("limit", [QueueFull, StorageFull, Throttled])
def test_waiting_for_room_is_no_failure_of_the_received_messages(limit):
    async def forward_soon(tx):
        (message,) = await tx.receive("in", visibility_timeout=2.0)
        await tx.send("out", message.body)
        await message.ack()

    async def scenario(cluster):
        async with prepare(cluster) as client:
            await client.send("in", b"a")
            cluster.n1.refuse[K.COMMIT] = [limit("no room") for _ in range(1_000)]
            for _ in range(3):
                with pytest.raises(limit, match="no room") as refused:
                    await transact(client, forward_soon)
                assert refused.value.outcome == "not_applied"
            assert cluster.describe("in")["ready"] == 1  # Two failures would have made it a dead letter.

    run(scenario)


@pytest.mark.parametrize("visibility_timeout", [0.2, 0.3, 1.0])
def test_a_transaction_waits_for_room_while_a_consumer_extends_its_message(visibility_timeout):
    async def scenario(cluster):
        async with prepare(cluster, max_messages=1) as client:
            await client.send("in", b"a")
            await client.send("out", b"in the way")

            async def make_room():
                await asyncio.sleep(3)
                await client.ack(await client.receive("out"))

            making_room = asyncio.create_task(make_room())
            async with client.consumer("in", visibility_timeout=visibility_timeout) as consumer:
                message = await anext(aiter(consumer))
                async with client.transaction() as tx:
                    await tx.send("out", message.body)
                    await tx.ack(message)
            await making_room
            assert cluster.describe("in")["settled"] == 1

    run(scenario)


def test_a_queue_that_was_full_for_a_moment_is_not_blamed_for_a_later_abort():
    async def scenario(cluster):
        async with prepare(cluster) as client:
            await client.send("in", b"a")

            async def too_late(tx):
                messages = await tx.receive("in")
                await client.ack(messages)
                await tx.send("out", b"A")
                await tx.ack(messages)

            cluster.n1.refuse[K.COMMIT] = [QueueFull("no room"), Busy("come again")]
            with pytest.raises(TransactionAborted) as aborted:
                await transact(client, too_late)
            assert len(aborted.value.failed) == 1

    run(scenario)


# --- One group ------------------------------------------------------------------------------------


def test_a_transaction_receives_from_one_group_and_sends_to_that_group():
    async def scenario(cluster):
        async with prepare(cluster, partitions=6) as client:
            keys = [b"%d" % each for each in range(60)]
            await client.send_many("in", keys, keys=keys)
            moved = 0
            while moved < 60:
                async with client.transaction() as tx:
                    messages = await tx.receive("in", max_messages=7)
                    messages += await tx.receive("in", max_messages=7)
                    assert len({message.source.target.group for message in messages}) == 1
                    for message in messages:
                        await tx.send("out", message.body, key=message.key)
                    await tx.send("out", b"without a key")
                    await tx.ack(messages)
                moved += len(messages)
                assert tx.receipts[-1].partition == messages[0].partition
            assert sorted(cluster.bodies("out"))[:60] == sorted(keys)
            assert cluster.describe("in")["settled"] == 60

    run(scenario, nodes=2, groups=3)


def test_across_groups_it_is_refused_with_what_to_do():
    async def scenario(cluster):
        cluster.create_queue("in")
        cluster.create_queue("away", partitions=2)
        queue = cluster.queues["away"]
        cluster.queues["away"] = queue.__class__("away", queue.id, (2, 2), queue.config)
        async with cluster.client() as client:
            await client.send("in", b"a")

            async def sends_away(tx):
                await tx.ack(await tx.receive("in"))
                await tx.send("away", b"b")

            async def receives_from_both(tx):
                await tx.receive("in")
                await tx.receive("away")

            async def sends_to_both(tx):
                await tx.send("away", b"b", key=b"k")
                await tx.send("in", b"b")

            for work in (sends_away, receives_from_both, sends_to_both):
                with pytest.raises(CrossGroupTransaction, match="colocate_with"):
                    await transact(client, work)
                assert cluster.describe("in")["ready"] == 1

    run(scenario, groups=2)


def test_sends_alone_go_where_all_their_queues_are():
    async def scenario(cluster):
        async with prepare(cluster, partitions=4) as client:
            for _ in range(9):
                async with client.transaction() as tx:
                    await tx.send("in", b"a")
                    await tx.send("out", b"b")
                    await tx.send("in", b"c")
                assert len(tx.receipts) == 3
                assert tx.receipts[0].partition == tx.receipts[2].partition
            assert len(cluster.bodies("in")) == 18

    run(scenario, groups=3)


# --- What goes wrong ------------------------------------------------------------------------------


def test_a_transaction_with_an_unknown_outcome_gives_no_message_back():
    async def scenario(cluster):
        async with prepare(cluster) as client:
            client.timeout = 2.0
            await client.send("in", b"a")
            cluster.n1.swallow[K.COMMIT] = 99
            with pytest.raises(RaftqError) as unknown:
                await transact(client, forward)
            assert unknown.value.outcome == "unknown"
            assert K.SETTLE not in cluster.n1.heard
            assert cluster.bodies("out") == [b"A"], "and it was applied once"

    run(scenario)


def test_a_session_that_expired_meanwhile():
    """What it held is over; a transaction that holds nothing does not notice."""

    async def scenario(cluster):
        async with prepare(cluster) as client:
            await client.send("in", b"a")

            state = cluster.groups[1].machine._state

            async def too_long(tx):
                await forward(tx)
                state.partitions[1, 0].subscriptions["default"].in_flight = Deliveries()
                state.sessions.clear()

            with pytest.raises(TransactionAborted) as aborted:
                await transact(client, too_long)
            assert [receipt.offset for receipt in aborted.value.failed] == [0]
            async with client.transaction() as tx:
                await tx.send("out", b"A")
            state.sessions.clear()
            async with client.transaction() as tx:
                await tx.send("out", b"B")
            assert cluster.bodies("out") == [b"A", b"B"]

    run(scenario)


def test_a_cancelled_transaction_blames_nobody():
    async def scenario(cluster):
        async with prepare(cluster) as client:
            await client.send("in", b"a")

            async def slow():
                async with client.transaction() as tx:
                    await tx.receive("in")
                    await asyncio.sleep(60)

            for _ in range(3):
                task = asyncio.get_running_loop().create_task(slow())
                await asyncio.sleep(0.1)
                task.cancel()
                await asyncio.sleep(0.1)
            assert cluster.describe("in")["ready"] == 1

    run(scenario)


def test_a_queue_that_was_made_again_is_found_by_the_next_transaction():
    async def scenario(cluster):
        async with prepare(cluster) as client:
            await client.send_many("in", [b"a", b"b"])
            await transact(client, forward)
            cluster.delete_queue("out")
            cluster.create_queue("out")
            cluster.n1.refuse[K.COMMIT] = [QueueNotFound("gone")]
            with pytest.raises(QueueNotFound):
                await transact(client, forward)
            await transact(client, forward)
            assert cluster.bodies("out") == [b"B"]

    run(scenario)


def test_an_invalid_call_in_a_transaction_raises_at_once():
    async def scenario(cluster):
        async with prepare(cluster, max_message_bytes=3) as client:
            await client.send("in", b"a")
            async with client.transaction() as tx:
                with pytest.raises(MessageTooLarge):
                    await tx.send("out", b"long")
                with pytest.raises(InvalidArgument, match="bytes"):
                    await tx.send("out", "text")
                with pytest.raises(InvalidArgument, match="acks"):
                    await tx.send("out", b"a", acks="leader")
                with pytest.raises(InvalidArgument, match="not a received message"):
                    await tx.ack([5])
                with pytest.raises(QueueNotFound):
                    await tx.send("nowhere", b"a")
            with pytest.raises(InvalidArgument, match="not open"):
                await tx.send("out", b"a")
            with pytest.raises(InvalidArgument, match="async with"):
                await client.transaction().receive("in")
            async with client.transaction() as tx:
                with pytest.raises(InvalidArgument, match="entered only once"):
                    await tx.__aenter__()
                await (await tx.receive("in"))[0].nack(reject=True)
            assert cluster.describe("in")["dead"] == 1

    run(scenario)


def test_a_transactions_batch_has_no_producer():
    async def scenario(cluster):
        async with prepare(cluster) as client:
            async with client.transaction() as tx:
                await tx.send("out", b"a")
            (stored,) = cluster.groups[1].log[cluster.queues["out"].id, 0]
            assert batch.read_header(stored.data)[8:12] == (0, 0, 1, 0)

    run(scenario)
