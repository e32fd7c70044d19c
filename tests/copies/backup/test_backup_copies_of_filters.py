"""Moves, backups and standbys of a queue whose subscriptions have filters."""

import asyncio

import pytest
from support.backup_world import new_repository
from support.promotion_world import sync_without_commit
from support.secured_world import SecuredWorld
from support.server_moves import groups_of, move
from support.standby_world import Sites, following, sync
from support.stored_matches import matching_stalled
from support.waiting import until_async

from raftq.broker.server.subscriptions import revisions
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.errors import Busy, InvalidArgument

FILTER = {"type": ["order.*.paid"]}


@pytest.fixture
def sites():
    with Sites(groups=(2, 2)) as sites:
        yield sites


async def send(client, *regions):
    """For each region an unwanted message, and a wanted one whose body is the region."""
    for region in regions:
        headers = [{"type": f"order.{region}.{what}"} for what in ("placed", "paid")]
        body = region.encode()
        await client.send_many("orders", [b"unwanted", body], headers=headers, keys=[body] * 2)


async def fill(client, **options):
    await client.create_queue("orders", partitions=1, **options)
    for name in "billing", "deleted":
        await client.subscribe("orders", name, filter=FILTER)
    for name in "default", "deleted":
        await client.unsubscribe("orders", name, force=True)
    await send(client, "eu", "us")


async def drain(client, queue="orders", subscription="billing"):
    bodies = []
    while messages := await client.receive(queue, subscription=subscription, wait=0.5):
        bodies += [each.body.decode() for each in messages]
        await client.ack(messages)
    return sorted(bodies)


async def check_still_filters(client):
    await send(client, *"abcdef")
    assert await drain(client) == sorted([*"abcdef", "eu", "us"])
    with pytest.raises(InvalidArgument, match="filter"):
        await client.subscribe("orders", "billing", filter={"type": "#"})
    with pytest.raises(InvalidArgument, match="deleted"):
        await drain(client, subscription="deleted")


async def moved(east, _):
    [source] = await groups_of(east, "orders")
    await move(east, "orders", group=3 - source)
    return east


async def restored(east, west):
    repository = new_repository()
    await east.receive("orders", subscription="billing", max_messages=1, wait=5)
    await restore(west, repository, await create(east, repository))
    return west


async def promoted(east, west):
    await sync(east, west)
    await west.cluster.promote("orders")
    return west


async def promoted_with_later_batches(east, west):
    await sync(east, west)
    await send(east, "late")
    await sync_without_commit(east, west)
    await west.cluster.promote("orders")
    return west


@pytest.mark.parametrize("options", [{}, {"ordering": "key"}, {"retain": "log"}], ids=str)
@pytest.mark.parametrize("copied", [moved, restored, promoted, promoted_with_later_batches])
def test_a_copy_has_the_filters_and_only_the_wanted_backlog(sites, copied, options):
    async def scenario(east, west):
        await fill(east, **options)
        client = await copied(east, west)
        assert (await client.describe_queue("orders")).unmatched == 2
        await check_still_filters(client)

    sites.run(scenario)


@pytest.mark.parametrize("copied", [moved, restored, promoted, promoted_with_later_batches])
def test_a_copy_goes_on_matching_stored_messages(sites, copied):
    async def scenario(east, west):
        await fill(east, retain="log", ordering="key")
        await send(east, *"abcd")
        with matching_stalled() as stall:
            subscribing = asyncio.create_task(east.subscribe("orders", "late", filter=FILTER, start="earliest"))
            await until_async(lambda: stall.has_stalled)
            subscribing.cancel()
            client = await copied(east, west)
        await send(client, "e")
        await client.subscribe("orders", "late", filter=FILTER)
        await client.subscribe("orders", "later", filter=FILTER, start="earliest")
        for name in "late", "later":
            assert await drain(client, subscription=name) == [*"abcde", "eu", "us"]

    sites.run(scenario)


@pytest.mark.parametrize("copied", [restored, promoted])
def test_a_copy_can_grow(sites, copied):
    async def scenario(east, west):
        await fill(east)
        await copied(east, west)
        await west.update_queue("orders", partitions=3)
        await check_still_filters(west)

    sites.run(scenario)


def test_a_partition_that_is_promoted_without_a_state_has_the_filters(sites):
    async def scenario(east, west):
        await fill(east)
        await sync(east, west)
        await east.update_queue("orders", partitions=3)
        await sync_without_commit(east, west)

    async def promote(west):
        await west.cluster.promote("orders")
        assert len(await groups_of(west, "orders")) == 3
        await check_still_filters(west)

    sites.run(scenario)
    sites.west.kill("w1")
    sites.west.start()
    sites.run(promote, sites.west)


def test_a_new_filter_alone_reaches_a_running_standby(sites):
    async def scenario(east, west):
        await east.create_queue("orders")
        async with following(east, west) as mirror:
            await mirror.caught_up()
            await east.subscribe("orders", "billing", filter=FILTER)
            await mirror.caught_up()
        await west.cluster.promote("orders")
        await send(west, "eu")
        assert await drain(west) == ["eu"]

    sites.run(scenario)


def test_a_grant_on_a_subscription_is_restored():
    repository = new_repository()

    async def save(client):
        await client.create_queue("orders")
        await client.create_user("billing")
        await client.grant("billing", ["receive"], "orders~billing")
        await create(client, repository)

    async def check_restored(client):
        await restore(client, repository, repository.manifest())
        grants = {each.name: each.grants for each in await client.list_users()}
        assert list(grants["billing"]) == [("receive", "orders~billing")]

    for step in save, check_restored:
        with SecuredWorld("n1") as world:
            world.call(step)


async def narrow(client):
    await client.update_subscription("orders", "billing", filter={"type": "order.a.paid"})


async def check_is_narrowed(client):
    await client.subscribe("orders", "billing", filter=FILTER)
    await send(client, *"abcdef")
    assert await drain(client) == ["a", "eu", "us"]


async def promoted_with_new_partitions(east, west):
    await sync(east, west)
    await east.update_queue("orders", partitions=3)
    await sync_without_commit(east, west)
    await west.cluster.promote("orders")
    return west


@pytest.mark.parametrize("copied", [moved, restored, promoted, promoted_with_new_partitions])
def test_a_copy_has_a_changed_filter_and_knows_the_former_one(sites, copied):
    async def scenario(east, west):
        await fill(east)
        await narrow(east)
        client = await copied(east, west)
        await client.update_queue("orders", partitions=4)
        await check_is_narrowed(client)

    sites.run(scenario)


def test_a_change_alone_reaches_a_running_standby(sites):
    async def scenario(east, west):
        await fill(east)
        async with following(east, west) as mirror:
            await mirror.caught_up()
            await narrow(east)
            await mirror.caught_up()
        await west.cluster.promote("orders")
        await check_is_narrowed(west)

    sites.run(scenario)


@pytest.mark.parametrize("copied", [restored, promoted])
def test_a_copy_from_the_middle_of_a_change_finishes_it(sites, monkeypatch, copied):
    change = revisions._change_filter

    async def only_the_first(cluster, queue, behind, target, *, is_new):
        if not is_new:
            raise Busy("the other groups are down")
        await change(cluster, queue, behind[:1], target, is_new=True)

    async def scenario(east, west):
        await fill(east)
        await east.update_queue("orders", partitions=3)
        monkeypatch.setattr(revisions, "_change_filter", only_the_first)
        await narrow(east)
        await copied(east, west)
        monkeypatch.undo()
        await asyncio.sleep(10)
        await check_is_narrowed(west)

    sites.run(scenario)
