"""Versions of keys reach another cluster whole, or the copy is refused."""

import pytest
from federation_world import bodies, numbered, simulate

import raftq
from raftq.base.placement.partitioner import partition_for
from raftq.client import partitions
from raftq.copies.standby.standby_mirror import StandbyMirror
from raftq.federation.mirrors.queue_mirror import Mirror


async def fill(client, a):
    await client.create_queue("q", clusters=["a"], retain="log", index_keys=True)
    await client.send_many("q", [b"1", b"2"], keys=[b"old", b"new"])
    await a.trim("q", before=1)


async def check(client):
    assert await client.read_key("q", b"old") == raftq.KeyHistory([], 0)
    found = await client.read_key("q", b"new")
    assert ([each.body for each in found.messages], found.version) == ([b"2"], 1)


def test_standbys_and_exact_moves_keep_versions_and_splits_and_mirrors_refuse():
    async def scenario(world, client):
        async with world.direct("a") as a, world.direct("b") as b, world.direct("c") as c:
            await fill(client, a)
            for options in {"index_keys": True}, {"dead_letter_queue": "q"}:
                with pytest.raises(raftq.InvalidArgument, match="cannot be split"):
                    await client.create_queue("split", clusters=["a", "b"], **options)
            with pytest.raises(raftq.InvalidArgument, match="would lose versions"):
                await Mirror(a, b, "q").run(once=True)
            await client.move_queue("q", to="b")
            await check(b)
            await StandbyMirror(b, c, "q").run(once=True)
            await c.cluster.promote("q")
            await check(c)

    simulate(scenario)


def test_a_mirror_that_does_not_check_keys_stops_at_a_foreign_one_and_loses_nothing(monkeypatch):
    keys = numbered(20)
    own = [key for key in keys if partition_for(key, 2) == 0]
    # The target's node must notice it by itself.
    monkeypatch.setattr(partitions, "partition_for", lambda _key, _count: 0)

    async def scenario(world, _client):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", retain="log")
            for some in (own, keys, own):
                await a.send_many("q", some, keys=some)
            await a.update_queue("q", partitions=2)
            await b.create_queue("q", retain="log", index_keys=True, partitions=2)
            for _ in range(2):
                with pytest.raises(raftq.InvalidArgument, match="without index_keys"):
                    await Mirror(a, b, "q").run()
            copied = [each.body async for each in b.reader("q", partition="all", follow=False)]
            assert copied == own
            for key in own:
                assert bodies((await b.read_key("q", key)).messages) == [key]
            with pytest.raises(raftq.QueueNotEmpty, match="mirror"):
                await a.trim("q", before=len(own) + 1, partition=0)

    simulate(scenario, members="", outsiders="ab")
