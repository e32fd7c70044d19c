"""A driver for test_spark_lost_executors.py. Each read loses its executor after the task has fetched some rows."""

import json
import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

from raftq.spark.session import session
from raftq.spark.source import register

MASTER, DIRECTORY, URL = sys.argv[1], Path(sys.argv[2]), sys.argv[3]


def die_once(job, batches):
    """The JVM that runs this task is the parent of its Python daemon."""
    marker = DIRECTORY / f"killed-in-{job}"
    for batch in batches:
        yield batch
        if not marker.exists():
            pid = int(subprocess.check_output(["ps", "-o", "ppid=", "-p", str(os.getppid())]))
            assert b"ExecutorBackend" in subprocess.check_output(["ps", "-wwo", "args=", "-p", str(pid)])
            marker.touch()
            os.kill(pid, signal.SIGKILL)
            os._exit(1)


def losing(job, rows):
    return rows.selectExpr("string(body) AS body").mapInArrow(partial(die_once, job), "body string")


def batch_read(spark, job, **options):
    return losing(job, spark.read.load(format="raftq", queue="payments", **options)).collect()


def stream(spark):
    rows = spark.readStream.load(format="raftq", servers=URL, queue="payments", maxOffsetsPerTrigger=40)
    writer = losing("stream", rows).writeStream.trigger(availableNow=True)
    output = str(DIRECTORY / "streamed")
    writer.start(output, format="parquet", checkpointLocation=str(DIRECTORY / "checkpoint")).awaitTermination()
    return spark.read.parquet(output).collect()


if __name__ == "__main__":
    with session(app_name="view", master=MASTER, short_job=True) as running:
        register(running)
        found = {"cluster": batch_read(running, "cluster", servers=URL), "stream": stream(running)}
        for name in ("data", "archive", "backup"):
            found[name] = batch_read(running, name, path=str(DIRECTORY / name), payload="binary")
    (DIRECTORY / "result.json").write_text(json.dumps({job: [row.body for row in rows] for job, rows in found.items()}))
