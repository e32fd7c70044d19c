"""A letter returns from a dead-letter queue to only its own subscription, in a simulated cluster."""

import asyncio

import pytest
from gateway_world import now, run

from raftq.base.batch.returned import marker_for
from raftq.base.reserved_names import FOREIGN_HEADER, RETURNED_HEADER
from raftq.client.consuming.receive import Receiver
from raftq.client.internal.dead_letter_return import copies_of
from raftq.jobs.calls.format import Call, encode
from raftq.jobs.calls.job_actions import RetryOrCancel
from raftq.jobs.calls.scan import JobSelection

TIME_US = 1_800_000_000_123_457
FIFO = {"semantics": "sqs", "ordering": "key"}


async def topic(gateway, **options):
    client = gateway.admin
    await client.create_queue("dead")
    await client.create_queue("q", dead_letter_queue="dead", **options)
    await client.subscribe("q", "mail")
    return client


async def send(client, *addressees, queue="q", key=b"k", **options):
    """Each body is its position. None stands for an ordinary message."""
    await client.send_many(
        queue,
        [b"%d" % position for position in range(len(addressees))],
        keys=key,
        headers=[name and {RETURNED_HEADER: marker_for(name, queue="q", time_us=TIME_US)} for name in addressees],
        **{"timestamp": TIME_US / 1e6} | options,
    )


async def take(client, subscription="default", queue="q", *, reject=False):
    found = await client.receive(queue, subscription=subscription, max_messages=100)
    await (client.nack(found, reject=True) if reject else client.ack(found))
    return found


def numbers(messages):
    return [int(each.body) for each in messages]


async def left(client, subscription="default"):
    described = await client.describe_queue("q", subscription=subscription)
    return described.ready + described.in_flight + (await client.describe_queue("dead")).ready


async def retry(client):
    await asyncio.sleep(3)
    mending = RetryOrCancel(client, "retry")
    await mending.change_all(JobSelection("q", None, ("dead",)))
    return mending.changed


@pytest.mark.end_to_end
@pytest.mark.parametrize("level", [9, 10])
def test_a_retried_job_returns_to_its_subscription_each_time_that_it_dies(level):
    async def scenario(gateway):
        client = await topic(gateway, dedup_window=600, message_ttl=60)
        await client.send("q", encode(Call(task="a", id="0" * 32)), headers={"kind": "paid"})
        assert len(await take(client, "mail")) == 1
        for _ in range(2):
            [letter] = await take(client, reject=True)
            letter.headers.pop("raftq-first-job", None)  # It leads to the job's progress.
            assert letter.headers == {"kind": "paid"}
            assert await take(client, "mail") == []
            assert await retry(client) == 1
        assert len(await take(client)) == 1
        await asyncio.sleep(70)  # At level 9 the last copy expires in mail, where it is foreign.
        assert await retry(client) == 0  # The job itself has succeeded.
        foreign = await take(client, queue="dead")
        assert len(foreign) == (1 if level == 9 else 0)
        copies = await copies_of(foreign, queue="q", config={}, describe=client.describe_queue, clock=lambda: TIME_US)
        assert copies == {}
        assert [await left(client, name) for name in ("default", "mail")] == [0, 0]

    run(scenario, level=level)


@pytest.mark.parametrize("options", [{}, FIFO, {"partitions": 4}])
@pytest.mark.parametrize("request_id", [None, "chosen"])
def test_a_message_behind_many_foreign_letters_is_found_without_a_wait(options, request_id):
    async def scenario(gateway):
        client = await topic(gateway, **options)
        await client.subscribe("q", "billing")
        await send(client, *["mail"] * 200, None)
        [message] = await client.receive("q", max_messages=10)
        [lease] = await client.lease("q", subscription="billing", max_messages=10, request_id=request_id)
        for each in (message, lease.message):
            assert (each.body, each.delivery_count) == (b"200", 1)
        assert [await left(client, name) for name in ("default", "billing", "mail")] == [1, 1, 201]

    run(scenario)


@pytest.mark.parametrize("prefetch", [1, 100])
def test_a_waiting_consumer_gets_the_rest_in_order_and_tracks_no_letter(prefetch):
    async def scenario(gateway):
        client = await topic(gateway, ordering="key", visibility_timeout=2)
        seen = []

        async def consume(consumer):
            async for message in consumer:
                seen.append((int(message.body), message.delivery_count))
                await message.ack()

        async with client.consumer("q", prefetch=prefetch) as consumer:
            consuming = asyncio.create_task(consume(consumer))
            await asyncio.sleep(1)
            await send(client, "mail")
            await send(client, "mail", None, "mail", "default", *["mail"] * 5, None)
            await asyncio.sleep(1)
            assert seen == [(1, 1), (3, 1), (9, 1)]
            assert (consumer._unacked.count, consumer._unacked.bytes) == (0, 0)
            assert await left(client) == 0
            consuming.cancel()

    run(scenario)


def test_a_slow_description_does_not_make_a_copy_late(monkeypatch):
    async def scenario(gateway):
        client = await topic(gateway, ordering="timestamp", reorder_window=0.2)
        await client.send("q", encode(Call(task="a", id="0" * 32)))
        await client.nack(await client.receive("q", wait=5), reject=True)
        describe = client.describe_queue

        async def describe_amid_traffic(*arguments, **options):
            await client.send("q", b"")
            await asyncio.sleep(0.8)
            return await describe(*arguments, **options)

        monkeypatch.setattr(client, "describe_queue", describe_amid_traffic)
        assert await retry(client) == 1
        await asyncio.sleep(3)
        assert sum(bool(each.body) for each in await take(client)) == 1

    run(scenario)


