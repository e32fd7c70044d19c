"""A log with `keep_last`, through every tool that reads a live cluster on real Spark."""

import asyncio
from random import Random

import pytest
from support.waiting import until

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_live import live_cluster

from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.spark.cluster_connection import Connection
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.mirror_audit import MirrorReport, audit_mirror
from raftq.spark.pipeline.replay import replay
from raftq.spark.source import register

WRITES = 3_000


async def mirror(url, name):
    async with ClusterClient(url) as client:
        await Mirror(client, client, name, "copy").run(once=True)


@pytest.mark.soak
def test_each_tool_gets_the_newest_value_of_each_key(spark, tmp_path):
    register(spark)
    keys = [b"%d" % key for key in Random(1).choices(range(1_000), k=WRITES)]
    newest = {key: number for number, key in enumerate(keys)}
    with live_cluster(tmp_path / "data") as cluster:
        name = cluster.queue(index_keys=True, keep_last=1, partitions=2)
        cluster.client.send_many(name, [b"%d" % number for number in range(WRITES)], keys=keys)
        cluster.client.delete_key(name, keys[-1])
        del newest[keys[-1]]
        wanted = sorted(newest.values())
        until(lambda: sorted(cluster.numbers(name)) == wanted)

        def numbers(rows):
            return sorted(int(row.body) for row in rows.collect())

        options = cluster.options(name)
        assert numbers(spark.read.load(format="raftq", minPartitions=3, **options)) == wanted
        stream = spark.readStream.load(format="raftq", maxOffsetsPerTrigger=2_000, **options)
        writer = stream.writeStream.format("memory").queryName("newest")
        writer = writer.option("checkpointLocation", str(tmp_path / "checkpoint"))
        writer.trigger(availableNow=True).start().awaitTermination()
        assert numbers(spark.table("newest")) == wanted

        exported = export(cluster.url, tmp_path / "export", queues=[name], spark=spark)
        assert (exported.messages, exported.skipped) == (len(wanted), 0)
        for prefix, source in ("live-", cluster.url), ("files-", tmp_path / "export"):
            report = replay(source, cluster.url, queues=[name], speed="max", prefix=prefix, spark=spark)
            assert report.verified
            assert sorted(cluster.numbers(prefix + name)) == wanted

        asyncio.run(mirror(cluster.url, name))
        assert sorted(cluster.numbers("copy")) == wanted
        side = Connection(cluster.url)
        report = audit_mirror(side, side, name, "copy", spark=spark)
        assert report == MirrorReport(matched=len(wanted))
