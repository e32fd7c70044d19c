"""Queue metrics and alert rules, on whole nodes in virtual time."""

import asyncio
import re
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from prometheus_client import generate_latest
from scraping import Scraper
from support.server_world import SHORT_LOGS, ServerCluster
from support.waiting import until_async

from raftq.archive.progress_metrics import ArchiveCollector, ArchiveStats
from raftq.broker.metadata import CreateQueue, PartitionReady, encode
from raftq.broker.queue.commands import encode_configure
from raftq.broker.queue.config import QueueConfig
from raftq.broker.server.stats import queue_metrics
from raftq.copies.standby.mirror_metrics import StandbyCollector
from raftq.copies.standby.mirror_progress import StandbyProgress
from raftq.embedded.admin_port import metrics_page
from raftq.gateway.metrics import GatewayMetrics
from raftq.log.machine import Meta
from raftq.worker.admin import WorkerCollector
from raftq.worker.health import WorkerHealth
from raftq.worker.shutdown import ShutdownDeadline

ROOT = Path(__file__).resolve().parents[3]
ALERTS = ROOT / "deploy/prometheus/alerts.yml"


async def fill(client):
    await client.create_queue("jobs", partitions=6, visibility_timeout=600)
    await client.subscribe("jobs", "audit")
    await client.send("jobs", b"later", delay=3_600)
    await asyncio.sleep(5)
    await client.send_many("jobs", [b"x"] * 30, keys=[b"%d" % key for key in range(30)])
    messages = await client.receive("jobs", max_messages=20)
    await client.ack(messages[:5])
    await client.nack(messages[5:7], reject=True)
    await asyncio.sleep(4)


def test_keys_and_removed_messages_are_counted():
    async def scenario(client):
        await client.create_queue("plain")
        await client.create_queue("log", index_keys=True, keep_last=1, partitions=2)
        keys = [b"%d" % number for number in range(10)]
        await client.send_many("log", [b"x"] * 30, keys=keys * 3)
        await client.delete_key("log", b"0")

        async def is_compacted():
            await scraper.scrape()
            return scraper.total("queue_keep_last_lag") == 0

        await until_async(is_compacted, every=0.5)
        described = await client.describe_queue("log")
        assert described.key_count == scraper.total("queue_keys") == 10
        most_keys = max(partition.keys for partition in described.partitions)
        assert max(scraper.values("queue_key_limit_ratio")) == most_keys / 10_000_000
        assert sum(partition.removed for partition in described.partitions) == 21
        assert scraper.total("queue_retained_messages") == 9
        assert scraper.total("queue_retained_bytes") == 18
        assert scraper.values("queue_unused") == [1]
        assert (await client.describe_queue("plain")).key_count is None

    with ServerCluster("n1") as world:
        scraper = Scraper(world)
        world.carry_out(scenario)


def test_sums_over_nodes_count_everything_once_also_after_a_failover():
    gauges = {"depth": 24, "ready": 10, "in_flight": 13, "delayed": 1, "dead": 2}
    others = {"consumers": 1, "delivered_total": 20, "settled_total": 5}

    async def scenario(client):
        await fill(client)
        for _ in range(2):
            await scraper.scrape()
            for name, value in (gauges | others).items():
                assert scraper.total(f"queue_{name}", subscription="default") == value, name
        assert scraper.total("queue_published_total", queue="jobs") == 31
        assert 3.9 <= max(scraper.values("queue_oldest_message_age_seconds")) < 5
        assert scraper.total("group_under_replicated") == 0
        for name in ("commit_duration", "disk_sync_duration", "delivery_latency"):
            assert 0 < scraper.total(f"{name}_seconds_sum") < scraper.total(f"{name}_seconds_count")

    async def after_failover(_client):
        await asyncio.sleep(2)
        await scraper.scrape()
        assert scraper.total("queue_depth", subscription="audit") == 31
        assert scraper.total("queue_partitions") == 6
        assert scraper.total("group_under_replicated") == 4

    with ServerCluster() as world:
        scraper = Scraper(world)
        world.carry_out(scenario)
        world.kill(world.leader(1))
        world.carry_out(after_failover)


def test_a_pause_and_a_limit_are_reported():
    async def scenario(client):
        async def gauges():
            await scraper.scrape()
            names = ("ready", "deliverable", "paused", "delivery_limit_reached")
            return [scraper.total(f"queue_{name}", queue="q") for name in names]

        await client.create_queue("q", max_in_flight=2)
        await client.send_many("q", [b"x"] * 5)
        assert await gauges() == [5, 2, 0, 0]
        await client.receive("q", max_messages=5)
        assert await gauges() == [3, 0, 0, 1]
        await client.pause_queue("q")
        assert await gauges() == [3, 0, 1, 0]

    with ServerCluster("n1") as world:
        scraper = Scraper(world)
        world.carry_out(scenario)


