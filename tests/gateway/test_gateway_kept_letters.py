"""A subscription's letters return alone, and stay dead if it would not get them, in a simulated cluster."""

import asyncio

import pytest
from gateway_world import run

from raftq.base.reserved_names import OwnLabels
from raftq.errors import InvalidArgument, NoQuorum, QueueExists, QueueFull
from raftq.jobs.calls.forwarded import SubscriptionReturn
from raftq.jobs.calls.job_summary import DeadLetterOrigin

BOTH = {"type": ["paid", "refund"]}
PAID = {"type": "paid"}
NO_MATCH = "the filter of subscription billing of q no longer matches"
GONE = "subscription billing of q no longer exists"


async def take(client, subscription, queue="q", *, reject=False):
    found = await client.receive(queue, subscription=subscription, max_messages=100)
    await (client.nack(found, reject=True) if reject else client.ack(found))
    return [each.headers["type"] for each in found]


async def bury(client, **options):
    """Let a payment and a refund die in both subscriptions."""
    await client.create_queue("dead", ordering="key")
    await client.create_queue("q", dead_letter_queue="dead", **options)
    await client.subscribe("q", "billing", filter=BOTH)
    await client.send_many("q", [b"", b""], keys=b"k", headers=[{"type": "refund"}, PAID])
    for name in ("default", "billing"):
        await take(client, name, reject=True)
    await asyncio.sleep(3)
    return client


async def recreate(client, wanted):
    await client.unsubscribe("q", "billing", force=True)
    if wanted:
        await client.subscribe("q", "billing", filter=wanted)


async def update(client, wanted):
    await client.update_subscription("q", "billing", filter=wanted)


async def return_billing(client, **options):
    returning = SubscriptionReturn(client, DeadLetterOrigin("q", "billing"), "dead", **options)
    await returning.run(lambda *_: None)
    return returning.returned, returning.kept


def before_first(monkeypatch, client, method, step):
    original = getattr(client, method)
    steps = [step]

    async def patched(*arguments, **options):
        if steps:
            await steps.pop()()
        return await original(*arguments, **options)

    monkeypatch.setattr(client, method, patched)


@pytest.mark.parametrize("is_racing", [False, True])
@pytest.mark.parametrize(
    ("change", "wanted", "expected"),
    [(recreate, PAID, (1, {NO_MATCH: 1})), (update, PAID, (1, {NO_MATCH: 1})), (recreate, None, (0, {GONE: 2}))],
)
def test_a_letter_stays_dead_until_its_subscription_wants_it(monkeypatch, change, wanted, expected, is_racing):
    async def scenario(gateway):
        client = await bury(gateway.admin, dedup_window=600)
        if is_racing:
            before_first(monkeypatch, client, "send_many", lambda: change(client, wanted))
        else:
            await change(client, wanted)
            assert await return_billing(client, dry_run=True) == expected
        assert await return_billing(client) == expected
        seen = await take(client, "billing") if wanted else []
        await (change(client, BOTH) if wanted else client.subscribe("q", "billing", filter=BOTH))
        assert await return_billing(client) == (2 - len(seen), {})
        assert sorted(seen + await take(client, "billing")) == ["paid", "refund"]
        assert await take(client, "default") == []
        others = await client.receive("dead", max_messages=10)
        assert [each.delivery_count for each in others] == [1, 1]

    run(scenario)


@pytest.mark.parametrize(("options", "copies"), [({}, 2), ({"dedup_window": 600}, 1)])
def test_a_failure_between_the_send_and_the_removal_loses_nothing(monkeypatch, options, copies):
    async def fail():
        raise NoQuorum

    async def scenario(gateway):
        client = await bury(gateway.admin, **options)
        before_first(monkeypatch, client, "message_status", fail)
        with pytest.raises(NoQuorum):
            await return_billing(client)
        assert await return_billing(client) == (2, {})
        assert await take(client, "billing") == ["refund", "paid"] * copies

    run(scenario)


