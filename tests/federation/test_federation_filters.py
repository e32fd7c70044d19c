"""Filters that a direct client adds to a federation's member, or to a mirror's target."""

import asyncio

import pytest
from federation_world import audit, numbered, simulate, take_all

import raftq
from raftq.broker.queue.administration import undelivered
from raftq.broker.queue.producing import filtering
from raftq.federation.mirrors.queue_mirror import Mirror


def test_the_cluster_with_the_record_refuses_a_filter_on_its_part():
    async def scenario(world, client):
        await client.add_cluster("home", world.url("home"))
        await client.create_queue("q", clusters=["home", "a"])
        await client.create_queue("namesake", clusters=["a"])
        async with world.direct("home") as home:
            with pytest.raises(raftq.InvalidArgument, match="is in a federation"):
                await home.subscribe("q", "billing", filter={"n": 1})
            await home.create_queue("namesake")
            await home.subscribe("namesake", "billing", filter={"n": 1})
        await client.send_many("q", numbered(4))
        await client.subscribe("q", "billing")
        assert len(await take_all(client, subscription="billing")) == 4

    simulate(scenario, members="a")


@pytest.mark.parametrize("page_ranges", [3, 2_000])
@pytest.mark.parametrize("ending", ["acked", "purged", "expired"])
def test_a_lost_copy_is_not_matched_beyond_the_kept_ranges(ending, page_ranges, monkeypatch):
    monkeypatch.setattr(filtering, "KEPT_RANGES", 4)
    monkeypatch.setattr(undelivered, "_PAGE_RANGES", page_ranges)

    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", partitions=1, retain="log")
            await Mirror(a, b, "q").run(once=True)
            for name in "xy":
                await b.subscribe("q", name, filter={"type": name})
            await b.unsubscribe("q", "default")
            for _ in range(4):
                headers = [{"type": name} for name in "xyz" * 5]
                await a.send_many("q", numbered(15), headers=headers, ttl=30)
                await Mirror(a, b, "q").run(once=True)
                assert len(await take_all(b, subscription="y")) == 5
            if ending == "acked":
                await take_all(b, subscription="x")
            elif ending == "purged":
                await b.purge_queue("q", subscription="x")
            else:
                await asyncio.sleep(40)
            found = await audit(a, b)
            if ending == "acked":
                assert found == {"matched": 60}
            else:
                known = "expired" if ending == "expired" else "undeliverable"
                assert found == {"matched": 40, known: 8, "unverified": 12}

    simulate(scenario, members="", outsiders="ab")


@pytest.mark.parametrize("kept_ranges", [4, 4_096])
@pytest.mark.parametrize("delay", [0, 600])
def test_a_cancelled_message_whose_copy_nobody_wants_is_no_fault(delay, kept_ranges, monkeypatch):
    monkeypatch.setattr(filtering, "KEPT_RANGES", kept_ranges)
    monkeypatch.setattr(undelivered, "_PAGE_RANGES", 3)

    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", partitions=1, retain="log")
            await Mirror(a, b, "q").run(once=True)
            await b.subscribe("q", "x", filter={"type": "x"})
            await b.unsubscribe("q", "default")
            headers = [{"type": name} for name in "xz" * 5]
            oldest = await a.send("q", b"unwanted", delay=delay)
            for _ in range(4):
                await a.send_many("q", numbered(10), headers=headers)
                await Mirror(a, b, "q").run(once=True)
                await take_all(b, subscription="x")
            newest = await a.send_many("q", numbered(2), headers=headers[:2], delay=delay)
            await Mirror(a, b, "q").run(once=True)
            assert await a.cancel("q", [oldest, *newest], ready=True) == 3
            assert (await audit(a, b))["behind"] == 1
            await Mirror(a, b, "q").run(once=True)
            expected = {"matched": 42, "unverified": 1} if kept_ranges == 4 else {"matched": 43}
            assert await audit(a, b) == expected

    simulate(scenario, members="", outsiders="ab")
