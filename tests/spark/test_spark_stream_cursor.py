"""A stream's option `cursor`. Most tests call the reader as Spark does; the last ones run Spark."""

import json
import re
from contextlib import ExitStack
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
from support.waiting import until

pytest.importorskip("pyspark", reason="pyspark is not installed")

from pyspark.errors import StreamingQueryException
from spark_live import live_cluster
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.client.reading.queue_reads import QueueReads
from raftq.embedded import Cluster, Node
from raftq.spark.pipeline import live
from raftq.spark.source import RaftqDataSource, register

GUIDE = Path(__file__).parents[2] / "docs" / "audit" / "spark.md"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with live_cluster(tmp_path_factory.mktemp("cursor")) as running:
        yield running


@pytest.fixture
def stream(cluster):
    with ExitStack() as stack:

        def start(name, **options):
            reader = live.LiveStreamReader(cluster.options(name, **{"cursor": "etl"} | options), live.SCHEMA)
            stack.callback(reader.stop)
            return reader

        yield start


def plan(reader, start=None):
    """Plan the micro-batch that follows a checkpoint, and return its end."""
    start = start or reader.initialOffset()
    end = json.loads(json.dumps(reader.latestOffset(start, reader.getDefaultReadLimit())))
    reader.partitions(start, end)
    return end


def lag(client, name, cursor="etl"):
    cursors = client.cursors(name)[cursor]
    return sum(each.next_offset - cursors[each.partition] for each in client.describe_queue(name).partitions)


def test_the_cursor_follows_what_is_processed_in_each_queue(cluster, stream):
    names = [cluster.queue(30, retain="log", partitions=3), cluster.queue(10, retain="log")]
    reader, end = stream(",".join(names), maxOffsetsPerTrigger="16"), None
    for unprocessed in 40, 24, 8, 0, 0:
        end = plan(reader, end)
        assert sum(lag(cluster.client, name) for name in names) == unprocessed


def test_an_idle_stream_sends_no_commits(cluster, stream, monkeypatch):
    reader = stream(cluster.queue(3, retain="log"))
    end = plan(reader, plan(reader))
    monkeypatch.delattr(QueueReads, "commit")
    monkeypatch.delattr(QueueReads, "cursor")
    assert plan(reader, end) == end


def test_a_repeated_micro_batch_stays_unprocessed(cluster, stream):
    name = cluster.queue(4, retain="log")
    first = stream(name, startingOffsets="latest")
    start = first.initialOffset()
    cluster.fill(name, range(3))
    end = plan(first, start)
    cluster.client.drop_cursor(name, "etl")
    restarted = stream(name, startingOffsets="latest")
    restarted.partitions(end, end)
    restarted.partitions(restarted.initialOffset(), end)
    assert cluster.client.cursors(name) == {"etl": {0: 4}}


def test_added_partitions_count_while_the_stream_is_down(cluster, stream):
    name = cluster.queue(10, retain="log")
    reader = stream(name)
    checkpoint = plan(reader, plan(reader))
    cluster.client.update_queue(name, partitions=4)
    cluster.fill(name, range(20))
    until(lambda: len(cluster.client.cursors(name)["etl"]) == 4)
    assert lag(cluster.client, name) == 20
    restarted = stream(name)
    plan(restarted, plan(restarted, checkpoint))
    assert lag(cluster.client, name) == 0


def test_a_dropped_cursor_returns_with_the_next_micro_batch(cluster, stream):
    name = cluster.queue(20, retain="log", partitions=3)
    reader = stream(name)
    end = plan(reader, plan(reader))
    cluster.client.drop_cursor(name, "etl")
    cluster.fill(name, [0])
    plan(reader, end)
    assert lag(cluster.client, name) == 1


def test_a_recreated_queue_does_not_get_the_old_offsets(cluster, stream):
    name = cluster.queue(5, retain="log")
    reader = stream(name, failOnDataLoss="false")
    end = plan(reader, plan(reader))
    cluster.client.delete_queue(name, force=True)
    cluster.client.create_queue(name, retain="log")
    cluster.fill(name, range(8))
    with pytest.warns(UserWarning, match="recreated"):
        plan(reader, end)
    assert lag(cluster.client, name) == 8


def read_with_cursor(cluster, name, count):
    reader = cluster.client.reader(name, cursor="etl", follow=False)
    for _ in zip(range(count), reader, strict=False):
        pass
    reader.commit()


@pytest.mark.parametrize("start", ["earliest", "latest"])
def test_a_new_stream_leaves_a_readers_cursor_alone(cluster, stream, start):
    free, used = sorted(cluster.queue(5, retain="log") for _ in range(2))
    read_with_cursor(cluster, used, 2)
    with pytest.raises(raftq.InvalidArgument, match=f"at offset 2 .*raftq queue cursors {used} --drop etl"):
        plan(stream(f"{free},{used}", startingOffsets=start))
    assert (cluster.client.cursors(free), cluster.client.cursors(used)) == ({}, {"etl": {0: 2}})