def test_a_long_poll_keeps_its_deadline():
    async def scenario(gateway):
        client = await topic(gateway)
        for receive in (client.receive, client.lease):
            began = now()
            polling = asyncio.create_task(receive("q", wait=5))
            await asyncio.sleep(3)
            await send(client, "mail")
            assert not await polling
            assert 5 <= now() - began < 5.5
            assert await left(client) == 0

    run(scenario)


def test_a_letter_between_two_messages_of_its_key_does_not_let_the_second_overtake():
    async def scenario(gateway):
        client = await topic(gateway, ordering="key")
        await send(client, None, "mail", None)
        held = await client.receive("q", max_messages=2)
        assert await take(client) == []
        await client.nack(held, count=False)
        assert numbers(await take(client)) == [0, 2]

    run(scenario)


@pytest.mark.parametrize(
    ("subscription", "other", "options"),
    [
        ("default", "mail", FIFO),
        ("default", "mail", FIFO | {"delivery_limit": 1}),
        ("mail", "default", FIFO | {"delivery_limit": 1}),
        ("mail", "default", {"semantics": "sqs", "delivery_limit": 1}),
    ],
)
def test_a_timeout_of_zero_passes_over_letters(subscription, other, options):
    async def scenario(gateway):
        client = await topic(gateway, **options)
        await send(client, other, other, None)
        [lease] = await client.lease("q", subscription=subscription, visibility_timeout=0)
        assert (lease.message.body, lease.message.delivery_count) == (b"2", 1)
        assert (await client.describe_queue("q", subscription=subscription)).ready == 1
        await asyncio.sleep(10)
        assert await left(client, subscription) == 1

    run(scenario)


@pytest.mark.parametrize("addressees", [(None, "mail"), ("mail", None), ("mail", "mail", None)])
def test_a_request_id_returns_the_same_leases(addressees):
    async def scenario(gateway):
        client = await topic(gateway, **FIFO)
        await send(client, *addressees)
        [first] = await client.lease("q", max_messages=2, request_id="attempt")
        await send(client, None, key=b"other")
        assert len(await client.lease("q")) == 1
        [again] = await client.lease("q", max_messages=2, request_id="attempt")
        assert (again.handle, again.message.delivery_count) == (first.handle, 1)
        assert await client.ack_leases("q", [again.handle]) == ["ok"]
        assert await client.lease("q", request_id="attempt") == []

    run(scenario)


def test_a_marker_that_is_copied_malformed_or_for_nobody_hides_nothing():
    async def scenario(gateway):
        client = await topic(gateway)
        await client.subscribe("dead", "mail")
        await send(client, "mail", queue="dead")
        assert len(await take(client, queue="dead")) == 1
        await send(client, "mail", timestamp=None)
        await send(client, "deleted")
        for marker in (7, b"q mail", "", "q mail", None):
            await client.send("q", b"", headers={RETURNED_HEADER: marker})
        assert len(await take(client)) == 7
        await client.subscribe("q", "deleted")
        await send(client, "deleted")
        assert await take(client) == []

    run(scenario)


def test_only_a_copy_for_one_of_several_subscriptions_of_its_origin_is_marked():
    async def scenario(gateway):
        client = await topic(gateway)
        await client.send("q", b"", key=b"k", headers={FOREIGN_HEADER: True})  # A stale flag.
        await take(client, "mail", reject=True)
        [letter] = await client.receive("dead", wait=5)

        async def copy_for(queue, **config):
            copies = await copies_of(
                [letter], queue=queue, config=config, describe=client.describe_queue, clock=lambda: TIME_US
            )
            return copies[letter]

        async def names(queue):
            return list((await copy_for(queue)).headers)

        assert await names("q") == [RETURNED_HEADER]
        assert await names("other") == []
        assert "other subscriptions would get it too" in (await copy_for("q", keep_last=1)).refusal
        await client.subscribe("q", "billing")
        await client.unsubscribe("q", "mail", force=True)
        assert await names("q") == []

    run(scenario)


def test_the_user_of_one_filtered_subscription_passes_over_letters():
    async def scenario(gateway):
        client, user = await topic(gateway), gateway.clients["sender"]
        await client.subscribe("q", "billing", filter={"kind": "paid"})
        await client.grant("sender", ["receive"], queues="q~billing")
        await client.revoke("sender", ["send"], queues="*")
        await asyncio.sleep(1)
        for receive in (user.receive, user.lease):
            for name in ("mail", "billing"):
                headers = {"kind": "paid", RETURNED_HEADER: marker_for(name, queue="q", time_us=TIME_US)}
                await client.send("q", b"", headers=headers, timestamp=TIME_US / 1e6)
            assert len(await receive("q", subscription="billing", max_messages=10)) == 1
        assert await left(client, "billing") == 2

    run(scenario)


def test_a_failed_ack_of_a_letter_does_not_withhold_the_rest(monkeypatch):
    async def hang(*_):
        await asyncio.Event().wait()

    async def scenario(gateway):
        client = await topic(gateway, visibility_timeout=8)
        await send(client, "mail", None)
        with monkeypatch.context() as patch:
            patch.setattr(Receiver, "_ack_foreign", hang)
            [message] = await take(client)
        assert (message.body, message.delivery_count) == (b"1", 1)
        assert not await client.receive("q", wait=20)
        assert await left(client) == 0

    run(scenario)
