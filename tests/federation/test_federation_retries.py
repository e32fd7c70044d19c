"""Mirrors, moves and split queues keep a queue's retries, as far as each cluster's feature level can store them."""

import pytest
from federation_world import simulate
from support.default_retries import RETRY_CONFIG

from raftq.broker.server.context import NodeConfig
from raftq.federation.mirrors.queue_mirror import Mirror

OLD = {"delivery_limit": 5, "backoff": None}
LEVELS = pytest.mark.parametrize(
    ("level", "expected"), [(10, RETRY_CONFIG), (9, {"backoff_us": 500_000, "delivery_limit": 70})]
)


@pytest.fixture(autouse=True)
def level_of_b(level, monkeypatch):
    """Hold only the cluster "b" at the test's level."""

    def config(name, *arguments, **options):
        return NodeConfig(name, *arguments, **options, **{"max_feature_level": level} if name == "b" else {})

    monkeypatch.setattr("federation_world.NodeConfig", config)


@LEVELS
def test_a_mirror_keeps_and_follows_the_retries(expected):
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            for name, options, config in ("new", {}, expected), ("old", OLD, {}):
                await a.create_queue(name, **options)
                await Mirror(a, b, name).run(once=True)
                assert (await b.get_queue(name)).config == config
            await a.update_queue("new", backoff=2, max_backoff=60)
            await Mirror(a, b, "new").run(once=True)
            assert (await b.get_queue("new")).config == expected | {"backoff_us": 2_000_000}

    simulate(scenario, members="", outsiders="ab")


@LEVELS
def test_a_move_keeps_the_retries(
    expected,
):
    async def scenario(_, client):
        for name, options, config in ("new", {}, expected), ("old", OLD, {}):
            await client.create_queue(name, clusters=["a"], **options)
            await client.send(name, b"order")
            await client.move_queue(name, "b")
            assert (await client.get_queue(name)).config == config
            assert [each.body for each in await client.receive(name, wait=5)] == [b"order"]

    simulate(scenario, members="ab")


@LEVELS
def test_a_split_queue_can_be_declared_again(expected):
    async def scenario(world, client):
        for exist_ok in True, False, True:
            await client.create_queue("q", clusters=["a", "b"], exist_ok=exist_ok)
        async with world.direct("b") as b:
            assert (await b.get_queue("q")).config == expected

    simulate(scenario, members="ab")