def test_queues_and_subscriptions_beyond_the_limits_share_a_label():
    async def scenario(client):
        for name in "abc":
            await client.create_queue(name)
            await client.send(name, b"x")
        for number in range(20):
            await client.subscribe("a", f"s{number}")
            await client.receive("a", subscription=f"s{number}")
        await scraper.scrape()
        assert len(scraper.values("queue_depth")) == queue_metrics.SUBSCRIPTIONS_MAX + 2
        assert scraper.total("queue_depth") == 23
        assert scraper.total("queue_delivered_total") == 20
        await client.delete_queue("a", force=True)
        await scraper.scrape()
        assert 'queue="a"' not in scraper.texts[0]
        assert scraper.total("queue_published_total", queue="__other__") == 2

    with ServerCluster("n1", tuning=replace(SHORT_LOGS, metrics_max_queues=1)) as world:
        scraper = Scraper(world)
        world.carry_out(scenario)


def test_a_scrape_of_ten_thousand_queues_yields_to_the_event_loop(monkeypatch):
    sample_queue, slices = queue_metrics.sample_queue, [0]

    def counted(*arguments):
        slices[-1] += 1
        return sample_queue(*arguments)

    async def scenario(_client):
        page = metrics_page(world.nodes["n1"])
        scrape = page()
        assert page() is scrape
        while not scrape.done():
            slices.append(0)
            await asyncio.sleep(0)
        assert scrape.result().body.count(b"raftq_queue_depth{") == 1_001

    monkeypatch.setattr(queue_metrics, "sample_queue", counted)
    with ServerCluster("n1") as world:
        world.leader(1)
        metadata, queues = (world.group("n1", number).machine for number in (0, 1))
        meta = Meta(1, 1, 1, 0)
        for number in range(1, 10_001):
            metadata.apply(meta, encode(CreateQueue(name=f"q{number}", config={})), b"")
            queues.apply(meta, encode_configure(number, 0, 1, QueueConfig()), b"")
            metadata.apply(meta, encode(PartitionReady(queue=number, partition=0, version=1)), b"")
        world.carry_out(scenario)
    assert sum(slices) == 1_000  # The others are unused and have no labels.
    assert max(slices) <= 100


@pytest.fixture(scope="module")
def page():
    with ServerCluster("n1") as world:
        scraper = Scraper(world)
        world.carry_out(fill)
        world.carry_out(lambda _: scraper.scrape())
    return scraper.texts[0]


@pytest.mark.parametrize("path", [ALERTS, ROOT / "docs/operating/monitoring.md"])
def test_every_metric_that_is_mentioned_exists(page, path):
    page += generate_latest(ArchiveCollector(ArchiveStats(int))).decode()
    page += generate_latest(StandbyCollector(StandbyProgress(int))).decode()
    page += generate_latest(GatewayMetrics().registry).decode()
    page += generate_latest(WorkerCollector(WorkerHealth([], 1, ShutdownDeadline(0)))).decode()
    names = re.compile(r"raftq_\w+")
    assert set(names.findall(path.read_text())) - set(names.findall(page)) == set()


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool, from Prometheus")
@pytest.mark.parametrize(
    "command",
    [
        ("check", "metrics"),
        ("check", "rules", ALERTS),
        ("test", "rules", ROOT / "tests/base/observability/alerts_test.yml"),
    ],
    ids=lambda command: " ".join(command[:2]),
)
def test_promtool(page, command):
    subprocess.run(["promtool", *command], input=page, text=True, check=True)


def test_each_users_earliest_token_expiry_is_reported():
    async def expiries():
        await scraper.scrape()
        return scraper.values("token_expiry_timestamp_seconds", user="shop")

    async def scenario(client):
        await client.create_queue("jobs")
        await client.create_user("shop", staged=True)
        await client.create_token("shop")
        old = await client.create_token("shop", expires_in=3_600)
        new = await client.create_token("shop", expires_in=86_400)
        assert await expiries() == [old.expires_at]
        await client.revoke_token(old.id)
        assert await expiries() == [new.expires_at]

    with ServerCluster("n1") as world:
        scraper = Scraper(world)
        world.carry_out(scenario)
