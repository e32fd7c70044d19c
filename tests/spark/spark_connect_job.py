"""For test_spark_connect.py: starts a Spark Connect server, and runs itself again as its client."""

import json
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from pyspark.errors import StreamingQueryException
from pyspark.sql import SparkSession

import raftq
from raftq.spark.session import session
from raftq.spark.source import register
from raftq.spark.versions import VERSION

URL, DIRECTORY = os.environ["RAFTQ_URL"], Path.cwd()


def stored(queue):
    with raftq.Client(URL) as client:
        return [each.body.decode() for each in client.reader(queue, partition=0, follow=False)]


def forget_commits(checkpoint):
    """Leave what a driver leaves that dies between a write and its commit."""
    for path in (DIRECTORY / checkpoint / "commits").iterdir():
        path.unlink()


def orders_of(spark, day):
    return spark.readStream.text(str(DIRECTORY / day)).toDF("body")


def for_each_batch(spark, day, *, names_query=False, uses_outer_session=False, **options):
    checkpoint = str(DIRECTORY / f"{day}-checkpoint")

    def publish(rows, batch_id):
        if names_query:
            options["queryId"] = rows.sparkSession.read.json(f"{checkpoint}/metadata").first().id
        if uses_outer_session:
            register(spark)
            rows = spark.read.text(str(DIRECTORY / day)).toDF("body")
        writer = rows.write.format("raftq").mode("append")
        writer.save(queue="orders", writeId="orders", writeVersion=batch_id, **options)

    writer = orders_of(spark, day).writeStream.foreachBatch(publish).trigger(availableNow=True)
    writer.start(checkpointLocation=checkpoint).awaitTermination()


def use(spark):
    seen = {}
    register(spark)
    for_each_batch(spark, "monday")
    seen["refusals"] = []
    for uses_outer_session in (False, True):
        try:
            for_each_batch(spark, "tuesday", uses_outer_session=uses_outer_session)
        except StreamingQueryException as error:
            seen["refusals"].append(str(error))
    forget_commits("monday-checkpoint")
    for_each_batch(spark, "monday", trustWriteId=True)
    seen["without_query_id"] = stored("orders")
    for _ in range(2):
        for_each_batch(spark, "tuesday", names_query=True)
        forget_commits("tuesday-checkpoint")
    seen["with_query_id"] = stored("orders")

    spark.conf.set("spark.sql.session.timeZone", "America/New_York")
    reader = spark.read.format("raftq").schema("offset bigint, body binary, log_time timestamp")
    tuesday = reader.load(queue="orders").where("offset = 3").selectExpr("string(log_time)")
    rows = reader.load(queue="orders", startingTimestamp=tuesday.first()[0])
    writer = rows.write.format("raftq").mode("append")
    writer = writer.options(queue="batch", writeId="job", writeVersion=1)
    writer.save()
    with ThreadPoolExecutor() as pool:
        pool.submit(writer.save).result()
    seen["batch"] = stored("batch")

    if VERSION >= (4, 2):
        writer = orders_of(spark, "monday").writeStream.format("raftq").trigger(availableNow=True)
        for _ in range(2):
            writer.start(queue="stream", checkpointLocation="relative").awaitTermination()
            forget_commits("relative")
        seen["stream"] = stored("stream")
    (DIRECTORY / "seen.json").write_text(json.dumps(seen))


def serve():
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = str(unused.getsockname()[1])
    settings = {
        "spark.plugins": "org.apache.spark.sql.connect.SparkConnectPlugin",
        "spark.connect.grpc.binding.address": "127.0.0.1",
        "spark.connect.grpc.binding.port": port,
    }
    with session(app_name="server", master="local[1]", short_job=True, settings=settings):
        subprocess.run([sys.executable, __file__, port], check=True)


if __name__ == "__main__":
    if sys.argv[1:]:
        remote = SparkSession.builder.remote(f"sc://127.0.0.1:{sys.argv[1]}").getOrCreate()
        use(remote)
        remote.stop()
    else:
        serve()
