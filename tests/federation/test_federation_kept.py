"""A queue with kept files and folded state is moved and mirrored to another cluster."""

import asyncio
from dataclasses import replace

import pytest
from federation_world import FORGETFUL, bodies, simulate, take_all

from raftq.errors import Busy, OffsetOutOfRange
from raftq.federation.mirrors.mirror import Mirror

TUNING = replace(FORGETFUL, live_batches=10)


def group_of(world, cluster):
    return world.nodes[world.hosts[cluster][0]].host.groups[1]


async def churn(client):
    for _ in range(30):
        await client.send("q", bytes(2_000))
        await client.ack(await client.receive("q", wait=5))
    await asyncio.sleep(5)


async def age(world, client, **options):
    await client.create_queue("q", audit_retention=0, **options)
    await client.send("q", b"old")
    await client.nack(await client.receive("q", wait=5), reject=True)
    await churn(client)
    group = group_of(world, "a")
    assert group.log.kept.stored_bytes
    assert all(each.bounds.is_folded for each in group.machine._state.partitions.values())


async def check_dead_letter(client):
    await client.redrive("q")
    assert bodies(await take_all(client)) == [b"old"]


def test_a_queue_with_kept_files_moves_and_its_source_frees_them():
    async def scenario(world, client):
        await age(world, client, clusters=["a"])
        await client.move_queue("q", "b")
        await churn(client)
        assert group_of(world, "b").log.kept.stored_bytes
        assert not group_of(world, "a").log.kept.stored_bytes
        await check_dead_letter(client)

    simulate(scenario, members="ab", tuning=TUNING)


def test_a_log_with_removals_moves():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], retain="log", index_keys=True, partitions=1)
        await client.send_many("q", [b"removed", b"kept"], keys=[b"a", b"b"])
        async with world.direct("a") as direct:
            await direct.delete_key("q", b"a")
        await client.move_queue("q", "b")
        [moved] = group_of(world, "b").machine._state.partitions.values()
        assert list(moved.bounds.removed) == [(0, 1)]
        assert bodies(await take_all(client)) == [b"kept"]

    simulate(scenario, members="ab", tuning=TUNING)


def test_a_mirror_skips_folded_messages_and_holds_later_ones():
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await age(world, a)
            await Mirror(a, b, "q").run(once=True)
            assert bodies(await take_all(b))[0] == b"old"
            await churn(a)
            await Mirror(a, b, "q").run(once=True)
            assert len(await take_all(b)) == 30

    simulate(scenario, members="", outsiders="ab", tuning=TUNING)


class Interrupted(Mirror):
    async def _on_gap(self, *_):
        raise Busy("interrupted")


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_mirror_resumes_its_first_pass_while_it_has_its_hold(is_removed):
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await age(world, a)
            with pytest.raises(Busy):
                await Interrupted(a, b, "q").run(once=True)
            assert bodies(await take_all(b)) == [b"old"]
            await a.send("q", b"new")
            if is_removed:
                await Mirror(a, b, "q").remove()
                with pytest.raises(OffsetOutOfRange):
                    await Mirror(a, b, "q").run(once=True)
            await Mirror(a, b, "q", allow_gaps=is_removed).run(once=True)
            assert bodies(await take_all(b))[-1] == b"new"
            assert "raftq-first-pass" not in (cursors := await b.cursors("q"))
            assert ("raftq-mirrored-from" in cursors) != is_removed

    simulate(scenario, members="", outsiders="ab", tuning=TUNING)


def test_a_mirror_of_a_split_log_fits_in_the_same_retain_bytes():
    async def contents(client):
        reader = client.reader("q", follow=False)
        return [(each.key, each.body, each.headers) async for each in reader]

    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", index_keys=True, compression="zstd", retain_bytes=10_000, audit_retention=0)
            await a.send_many(
                "q",
                [b"event %d " % number * 20 for number in range(100)],
                keys=[b"%d" % number for number in range(100)],
                headers=[{"number": number} for number in range(100)],
            )
            await a.delete_key("q", b"50")
            await asyncio.sleep(5)
            assert group_of(world, "a").log.kept.stored_bytes > 20_000
            await Mirror(a, b, "q").run(once=True)
            await asyncio.sleep(3)
            assert len(await contents(b)) == 99
            assert await contents(b) == await contents(a)

    tuning = replace(TUNING, erase_within_us=2_000_000, expire_us=1_000_000)
    simulate(scenario, members="", outsiders="ab", tuning=tuning)


@pytest.mark.parametrize(("compression", "limit"), [("none", 9_000), ("zstd", 3_500)])
def test_a_mirror_of_a_compacted_log_fits_in_the_same_retain_bytes(compression, limit):
    async def keys_of(client):
        await asyncio.sleep(3)
        return [each.key async for each in client.reader("q", follow=False)]

    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", index_keys=True, keep_last=1, compression=compression, retain_bytes=limit)
            keys = [b"busy" if number % 5 in (1, 4) else b"%d" % number for number in range(200)]
            await a.send_many("q", [b"value" * 10] * 200, keys=keys)
            retained = await keys_of(a)
            assert len(retained) == 121
            await Mirror(a, b, "q").run(once=True)
            assert await keys_of(b) == retained
            await b.update_queue("q", retain_bytes=limit // 2)
            assert 50 < len(await keys_of(b)) < 100

    simulate(scenario, members="", outsiders="ab", tuning=replace(TUNING, expire_us=1_000_000))
