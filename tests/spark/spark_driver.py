"""A driver for test_spark_pipeline.py. It copies the queue "in" to "out"; one task stalls half way."""

import json
import os
import sys
import time
from pathlib import Path

from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.replay import replay
from raftq.spark.pipeline.writing import sink
from raftq.spark.run import audit_with
from raftq.spark.session import session
from raftq.spark.source import RaftqDataSource, register

MODE, MASTER, DIRECTORY = sys.argv[1], sys.argv[2], Path(sys.argv[3])


def stalling(batches):
    marker = DIRECTORY / "stalled"
    for rows in batches:
        yield rows[:50]
        if b"1999" in rows["body"].to_pylist() and not marker.exists():
            time.sleep(1)
            marker.write_text(str(os.getpid()))
            time.sleep(300)
        yield rows[50:]


class Writer(sink.QueueWriter):
    def write(self, iterator):
        return super().write(stalling(iterator))


class StreamWriter(sink.QueueStreamWriter):
    def write(self, iterator):
        return super().write(stalling(iterator))


class Stalling(RaftqDataSource):
    @classmethod
    def name(cls):
        return "stalling"

    def writer(self, schema, overwrite):
        return Writer(self.options, schema, overwrite)

    def streamWriter(self, schema, overwrite):  # noqa: N802
        return StreamWriter(self.options, schema)


def stream(spark):
    rows = spark.readStream.load(format="raftq", queue="in", maxOffsetsPerTrigger=1000)
    writer = rows.writeStream.format("stalling").trigger(availableNow=True)
    writer.start(queue="out", checkpointLocation=str(DIRECTORY / "checkpoint")).awaitTermination()


def batch(spark):
    rows = spark.read.load(format="raftq", queue="in")
    rows.write.save(format="stalling", mode="append", queue="out")
    while not (DIRECTORY / "recovered").exists():
        time.sleep(0.1)
    url, history = os.environ["RAFTQ_URL"], DIRECTORY / "history"
    exported = export(url, history, spark=spark)
    replayed = replay(history, url, speed=1000, prefix="copy-", spark=spark)
    result = {
        "settings": dict(spark.sparkContext.getConf().getAll()),
        "audit": audit_with(spark, url=url).verdict,
        "exported": exported.messages,
        "verified": replayed.verified,
        "tasks": replayed.tasks,
        "resumed": replayed.resumed,
    }
    (DIRECTORY / "result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    with session(app_name="driver", master=MASTER, short_job=True) as running:
        register(running)
        running.dataSource.register(Stalling)
        {"stream": stream, "batch": batch}[MODE](running)
