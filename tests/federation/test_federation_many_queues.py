"""Creating, listing, draining and deleting queues cost the same beside many others."""

import cProfile
import pstats
from unittest.mock import patch

import pytest
from federation_world import simulate, simulated

from raftq.base.task_groups import at_most
from raftq.base.wire import operations as ops
from raftq.federation.clusters import load_estimate
from raftq.gateway.clients import queue_names

ADDED = 200


async def add_queues(client, names, cluster, **options):
    options |= {"clusters": [cluster], "partitions": 1}
    await at_most(50, (client.create_queue(name, **options) for name in names))


async def calls_of(work):
    """Python calls in the clients and all nodes."""
    with cProfile.Profile() as profile:
        await work
    return pstats.Stats(profile).total_calls


def test_no_work_grows_with_idle_queues():
    async def scenario(world, client):
        async def create():
            client._registry.estimates.clear()
            await client.create_queue("new", partitions=1)

        works = {
            "create": create,
            "page": lambda: queue_names(direct, limit=3),
            "federated page": lambda: queue_names(client, limit=3),
            "sources": lambda: queue_names(client, dead_letter_queue="new"),
            "move": lambda: client.move_queue("new", "a"),
            "move back": lambda: client.move_queue("new", "b"),
            "delete": lambda: client.delete_queue("new"),
        }

        async def costs():
            rounds = [{n: await calls_of(work()) for n, work in works.items()} for _ in range(3)]
            return {name: min(each[name] for each in rounds) for name in works}

        async with world.direct("a") as direct:
            await add_queues(client, "vwxyz", "a")
            few = await costs()
            await add_queues(client, map(str, range(ADDED)), "a")
            many = await costs()
        assert all(many[name] < 1.1 * few[name] + 2 * ADDED for name in few), f"{few} {many}"

    simulate(scenario, members="ab")


@simulated
async def test_a_drain_lists_the_queues_once_for_each_level_of_dead_letter_queues(world, client):
    await add_queues(client, ["dead"], "a")
    await add_queues(client, "wxyz", "a", dead_letter_queue="dead")
    registry = client._registry
    with patch.object(registry, "list_queues", wraps=registry.list_queues) as listing:
        moved = await client.drain_cluster("a")
    assert (list(moved), listing.call_count) == ([*"wxyz", "dead"], 3)
    assert set(moved.values()) == {"b", "c"}


def test_placement_counts_backlogs_and_reuses_costly_statistics(monkeypatch):
    async def scenario(world, client):
        await add_queues(client, "pqrs", "a")
        await add_queues(client, "tuvw", "b")
        for name in "pqrs":
            await client.send(name, bytes(400_000))
        for name in "tuvw":
            await client.send(name, b"")
        with patch.object(load_estimate, "traffic_of", wraps=load_estimate.traffic_of) as survey:
            made = [await client.create_queue(name, partitions=1) for name in "1234"]
        assert [each.clusters[0] for each in made] == list("bbab")
        assert survey.call_count == 2

    monkeypatch.setattr(load_estimate, "_QUEUES_PER_USE", 1)
    simulate(scenario, members="ab")


@pytest.mark.parametrize("kind", ["plain", "shards"])
def test_names_are_listed_in_order(kind, monkeypatch):
    async def scenario(world, client):
        for name in "ab" if "shards" in kind else "":
            await client.add_shard(name)
        await add_queues(client, ["r", "q3", "dead", "gone"], "a")
        assert await queue_names(client, limit=2) == ["dead", "gone"]
        await client.delete_queue("gone")
        await add_queues(client, ["q2", "q", "q1"], "b", dead_letter_queue="dead")
        async with world.direct("b") as direct:
            await direct.create_queue("own", dead_letter_queue="dead")
            assert await queue_names(direct, after="dead", limit=3) == ["own", "q", "q1"]
        assert await queue_names(client) == ["dead", "q", "q1", "q2", "q3", "r"]
        assert await queue_names(client, prefix="q", after="q1") == ["q2", "q3"]
        assert await queue_names(client, dead_letter_queue="dead", limit=2) == ["q", "q1"]
        assert await queue_names(client, prefix="q" * 999) == []
        assert await queue_names(client, after="qé" * 999) == ["r"]

    monkeypatch.setattr(ops, "NAMES_MAX", 2)
    simulate(scenario, members="ab")
