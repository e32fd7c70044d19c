"""`keep_last` and `forget_keys` on whole clusters: what a mirror's target takes."""

from unittest.mock import patch

from federation_world import bodies, simulate, take_all
from support.default_retries import RETRY_OPTIONS

from raftq.federation.mirrors.queue_mirror import Mirror

OPTIONS = {"keep_last": 2, "forget_keys": True}


def test_a_mirrors_target_follows_the_options_if_it_is_indexed():
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            for name in "indexed", "q":
                await a.create_queue(name, retain="log", index_keys=True)
                await a.send(name, b"value", key=b"key")
            await b.create_queue("q", retain="log")
            with patch("raftq.federation.mirrors.queue_mirror._check_deletions"):  # As release 0.9.0 has begun it.
                await Mirror(a, b, "q").run(once=True)

            async def mirror_with(**options):
                for name in "indexed", "q":
                    await a.update_queue(name, **options)
                    await Mirror(a, b, name).run(once=True)
                assert (await b.get_queue("q")).options == RETRY_OPTIONS | {"retain": "log"}
                return (await b.get_queue("indexed")).options

            indexed = RETRY_OPTIONS | {"retain": "log", "index_keys": True}
            assert await mirror_with(**OPTIONS) == indexed | OPTIONS
            assert await mirror_with(keep_last=5, forget_keys=False) == indexed | {"keep_last": 5}
            assert await mirror_with(keep_last=None) == indexed
            assert bodies(await take_all(b)) == [b"value"]

    simulate(scenario, members="", outsiders="ab")
