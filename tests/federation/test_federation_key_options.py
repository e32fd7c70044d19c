"""`keep_last` and `forget_keys` on whole clusters: their feature level, and what a mirror's target takes."""

import asyncio

import pytest
from federation_world import bodies, simulate, take_all

import raftq
from raftq.base import levels
from raftq.federation.mirrors.mirror import Mirror

OPTIONS = {"keep_last": 2, "forget_keys": True}


def test_the_options_are_refused_below_their_level():
    async def scenario(world, _):
        async with world.direct("a") as a:
            await a.create_queue("old", index_keys=True)
            for name, value in OPTIONS.items():
                with pytest.raises(raftq.UnsupportedVersion):
                    await a.create_queue("new", index_keys=True, **{name: value})
                with pytest.raises(raftq.UnsupportedVersion):
                    await a.update_queue("old", **{name: value})
            assert (await a.get_queue("old")).options == {"index_keys": True}

    simulate(scenario, members="", outsiders="a", max_feature_level=levels.REMOVAL.level - 1)


def test_a_mirrors_target_follows_the_options_if_it_is_indexed():
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            for name in "indexed", "q":
                await a.create_queue(name, retain="log", index_keys=True)
                await a.send(name, b"value", key=b"key")
            await b.create_queue("q", retain="log")

            async def mirror_with(**options):
                for name in "indexed", "q":
                    await a.update_queue(name, **options)
                    await Mirror(a, b, name).run(once=True)
                assert (await b.get_queue("q")).options == {"retain": "log"}
                return (await b.get_queue("indexed")).options

            indexed = {"retain": "log", "index_keys": True}
            assert await mirror_with(**OPTIONS) == indexed | OPTIONS
            assert await mirror_with(keep_last=5, forget_keys=False) == indexed | {"keep_last": 5}
            assert await mirror_with(keep_last=None) == indexed
            assert bodies(await take_all(b)) == [b"value"]

    simulate(scenario, members="", outsiders="ab")


def test_a_mirror_goes_on_into_a_cluster_below_their_level(caplog):
    async def scenario(world, _):
        async def restart(host, **config):
            world.config.update(config)
            world.power_loss(host)
            world.start(host)
            await asyncio.sleep(3)

        await restart("a", max_feature_level=levels.REMOVAL.level)
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", retain="log", index_keys=True, forget_keys=True)
            for change in {}, OPTIONS:
                await a.update_queue("q", retain="log", **change)
                await a.send("q", b"value", key=b"key")
                await Mirror(a, b, "q").run(once=True)
            assert bodies(await take_all(b)) == [b"value"] * 2
            await restart("b")
            await Mirror(a, b, "q").run(once=True)
            assert (await b.get_queue("q")).options == (await a.get_queue("q")).options

    simulate(scenario, members="", outsiders="ab", max_feature_level=levels.REMOVAL.level - 1)
    assert "only once its cluster has feature level 6" in caplog.text
