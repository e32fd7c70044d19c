"""`queue_stats` and what `raftq top` shows of it."""

import asyncio
import re

import pytest
from rich.console import Console
from support.server_world import ServerCluster

from raftq import AccessDenied, Client, QueueNotFound
from raftq.broker.server.admin import queue_stats
from raftq.cli.queues.top import ClusterSnapshot, render
from raftq.client.internal.control_requests import ControlRequests
from raftq.embedded import Cluster


async def screen(client, height):
    snapshot = ClusterSnapshot(0, (await client.status())["nodes"], await ControlRequests(client).known_stats())
    console = Console(width=80, color_system=None)
    with console.capture() as captured:
        console.print(render(snapshot, height=height))
    return [" ".join(line.split()) for line in captured.get().splitlines()]


def test_counts_rates_and_unavailable_partitions():
    async def scenario(client):
        assert await client.queue_stats() == []
        with pytest.raises(QueueNotFound):
            await client.queue_stats("jobs")
        await client.create_queue("jobs", partitions=3)
        await client.subscribe("jobs", "audit")
        await client.send_many("jobs", [b"x"] * 30, keys=[b"%d" % key for key in range(30)])
        await client.ack((await client.receive("jobs", max_messages=25))[:10])
        await asyncio.sleep(4)
        (jobs,) = await client.queue_stats("jobs")
        assert (jobs.published, jobs.partitions, jobs.unavailable_partitions) == (30, 3, 0)
        lines = [re.sub(r"\b[34]\.\d+ s", "4 s", line) for line in await screen(client, 24)]
        assert "jobs 20 15 0 0 4 s 20 6 2 1" in lines
        assert "jobs/audit 30 0 0 0 4 s 30 6 0 0" in lines

    async def without_quorum(client):
        await asyncio.sleep(2)
        assert (await client.queue_stats("jobs"))[0].unavailable_partitions == 3
        assert {"!jobs", "n2 DOWN"} <= set(await screen(client, 24))

    with ServerCluster() as world:
        world.carry_out(scenario)
        world.kill("n2")
        world.kill("n3")
        world.carry_out(without_quorum)


def test_dead_letters_include_the_dead_letter_queue():
    async def scenario(client):
        await client.create_queue("failed")
        await client.create_queue("jobs", dead_letter_queue="failed")
        await client.send_many("jobs", [b"x"] * 3)
        await client.nack(await client.receive("jobs", max_messages=3), reject=True)
        await asyncio.sleep(10)
        failed, jobs = await client.queue_stats()
        assert (jobs.dead_letter_queue, jobs.dead_letter_queue_depth) == ("failed", 3)
        assert failed.dead_letter_sources == ("jobs",)
        assert (await client.queue_stats("jobs"))[0].dead_letter_queue_depth == 3
        assert "jobs 0 0 0 3 - 0 0 0 1" in await screen(client, 24)

    with ServerCluster() as world:
        world.carry_out(scenario)


def test_a_user_sees_only_its_queues(tmp_path):
    with Cluster(1, data=tmp_path, admin_password="admin password") as cluster, cluster.client() as admin:
        for name in ("orders", "salaries"):
            admin.create_queue(name)
        admin.update_queue("orders", dead_letter_queue="salaries")
        admin.create_queue("bonuses", dead_letter_queue="orders")
        admin.create_user("shop", password="shop password")
        admin.grant("shop", ["send"], queues="orders")
        with Client(cluster.url, user="shop", password="shop password") as shop:
            assert [each.name for each in shop.queue_stats()] == ["orders"]
            [orders] = shop.queue_stats("orders")
            assert (orders.dead_letter_queue_depth, orders.dead_letter_sources) == (None, None)
            with pytest.raises(AccessDenied):
                shop.queue_stats("salaries")


@pytest.mark.parametrize("limit", ["PAGE_PARTITIONS", "GROUP_COST_MAX"])
def test_pages_hold_every_queue_once(world, monkeypatch, limit):
    async def scenario(client):
        for name in "gfedcba":
            await client.create_queue(name, partitions=2)
        found = await client.queue_stats()
        assert [each.name for each in found] == list("abcdefg")
        assert not any(each.unavailable_partitions for each in found)
        lines = await screen(client, 12)
        assert len(lines) == 12
        assert lines[-1].startswith("4 more")

    monkeypatch.setattr(queue_stats, limit, 3)
    world.carry_out(scenario)