def test_a_cursor_ahead_of_the_checkpoint_stops_a_restart_but_no_running_stream(cluster, stream):
    name = cluster.queue(5, retain="log")
    reader = stream(name, maxOffsetsPerTrigger="2")
    checkpoint = plan(reader)
    read_with_cursor(cluster, name, 5)
    with pytest.warns(UserWarning, match="another reader has moved the cursor 'etl'"):
        assert plan(reader, checkpoint)[name]["next"] == [4]
    with pytest.raises(raftq.InvalidArgument, match="continues at 2"):
        plan(stream(name), checkpoint)


def test_a_failed_commit_stops_only_a_stream_that_starts(cluster, stream, monkeypatch):
    async def refuse(*_, **__):
        raise raftq.StorageFull("no space")

    name = cluster.queue(5, retain="log")
    reader = stream(name)
    end = plan(reader)
    with monkeypatch.context() as patch:
        patch.setattr(QueueReads, "commit", refuse)
        with pytest.warns(UserWarning, match="stays behind"):
            assert plan(reader, end) == end
        with pytest.raises(raftq.StorageFull):
            plan(stream(name), end)
    plan(reader, end)
    assert lag(cluster.client, name) == 0


def test_what_cannot_work_is_refused(cluster, stream):
    log = cluster.queue(1, retain="log")
    with pytest.raises(raftq.InvalidArgument, match="needs a log"):
        plan(stream(cluster.queue(1)))
    for name, problem in ("", "not a cursor name"), ("a b", "not a cursor name"), ("raftq-cancels-ready", "own state"):
        with pytest.raises(raftq.InvalidArgument, match=problem):
            plan(stream(log, cursor=name))
    for options in cluster.options(log), {"path": str(cluster.data)}:
        with pytest.raises(raftq.InvalidArgument, match="use readStream"):
            RaftqDataSource(options | {"cursor": "etl"}).reader(live.SCHEMA)
    assert cluster.client.cursors(log) == {}


def test_the_grant_to_read_suffices(tmp_path, stream):
    with Cluster(1, data=tmp_path, groups=1, admin_password="secret") as secured, secured.client() as admin:
        admin.create_queue("orders", retain="log")
        admin.create_user("spark")
        login = {"servers": secured.url, "token": admin.create_token("spark").secret}
        with pytest.raises(raftq.AccessDenied):
            plan(stream("orders", **login))
        admin.grant("spark", ["receive"], queues="orders")
        reader = stream("orders", **login)
        plan(reader)
        reader.stop()
        assert admin.cursors("orders") == {"etl": {0: 0}}


def shown_lags(node):
    """The lag in `raftq top`, and in the metric that the alert RaftqCursorBehind reads."""
    [queue] = json.loads(CliRunner().invoke(app, ["top", "--once", "--json", "--url", node.url]).stdout)["queues"]
    with build_opener(ProxyHandler({})).open(f"http://{node.admin_address}/metrics") as response:
        page = response.read().decode()
    measured = re.findall(r'^raftq_queue_cursor_lag\{queue="sales",cursor="totals"\} (\S+)', page, re.MULTILINE)
    return queue["cursors"].get("totals", {}).get("messages"), *map(float, measured)


def test_operators_see_a_stream_that_is_stuck_finished_or_idle(spark, tmp_path):
    def fail(*_):
        raise ZeroDivisionError

    register(spark)
    section = GUIDE.read_text().partition("### Show a stream's lag")[2]
    example = re.findall(r"```python\n(.*?)```", section, re.DOTALL)[0]
    listening = {"listen": "127.0.0.1:0", "admin_listen": "127.0.0.1:0"}
    with Node("n1", data=tmp_path / "data", groups=1, **listening) as node, node.client() as client:
        client.create_queue("sales", partitions=2, retain="log")
        client.send_many("sales", [b"x"] * 7)
        names = {"spark": spark}
        exec(example.replace("raftq://broker:7400", node.url), names)

        def writer():
            return names["sales"].writeStream.option("checkpointLocation", str(tmp_path / "checkpoint"))

        for _ in range(2):  # The second run repeats the first micro-batch.
            client.drop_cursor("sales", "totals")
            with pytest.raises(StreamingQueryException, match="ZeroDivisionError"):
                writer().foreachBatch(fail).trigger(availableNow=True).start().awaitTermination()
            assert lag(client, "sales", "totals") == 7
        until(lambda: shown_lags(node) == (7, 7))
        writer().format("noop").trigger(availableNow=True).start().awaitTermination()
        assert lag(client, "sales", "totals") == 0
        client.send_many("sales", [b"x"] * 3)
        until(lambda: shown_lags(node) == (3, 3))
        query = writer().format("noop").start()
        try:
            query.processAllAvailable()
            until(lambda: shown_lags(node) == (0, 0))
        finally:
            query.stop()
