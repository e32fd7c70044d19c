"""A user with grants on `q~billing` only, on a queue that spans clusters or moves between them."""

import asyncio
import json

import pytest
from federation_world import numbered, simulated, take_all

import raftq
from raftq.base.placement.federation_layout import subscription_note_prefix
from raftq.base.wire import operations as ops
from raftq.client.internal.serving import change_policy

ADMIN, BILLING = ({"user": name, "password": f"{name}-password"} for name in ("admin", "billing"))


async def secure(world):
    for name in ("home", "a", "b"):
        async with world.direct(name) as direct:
            await direct.create_user(*ADMIN.values())
        async with world.direct(name, **ADMIN) as direct:
            await direct.create_user(*BILLING.values())
            await direct.grant("billing", ["receive", "manage"], queues="q~billing")


@simulated
async def test_no_part_is_added_without_the_subscriptions_of_an_adopted_queue(world, client):
    async with world.direct("a") as a:
        await a.create_queue("own")
        await a.subscribe("own", "shipping")
    await client.close()
    await secure(world)
    for name in ("home", "a", "b"):
        async with world.direct(name, **ADMIN) as direct:
            await direct.grant("billing", ["manage"], queues="own")
    async with world.client(**BILLING) as billing, world.direct("b", **ADMIN) as b:
        with pytest.raises(raftq.AccessDenied, match="receive"):
            await billing.create_queue("own", clusters=["a", "b"])
        with pytest.raises(raftq.QueueNotFound):
            await b.get_queue("own")


@simulated
async def test_a_subscriber_keeps_its_own_notes_and_no_others(world, client):
    await client.create_queue("q", clusters=["a", "b"])
    await client.subscribe("q", "shipping")
    await client.send_many("q", numbered(4))
    await client.close()
    await secure(world)
    async with (
        world.client(**BILLING) as billing,
        world.direct("a", **BILLING) as direct,
        world.direct("a", **ADMIN) as admin,
    ):
        before = await admin.cursors("q")
        await billing.subscribe("q", "billing")
        [note] = (await admin.cursors("q")).keys() - before.keys()
        listed = await direct._call(ops.CURSORS(name="q", notes_of="billing"))
        assert list(listed["cursors"]) == [note]
        assert len(await take_all(billing, subscription="billing")) == 4
        await billing.unsubscribe("q", "billing")
        assert await admin.cursors("q") == before
        await asyncio.sleep(6)
        trail = [json.loads(each.body) async for each in admin.reader("__audit", follow=False)]
        assert {each["outcome"] for each in trail if each.get("user") == "billing"} == {"ok"}

        for cursor in ("reader", subscription_note_prefix("shipping") + "0"):
            for name in ("billing", "shipping"):
                with pytest.raises(raftq.AccessDenied):
                    await direct._call(ops.DROP_CURSOR(name="q", cursor=cursor, notes_of=name))


@simulated
async def test_after_a_move_a_subscriber_requeues_only_its_own_messages(world, client):
    await client.create_queue("q", clusters=["a"], visibility_timeout=600)
    await client.subscribe("q", "billing")
    await client.send("q", b"order")
    await client.close()
    await secure(world)
    async with world.client(**ADMIN) as admin, world.direct("b", **BILLING) as direct:
        assert await admin.receive("q")
        async with world.client(**BILLING) as billing:
            assert await billing.receive("q", subscription="billing")
            assert (await admin.move_queue("q", "b")).is_exact
        source, info = admin._registry.member("a"), await direct._router.recent_queue("q", 5)
        request = ops.RELEASE_IMPORTED(
            group=info.groups[0], name="q", id=info.id, cluster=source.record.id,
            sessions=source.session_ids(), goodbye=True,
        )  # fmt: skip
        await direct._call(request)
        left = (await admin.describe_queue("q")).subscriptions
        assert (left["billing"].ready, left["default"].in_flight) == (1, 1)


@simulated
async def test_a_policy_ends_with_a_federated_queue_also_in_the_home_cluster(world, client):
    async def may_send(cluster):
        async with world.direct(cluster, **BILLING) as direct:
            return (await direct.whoami()).may("send", "q")

    clusters = "home", "a", "b"
    await client.create_queue("q", clusters=["a", "b"])
    await client.close()
    await secure(world)
    for name in clusters:
        async with world.direct(name, **ADMIN) as direct:
            await change_policy(direct, "add", queue="q", user="billing", permission="send")
        assert await may_send(name)
    async with world.client(**ADMIN) as admin:
        await admin.delete_queue("q")
    assert not any([await may_send(name) for name in clusters])
