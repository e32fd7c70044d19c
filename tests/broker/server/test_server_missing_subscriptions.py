"""A receive creates no subscription, and only `force` deletes one that has messages."""

import asyncio
from unittest.mock import patch

import pytest
from support.server_world import ServerCluster

from raftq.base.wire import operations as ops
from raftq.broker.server.subscriptions import subscription_copies
from raftq.errors import Busy, InvalidArgument, QueueNotEmpty, RaftqError

KEYS = [b"%d" % number for number in range(20)]


@pytest.fixture
def world():
    with ServerCluster("n1", groups=2) as world:
        yield world
        assert world.failures == []


async def names(client):
    return set((await client.describe_queue("q")).subscriptions)


async def check_every_way_is_refused(client, subscription):
    async def consume():
        async with client.consumer("q", subscription=subscription, reconnect=True) as consumer:
            await anext(consumer)

    async def transact():
        async with client.transaction() as transaction:
            await transaction.receive("q", subscription=subscription)

    for call in (
        lambda: client.receive("q", subscription=subscription),
        lambda: client.receive("q", subscription=subscription, wait=30),
        lambda: client.lease("q", subscription=subscription, wait=30),
        consume,
        transact,
    ):
        with pytest.raises(InvalidArgument, match=f"`raftq queue subscribe q {subscription}`") as refused:
            await asyncio.wait_for(call(), 1)
        assert refused.value.reason == "no_subscription"
    assert subscription not in await names(client)


@pytest.mark.parametrize("history", ["never existed", "deleted", "expired", "deleted default", "moved"])
def test_no_receive_creates_a_missing_subscription(world, history):
    name = "default" if history == "deleted default" else "billing"

    async def scenario(client):
        await client.create_queue("q", partitions=2, retain="log")
        await client.subscribe("q", "other")
        await client.send_many("q", KEYS, keys=KEYS)
        if history.startswith("deleted"):
            await client.subscribe("q", name)
            await client.unsubscribe("q", name, force=True)
        elif history == "expired":
            await client.subscribe("q", name, expires_after=1)
            await asyncio.sleep(15)
        elif history == "moved":
            await client.cluster.move_partition("q", 0, (await client.describe_queue("q")).partitions[1].group)
        await check_every_way_is_refused(client, name)
        await client.subscribe("q", name, start="latest")
        await client.send("q", b"new")
        assert [each.body for each in await client.receive("q", subscription=name, max_messages=50)] == [b"new"]

    world.carry_out(scenario)


@pytest.mark.parametrize("node", ["of this release", "of the last release"])
@pytest.mark.parametrize("state", ["ready", "scheduled", "in flight", "retrying", "dead"])
def test_a_subscription_with_a_message_needs_force(world, state, node):
    async def scenario(client):
        await client.create_queue("q", partitions=4)
        (await client._router.to_any(5)).names_release = node == "of this release"
        await client.subscribe("q", "billing")
        await client.send("q", b"x", key=b"k", delay=3600 if state == "scheduled" else None)
        if state in {"in flight", "retrying", "dead"}:
            [message] = await client.receive("q", subscription="billing")
        if state in {"retrying", "dead"}:
            await message.nack(**{"reject": True} if state == "dead" else {"delay": 3600})
        counts = "0 unfinished messages and 1 dead" if state == "dead" else "1 unfinished message and 0 dead"
        for options in {}, {"force": None}:
            with pytest.raises(QueueNotEmpty, match=counts):
                await client.unsubscribe("q", "billing", **options)
        assert await names(client) == {"default", "billing"}
        await client.unsubscribe("q", "billing", force=True)
        assert await names(client) == {"default"}
        await client.unsubscribe("q", "billing")

    world.carry_out(scenario)


def test_a_consumed_subscription_and_a_request_of_the_last_release_need_no_force(world):
    async def scenario(client):
        await client.create_queue("q", retain="log")
        for name in "consumed", "waiting":
            await client.subscribe("q", name)
        await client.send("q", b"x")
        await client.ack(await client.receive("q", subscription="consumed"))
        await client.unsubscribe("q", "consumed")
        await client._call(ops.UNSUBSCRIBE(name="q", subscription="waiting"))
        assert await names(client) == {"default"}

    world.carry_out(scenario)


def test_the_last_subscription_is_not_said_to_need_force(world):
    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", b"x")
        with pytest.raises(InvalidArgument, match="last subscription"):
            await client.unsubscribe("q", "default")

    world.carry_out(scenario)


def test_a_deletion_that_cannot_be_undone_is_not_refused(world):
    apply = subscription_copies._subscription_commands

    async def scenario(client):
        await client.subscribe("q", "billing")
        stuck = (await client.describe_queue("q")).partitions[1].group

        def fail_in_one_group(step, *rest):
            if step["action"] == "delete" and step["group"] == stuck:
                raise Busy("the group is down")
            return apply(step, *rest)

        with patch.object(subscription_copies, "_subscription_commands", fail_in_one_group), pytest.raises(RaftqError):
            await client.unsubscribe("q", "billing")
        await client.send_many("q", KEYS, keys=KEYS)
        assert (await client.describe_queue("q")).subscriptions["billing"].ready
        await client.unsubscribe("q", "billing")
        assert await names(client) == {"default"}

    world.carry_out(lambda client: client.create_queue("q", partitions=2))
    world.carry_out(scenario, timeout=0.5)
