"""A moved queue keeps its creator and its quota."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from federation_world import simulated

import raftq
from raftq.base.wire import operations as ops

ADMIN, SHOP = ({"user": name, "password": f"{name}-password"} for name in ("admin", "shop"))


@asynccontextmanager
async def secured(world, *, shop_on=("home", "a", "b")):
    """Yields a federated client and one each of a and b, as the administrator. c stays open."""
    for name in ("home", "a", "b"):
        async with world.direct(name) as direct:
            await direct.create_user(*ADMIN.values())
        async with world.direct(name, **ADMIN) as direct:
            if name in shop_on:
                await direct.create_user(*SHOP.values())
                await direct.grant("shop", ["send", "receive", "manage"], queues="q*")
                await direct.set_quota("shop", stored_bytes=10_000)
    async with world.client(**SHOP) as shop:
        await shop.create_queue("q-dead", clusters=["a"])
        await shop.create_queue("q", clusters=["a"], dead_letter_queue="q-dead")
    async with world.client(**ADMIN) as admin, world.direct("a", **ADMIN) as a, world.direct("b", **ADMIN) as b:
        yield admin, a, b


async def rates(cluster):
    return [each.messages_per_second for each in await cluster.list_quotas() if each.queue]


@simulated
async def test_an_exact_move_keeps_the_creator_and_the_quota(world, client):
    async with secured(world) as (admin, a, b), world.client(**SHOP, timeout=1) as shop:
        await a.set_quota(queue="q", messages_per_second=50)
        await shop.send("q", bytes(20_000))
        assert (await admin.move_queue("q", "b")).is_exact
        assert [(await b.get_queue(name)).creator for name in ("q", "q-dead")] == ["shop"] * 2
        assert await rates(b) == [50]
        await asyncio.sleep(5)
        with pytest.raises(raftq.Throttled, match="created by user 'shop'"):
            await shop.send("q", b"x")
        await b.set_quota(queue="q", messages_per_second=None)
        await admin.move_queue("q", "a")
        assert await rates(a) == []


@simulated
async def test_a_move_that_would_lift_a_quota_is_refused(world, client):
    async with secured(world, shop_on=("home", "a")) as (admin, a, b):
        with pytest.raises(raftq.InvalidArgument, match="quota of user 'shop'"):
            await admin.move_queue("q", "b")
        await a.set_quota("shop", stored_bytes=None)
        await a.set_quota(queue="q", connections=5)
        with pytest.raises(raftq.InvalidArgument, match="would lose its quota"):
            await admin.move_queue("q", "c", allow_open=True)
        assert (await admin.get_queue("q")).state == "active"
        await admin.move_queue("q", "b")
        assert (await b.get_queue("q")).creator == "admin"


@simulated
async def test_only_an_administrator_names_a_creator(world, client):
    async with secured(world) as (_, a, _), world.direct("a", **SHOP) as shop:
        with pytest.raises(raftq.AccessDenied, match="admin permission"):
            await shop.call(ops.CREATE_QUEUE(name="q2", config={}, creator="admin"))
        with pytest.raises(raftq.InvalidArgument, match="'nobody'"):
            await a.call(ops.CREATE_QUEUE(name="q2", config={}, creator="nobody"))
