"""Replays, mirrors and audits of queues with filters, on a real node."""

import asyncio
from contextlib import nullcontext
from datetime import UTC, datetime

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from kept_audits import violations
from spark_live import InProcess, live_cluster

import raftq
from raftq.base.batch.returned import marker_for
from raftq.base.reserved_names import RETURNED_HEADER
from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.federation.mirrors.retention_holds import list_holds
from raftq.spark import task_runner as spark_tasks
from raftq.spark.analysis.history import read_history
from raftq.spark.cluster_connection import Connection
from raftq.spark.pipeline.mirror_audit import MirrorReport, audit_mirror
from raftq.spark.pipeline.replay import replay
from raftq.spark.run import audit_with

FILTERS = {"billing": {"n": [1, 4, 7]}, "shipping": {"n": [4, 5]}}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with live_cluster(tmp_path_factory.mktemp("filters")) as running:
        yield running


@pytest.fixture
def no_jvm(monkeypatch):
    monkeypatch.setattr(spark_tasks, "executors", lambda *_: nullcontext(InProcess()))


def add_filters(client, queue):
    for name, wanted in FILTERS.items():
        client.subscribe(queue, name, filter=wanted)
    client.unsubscribe(queue, "default", force=True)


def consume(client, queue, subscription):
    messages = client.receive(queue, subscription=subscription, max_messages=10_000, wait=5)
    client.ack(messages)
    return [int(message.body) for message in messages]


def test_a_live_audit_passes_beyond_the_kept_ranges(tmp_path):
    ledger = tmp_path / "ledger"
    with live_cluster(tmp_path / "data") as own:
        name = own.queue(partitions=1)
        add_filters(own.client, name)
        with raftq.Client(own.url, ledger=ledger) as client:
            for _ in range(7):
                client.send_many(name, [b"0"] * 2_000, headers=[{"n": 0}, {"n": 1}] * 1_000)
                assert len(consume(client, name, "billing")) == 1_000
        report = audit_with(None, url=own.url, ledger=ledger)
    assert violations(report) == []
    [figures] = [audit.figures for audit in report.audits if audit.name == "acknowledged"]
    assert figures["present"] == 14_000


@pytest.mark.usefixtures("no_jvm")
@pytest.mark.parametrize("loses", [False, True])
def test_a_replay_is_verified_against_what_the_target_wants(cluster, loses):
    name = cluster.queue(10, partitions=1, dedup_window=60)
    for _ in range(2):
        cluster.client.send(name, b"10", dedup_id="unwanted twice")
    limit = {"max_messages": 12, "overflow": "drop_oldest"} if loses else {}
    for _ in range(4):
        cluster.fill(name, [1, 2, 7, 7])
    cluster.client.create_queue(f"copy-{name}", partitions=1, dedup_window=60, **limit)
    add_filters(cluster.client, f"copy-{name}")
    report = replay(cluster.url, cluster.url, queues=[name], prefix="copy-", speed="max")
    if loses:
        [mismatch] = report.mismatches
        assert "'billing' discarded or dead-lettered up to 3 replayed" in mismatch
    else:
        assert report.mismatches == []
        assert consume(cluster.client, f"copy-{name}", "shipping") == [4, 5]


def play(cluster, spark, name):
    options = {"prefix": "copy-", "speed": "max", "consumers": 2, "spark": spark}
    return replay(cluster.data, cluster.url, queues=[name], **options)


def test_played_consumers_keep_their_filters(cluster, spark):
    client = cluster.client
    name = cluster.queue(partitions=1)
    add_filters(client, name)
    cluster.fill(name, range(10))
    # In the target, this is a letter that has returned to shipping, and billing passes it over.
    marker = marker_for("shipping", queue=f"copy-{name}", time_us=10**6)
    client.send(name, b"4", headers={"n": 4, RETURNED_HEADER: marker}, timestamp=1)
    assert [consume(client, name, each) for each in FILTERS] == [[1, 4, 7, 4], [4, 5, 4]]
    report = play(cluster, spark, name)
    assert (report.mismatches, report.messages) == ([], 11)
    figures = [(one.messages, one.replayed.attempts, one.assumed) for one in report.subscriptions]
    assert figures == [(3, 3, 0), (3, 3, 0)]
    assert client.describe_queue(f"copy-{name}").filters == FILTERS


@pytest.mark.soak
def test_a_history_has_only_the_filters_of_its_span(cluster, spark):
    client = cluster.client
    name = cluster.queue(partitions=1)
    add_filters(client, name)
    for wanted in {"n": 2}, FILTERS["billing"]:
        cluster.fill(name, range(10))
        consume(client, name, "billing")
        client.update_subscription(name, "billing", filter=wanted)
    since = datetime.now(UTC)
    cluster.fill(name, range(10))
    client.update_subscription(name, "shipping", filter={"n": 3})
    cluster.fill(name, range(10))
    consume(client, name, "shipping")
    with read_history(spark, cluster.data, queues=[name], since=since) as history:
        found = sorted((row.subscription, row["filter"]) for row in history.filters.collect())
    assert found == [("billing", '{"n":[1,4,7]}'), ("shipping", '{"n":[3]}'), ("shipping", '{"n":[4,5]}')]


@pytest.mark.soak
def test_consumers_are_not_played_under_another_filter(cluster, spark):
    client = cluster.client
    name = cluster.queue(partitions=1)
    client.create_queue(f"copy-{name}")
    add_filters(client, name)
    cluster.fill(name, [1])
    consume(client, name, "billing")
    for queue, refusal in (f"copy-{name}", "in its filter"), (name, "with another filter"):
        client.unsubscribe(queue, "billing", force=True)
        client.subscribe(queue, "billing", start="latest")
        cluster.fill(name, [0])
        with pytest.raises(raftq.InvalidArgument, match=refusal):
            play(cluster, spark, name)


@pytest.mark.usefixtures("no_jvm")
def test_a_mirror_copies_unmatched_messages_and_misses_only_wanted_ones(cluster):
    async def mirror():
        async with ClusterClient(cluster.url) as client:
            await Mirror(client, client, name, copy).run(once=True)
            await list_holds(client, name)

    name = cluster.queue(partitions=1)
    copy = f"mirror-{name}"
    add_filters(cluster.client, name)
    cluster.client.update_subscription(name, "billing", filter={"n": 0})
    asyncio.run(mirror())
    assert list(cluster.client.describe_queue(copy).subscriptions) == ["default"]
    add_filters(cluster.client, copy)
    cluster.fill(name, range(10))
    asyncio.run(mirror())
    side = Connection.resolve(cluster.url)
    assert audit_mirror(side, side, name, copy) == MirrorReport(matched=10)
    cluster.client.purge_queue(copy, subscription="billing")
    assert audit_mirror(side, side, name, copy) == MirrorReport(matched=8, undeliverable=2)