@pytest.mark.parametrize("timestamp", [None, 1.0])
def test_a_letter_at_the_position_of_an_earlier_one_is_no_duplicate(monkeypatch, timestamp):
    """Method: the second dead-letter queue shows the id of the first, as it can after a restore."""

    async def scenario(gateway):
        client = gateway.admin
        first = await client.create_queue("dead")
        await client.create_queue("q", dead_letter_queue="dead", dedup_window=600)
        await client.subscribe("q", "billing")
        get_queue = client.get_queue

        async def with_first_id(name):
            return first if name == "dead" else await get_queue(name)

        monkeypatch.setattr(client, "get_queue", with_first_id)
        for kind in ("paid", "refund"):
            await client.send("q", b"", headers={"type": kind}, timestamp=timestamp)
            await take(client, "billing", reject=True)
            await asyncio.sleep(3)
            assert await return_billing(client) == (1, {})
            assert await take(client, "billing") == [kind]
            await client.delete_queue("dead")
            await client.create_queue("dead")

    run(scenario)


@pytest.mark.parametrize("limit", [{"max_messages": 2}, {"max_bytes": 150}])
@pytest.mark.parametrize("is_consumed", [False, True])
def test_a_return_makes_a_full_queue_drop_nothing(limit, is_consumed):
    async def scenario(gateway):
        client = await bury(gateway.admin, overflow="drop_oldest", **limit)
        await client.send("q", b"x" * 30, headers=PAID)
        returning = asyncio.ensure_future(return_billing(client))
        if is_consumed:
            await asyncio.sleep(2)
        else:
            with pytest.raises(QueueFull, match="would drop"):
                await returning
        assert await take(client, "billing") == ["paid", "refund"]
        assert await take(client, "default") == ["paid"]
        await (returning if is_consumed else return_billing(client))
        assert await take(client, "billing") == ["paid"]

    run(scenario)


def test_the_dead_letter_queue_needs_a_single_subscription_of_any_name():
    async def scenario(gateway):
        client = await bury(gateway.admin)
        await client.subscribe("dead", "operators")
        with pytest.raises(InvalidArgument, match="other subscriptions"):
            await return_billing(client, dry_run=True)
        await client.unsubscribe("dead", "default", force=True)
        assert await return_billing(client) == (2, {})
        assert await take(client, "billing") == ["refund", "paid"]
        assert len(await take(client, "operators", "dead")) == 2

    run(scenario)


def test_an_interruption_repeats_nothing(monkeypatch):
    async def scenario(gateway):
        client = await bury(gateway.admin)

        async def interrupt():
            returning.cancel()

        before_first(monkeypatch, client, "message_status", interrupt)
        returning = asyncio.create_task(return_billing(client))
        await asyncio.wait([returning])
        assert returning.cancelled()
        assert await return_billing(client) == (0, {})
        assert await take(client, "billing") == ["refund", "paid"]

    run(scenario)


def test_a_full_queue_takes_each_letter_once():
    async def scenario(gateway):
        client = await bury(gateway.admin)
        await client.update_queue("q", max_messages=1)
        operator = gateway.clients["sender"]
        await client.grant("sender", ["receive", "manage"], queues="dead")
        await asyncio.sleep(1)
        with pytest.raises(QueueFull):
            await return_billing(operator)
        await client.update_queue("q", max_messages=10)
        assert await return_billing(operator) == (1, {})
        assert await take(client, "billing") == ["refund", "paid"]

    run(scenario)


def test_a_queue_is_declared_again_while_a_move_task_writes_its_records():
    async def scenario(gateway):
        client = gateway.admin
        await client.create_queue("q", labels={"team": "a"})

        async def record():
            for number in range(20):
                records = dict.fromkeys(["aws:Move:0", "aws:Redriven:billing"], str(number))
                await client.update_labels("q", OwnLabels(records))

        recording = asyncio.create_task(record())
        while not recording.done():
            declared = await client.create_queue("q", labels={"team": "a"})
            await client.create_queue("q", **declared.options)
        await recording
        with pytest.raises(QueueExists, match="differs in label:team;"):
            await client.create_queue("q", labels={"team": "b"})

    run(scenario, nodes=3)
