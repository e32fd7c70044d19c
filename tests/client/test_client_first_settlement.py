"""The first settlement of a delivery stands, `auto_ack` settles only what it hands over, and copies settle nothing."""

import asyncio
import pickle
from contextlib import suppress
from functools import wraps
from inspect import signature

import pytest
from support.secured_world import SecuredWorld

from raftq import errors


def simulated(test):
    """Run `test(client, ...)` on a simulated cluster whose queue "q" has 40 messages in two groups."""

    @wraps(test)
    def run(**arguments):
        async def scenario(client):
            await client.create_queue("q", partitions=2, backoff=0, visibility_timeout=600)
            bodies = [b"%d" % number for number in range(40)]
            await client.send_many("q", bodies, keys=bodies, headers={"n": 1})
            await test(client, **arguments)

        with SecuredWorld(secured=False, groups=2) as world:
            world.call(scenario)

    del run.__wrapped__
    run.__signature__ = signature(test).replace(parameters=[*signature(test).parameters.values()][1:])
    return run


async def commit(client, message):
    async with client.transaction() as transaction:
        await transaction.ack(message)


WAYS = {
    "ack": lambda _, message: message.ack(),
    "client.ack": lambda client, message: client.ack(message),
    "transaction": commit,
    "nack": lambda _, message: message.nack(delay=500),
    "client.nack": lambda client, message: client.nack([message], delay=500),
    "reject": lambda _, message: message.nack(reject=True),
    "requeue": lambda _, message: message.nack(delay=500, count=False),
}
STATES = {"ack": "acked", "client.ack": "acked", "transaction": "acked", "reject": "dead"}


async def state_of(client, message):
    [status] = await client.message_status("q", [(message.partition, message.offset)])
    return status.state


def differ(first, second):
    kinds = {first.removeprefix("client."), second.removeprefix("client.")}
    return second == "transaction" or (len(kinds) == 2 and kinds != {"transaction", "ack"})


@pytest.mark.parametrize("first", WAYS)
@pytest.mark.parametrize("source", ["receive", "consumer", "reconnecting consumer"])
@simulated
async def test_a_different_settlement_raises_and_changes_nothing(client, source, first):
    async with client.consumer("q", prefetch=0 if source == "receive" else 9, reconnect="ing" in source) as consumer:
        for second in (each for each in WAYS if differ(first, each)):
            message = (await client.receive("q"))[0] if source == "receive" else await anext(consumer)
            await WAYS[first](client, message)
            refusal = errors.TransactionAborted if second == "transaction" else errors.StaleReceipt
            with pytest.raises(refusal) as raised:
                await WAYS[second](client, message)
            assert (raised.value.reason, raised.value.failed) == ("already_settled", (message.receipt,))
            await consumer.flush()
            assert await state_of(client, message) == STATES.get(first, "delayed")


@simulated
async def test_a_nack_of_a_batch_spares_the_acknowledged_and_settles_the_others(client):
    async with client.consumer("q") as consumer:
        messages = [await anext(consumer) for _ in range(3)]
        await messages[1].ack()
        await messages[1].ack()
        with pytest.raises(errors.StaleReceipt, match="is already acknowledged") as raised:
            await client.nack(messages, reject=True)
    assert raised.value.failed == (messages[1].receipt,)
    assert [await state_of(client, each) for each in messages] == ["dead", "acked", "dead"]


@simulated
async def test_a_settlement_in_flight_is_first(client):
    [message] = await client.receive("q")
    calls = message.nack(reject=True), message.ack(), commit(client, message)
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert list(map(type, outcomes)) == [type(None), errors.StaleReceipt, errors.TransactionAborted]


@pytest.mark.parametrize("failure", ["invalid nack", "exception", "conflict", "other message"])
@simulated
async def test_a_failed_settlement_leaves_the_message_settleable(client, failure):
    await client.create_queue("log", partitions=2, retain="log", colocate_with="q")
    async with client.consumer("q") as consumer:
        three = sorted([await anext(consumer) for _ in range(3)], key=lambda each: each.partition)
        message, other = three[:2] if three[0].partition == three[1].partition else three[1:]
        await other.ack()
        with pytest.raises((errors.InvalidArgument, KeyError, errors.Conflict, errors.TransactionAborted)):  # noqa: PT012
            if failure == "invalid nack":
                await message.nack(reject=True, delay=1)
            async with client.transaction() as transaction:
                await transaction.ack([message, other] if failure == "other message" else message)
                if failure == "exception":
                    raise KeyError
                if failure == "conflict":
                    await transaction.append("log", [b""], partition=message.partition, expected_offset=7)
        await message.nack(count=False, delay=500)
    assert await state_of(client, message) == "delayed"


