"""Streams and writes in a running cluster whose partitions move; without a JVM."""

import json
import re
from unittest.mock import ANY

import pytest
from support.waiting import until

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow as pa
from pyspark.sql.pandas.types import from_arrow_schema
from pyspark.sql.streaming.datasource import ReadAllAvailable
from spark_live import live_cluster, read, rows_of, shipped

from raftq.base.wire import operations as ops
from raftq.errors import OffsetOutOfRange
from raftq.spark.cluster_connection import Connection
from raftq.spark.pipeline import live
from raftq.spark.pipeline.writing.sink import QueueWriter


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with live_cluster(tmp_path_factory.mktemp("moves")) as running:
        yield running


def move(cluster, name):
    """Move partition 0 to the other group."""

    def call(request):
        return Connection.resolve(cluster.url).call(lambda client: client.call(request))

    (queue,) = call(ops.METADATA(queue=name, fresh=True))["queues"]
    call(ops.MOVE_PARTITION(name=name, partition=0, group=3 - queue["partitions"][0]["group"]))
    until(lambda: call(ops.PARTITION_MOVES())["moves"][-1]["finished"], every=0.02)
    assert call(ops.PARTITION_MOVES())["moves"][-1]["phase"] == "switched"


def numbers(rows):
    return [int(row["body"]) for row in rows]


def test_a_stream_and_its_checkpoint_continue_across_moves(cluster):
    name = cluster.queue(10)
    schema = live.SCHEMA.fromJson(live.SCHEMA.jsonValue()).add("log_time", "timestamp")
    before = read(cluster.options(name), schema)
    running = live.LiveStreamReader(cluster.options(name), live.SCHEMA)
    restarted = live.LiveStreamReader(cluster.options(name), live.SCHEMA)
    try:
        start = running.initialOffset()
        end = running.latestOffset(start, ReadAllAvailable())
        planned = running.partitions(start, end)
        move(cluster, name)
        assert numbers(rows_of(running, planned)) == list(range(10))
        assert read(cluster.options(name), schema) == before
        cluster.fill(name, range(10, 15))
        later = running.latestOffset(end, ReadAllAvailable())
        assert numbers(rows_of(running, running.partitions(end, later))) == list(range(10, 15))
        # This is also the format of release 0.2.0.
        assert later == {name: {"id": start[name]["id"], "origin": [0], "next": [15], "witness": [0, 14, ANY]}}
        move(cluster, name)
        cluster.fill(name, range(15, 20))
        checkpoint = json.loads(json.dumps(end))
        tasks = restarted.partitions(checkpoint, restarted.latestOffset(checkpoint, ReadAllAvailable()))
        assert numbers(rows_of(restarted, tasks)) == list(range(10, 20))
    finally:
        running.stop()
        restarted.stop()


def test_a_checkpoint_of_another_cluster_gives_the_offsets_to_continue_at(cluster):
    name = cluster.queue(10)
    start, end = ({name: {"id": "other/1", "origin": [0], "next": [at]}} for at in (4, 7))

    def continued(step):
        reader = live.LiveStreamReader(cluster.options(name), live.SCHEMA)
        try:
            with pytest.raises(OffsetOutOfRange) as raised:
                step(reader)
        finally:
            reader.stop()
        offsets = re.search(r"startingOffsets set to (\{.*\})", str(raised.value))[1]
        return numbers(read(cluster.options(name, startingOffsets=offsets)))

    assert continued(lambda reader: reader.latestOffset(end, ReadAllAvailable())) == [7, 8, 9]
    assert continued(lambda reader: reader.partitions(start, end)) == list(range(4, 10))


def test_a_write_that_is_repeated_after_a_move_stores_each_row_once(cluster):
    name = cluster.queue()
    rows = pa.record_batch({"body": [str(number) for number in range(20)]})
    writer = QueueWriter(cluster.options(name, writeId="job"), from_arrow_schema(rows.schema))
    shipped(writer).write_task(iter([rows[:12]]), "job", 0, 0)
    move(cluster, name)
    writer.commit([shipped(shipped(writer).write_task(iter([rows]), "job", 0, 0))])
    assert cluster.numbers(name) == list(range(20))
