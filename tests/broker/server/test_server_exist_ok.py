"""`create_queue(exist_ok=True)` after updates, under races and with users."""

import asyncio

import pytest
from support.secured_world import SecuredWorld

from raftq import AccessDenied, InvalidArgument, QueueExists
from raftq.base.queue_options import OPTIONS


@pytest.fixture(scope="module")
def world():
    with SecuredWorld(groups=2) as world:
        yield world
        assert world.failures == []


def warnings(caplog):
    return [each.getMessage() for each in caplog.records if each.name == "raftq.client"]


def test_an_updated_queue_is_kept_and_the_given_options_that_differ_are_logged(world, caplog):
    async def scenario(client):
        options = {"backoff": "1s", "delivery_limit": 3}
        await client.create_queue("mails", exist_ok=True, **options)
        updated = await client.update_queue("mails", visibility_timeout=60, delivery_limit=None)
        assert await client.create_queue("mails", exist_ok=True, **options) == updated
        with pytest.raises(QueueExists):
            await client.create_queue("mails", **options)
        for bad in {"exist_ok": "no"}, {"exist_ok": True, "partitions": -1}:
            with pytest.raises(InvalidArgument):
                await client.create_queue("mails", **bad)

    world.call(scenario)
    assert warnings(caplog) == ["queue 'mails' exists and is used as it is: delivery_limit is None, not 3"]


def test_a_plain_queue_is_not_accepted_for_an_encrypted_one(world):
    async def scenario(client):
        await client.create_queue("plain")
        with pytest.raises(QueueExists, match="is not encrypted"):
            await client.create_queue("plain", exist_ok=True, encrypted=True)
        await client.create_queue("secret", encrypted=True, delivery_limit=2)
        assert await client.create_queue("secret", exist_ok=True, encrypted=True)

    world.call(scenario)


LOG = {"retain": "log"}
INDEXED = {"index_keys": True}


@pytest.mark.parametrize(
    ("present", "given", "text"),
    [
        ({}, LOG, "is no log"),
        ({}, {"retain_seconds": "7d"}, "is no log"),
        ({}, {"retain_bytes": "1GB"}, "is no log"),
        (INDEXED, INDEXED | {"keep_last": 1}, "is no log"),
        (LOG, {"retain": "until-settled"}, "is a log"),
        ({}, {"ordering": "Key"}, "ordering is 'arrival', not 'key'"),
        ({"ordering": "key"}, {"ordering": None}, "ordering is 'key'"),
        ({"priorities": 3}, {"priorities": 5}, "priorities is 3, not 5"),
        ({"priorities": 3}, {"priorities": 1}, "priorities is 3, not 1"),
        ({}, INDEXED, "index_keys"),
        (INDEXED, {"index_keys": False}, "index_keys"),
        ({"encrypted": True}, {"encrypted": False}, "is encrypted"),
        ({}, {"dedup_window": "1h"}, "has no dedup_window"),
        ({"dedup_window": "1h"}, {"dedup_window": 0}, "has a dedup_window"),
    ],
)
def test_a_queue_of_another_kind_is_refused(world, present, given, text):
    async def scenario(client):
        made = await client.create_queue("kind", **present)
        with pytest.raises(QueueExists, match=text):
            await client.create_queue("kind", exist_ok=True, **given)
        assert await client.create_queue("kind", exist_ok=True) == made
        await client.delete_queue("kind")

    world.call(scenario)


def test_amounts_may_differ(world):
    async def scenario(client):
        made = await client.create_queue("amounts", retain_seconds="1d", dedup_window="1h", partitions=2)
        for given in LOG, {"retain_bytes": "1GB"}, {"retain_seconds": None}, {"dedup_window": 5, "partitions": 3}:
            assert await client.create_queue("amounts", exist_ok=True, **given) == made

    world.call(scenario)


@pytest.mark.parametrize(
    "options",
    [
        {name: each.default for name, each in OPTIONS.items() if name != "protected"},
        {"delivery_rate": "600/m", "delivery_rate_per_key": 0.5, "max_bytes": "1MiB"},
        {"delivery_limit": None, "backoff": "100ms", "audit_retention": None, "labels": {"a": "b"}},
        {"min_partitions": 2, "max_partitions": 2, "compression": "ZSTD", "ordering": None},
    ],
)
def test_another_spelling_is_no_difference(world, caplog, options):
    async def scenario(client):
        await client.create_queue("same", **options)
        await client.update_queue("same", protected=True, paused=True)
        assert (await client.create_queue("same", exist_ok=True, **options)).options["paused"]
        await client.update_queue("same", protected=False)
        await client.delete_queue("same")

    world.call(scenario)
    assert warnings(caplog) == []


def test_concurrent_calls_return_the_same_open_queue(world):
    async def scenario(client):
        calls = (client.create_queue("raced", exist_ok=True, partitions=n) for n in (1, 2, 3))
        return await asyncio.gather(*calls)

    made = world.call(scenario)
    assert {(each.id, each.state) for each in made} == {(made[0].id, "active")}


def test_a_queue_that_is_deleted_during_the_call_is_created(world):
    async def scenario(client):
        async def delete_first(name, get=client.get_queue):
            async with world.client() as other:
                await other.delete_queue(name)
            return await get(name)

        await client.create_queue("gone")
        client.get_queue = delete_first
        return await client.create_queue("gone", exist_ok=True, partitions=2)

    assert world.call(scenario).partitions == 2


def test_only_a_missing_or_hidden_queue_needs_the_manage_permission(world):
    async def scenario(client):
        assert (await client.create_queue("shop-orders", exist_ok=True)).name == "shop-orders"
        for name in "shop-missing", "payroll":
            with pytest.raises(AccessDenied, match="manage"):
                await client.create_queue(name, exist_ok=True)

    world.add_user("shop", send="shop-*")
    world.call(lambda admin: admin.create_queue("shop-orders"))
    world.call(lambda admin: admin.create_queue("payroll"))
    world.call(scenario, "shop")