@pytest.mark.parametrize("callers", [1, 3])
@pytest.mark.parametrize("ending", ["break", "close", "cancel", "timeout", "wait_for"])
@simulated
async def test_auto_ack_settles_only_what_it_yields(client, ending, callers):
    seen = []

    async def consume(consumer, seconds):
        with suppress(TimeoutError):
            while ending == "wait_for":
                seen.append(await asyncio.wait_for(anext(consumer), seconds))
                if len(seen) > before + 2:
                    return
            async with asyncio.timeout(seconds if ending == "timeout" else None):
                async for message in consumer:
                    seen.append(message)
                    if ending == "break" and len(seen) > before + 2:
                        break
        await asyncio.sleep(0.01)  # No cancellation is left over.

    began = asyncio.get_running_loop().time()
    await client.send("q", b"")
    commit_seconds = asyncio.get_running_loop().time() - began
    for step in range(1, 9):
        before = len(seen)
        await client.send_many("q", [b""] * 40)
        async with client.consumer("q", auto_ack=True, prefetch=40) as consumer:
            seen.append(await anext(consumer))
            seconds = commit_seconds * step / 3
            tasks = [asyncio.create_task(consume(consumer, seconds)) for _ in range(callers)]
            await asyncio.sleep(seconds)
            if ending == "close":
                await consumer.close()
            for task in tasks if ending == "cancel" else ():
                task.cancel()
            await asyncio.wait(tasks)
            assert [task.cancelled() for task in tasks] == [ending == "cancel"] * callers
        assert (await client.describe_queue("q")).depth == 41 + 40 * step - len(seen) > 20


@simulated
async def test_a_pickled_message_has_the_data_and_cannot_be_settled(client):
    [message] = await client.receive("q")
    copy = pickle.loads(pickle.dumps(pickle.loads(pickle.dumps(message))))
    for name in ("body", "key", "headers", "offset", "timestamp", "delivery_count", "failures", "duplicate", "receipt"):
        assert getattr(copy, name) == getattr(message, name)
    for way in (*WAYS.values(), lambda _, message: message.extend(5)):
        with pytest.raises(errors.InvalidArgument, match="pickled copy"):
            await way(client, copy)
    await message.ack()


@pytest.mark.parametrize(
    ("ending", "raised"),
    [(None, ExceptionGroup), (SystemExit(0), ExceptionGroup), (SystemExit(3), SystemExit), (KeyError(), KeyError)],
    ids=str,
)
@pytest.mark.parametrize("block", ["client", "producer"])
@simulated
async def test_a_block_raises_for_lost_messages_but_hides_no_error(client, block, ending, raised):
    producer = await client.producer("q", linger=10).open()
    await producer.submit(b"")
    with pytest.raises(raised):  # noqa: PT012
        async with client if block == "client" else producer:
            await client.delete_queue("q", force=True)
            if ending is not None:
                raise ending
    if block == "producer" and raised is not ExceptionGroup:
        with pytest.raises(ExceptionGroup, match="1 message submitted to 'q' failed"):
            await client.close()
    await client.close()


@pytest.mark.parametrize("told_by", ["flush", "receipts", "one receipt"])
@simulated
async def test_close_does_not_raise_what_the_program_was_told(client, told_by):
    producer = await client.producer("q", linger=1).open()
    receipts = [await producer.submit(b"") for _ in range(2)]
    await client.delete_queue("q", force=True)
    calls = {"flush": [producer.flush], "receipts": [lambda: receipts[0], lambda: receipts[1]]}
    for call in calls.get(told_by, [lambda: receipts[0]] * 2):
        with pytest.raises((ExceptionGroup, errors.QueueNotFound)):
            await call()
    [outcome] = await asyncio.gather(client.close(), return_exceptions=True)
    assert isinstance(outcome, ExceptionGroup) is (told_by == "one receipt")
