"""A job for spark-submit that uses each batch feature once, and writes what it saw to result.json."""

import json
import os
import subprocess
import sys
from pathlib import Path

from pyspark.errors import PySparkException
from pyspark.java_gateway import ensure_callback_server_started

from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.replay import replay
from raftq.spark.run import audit_with
from raftq.spark.session import session
from raftq.spark.source import register

URL, DIRECTORY = os.environ["RAFTQ_URL"], Path(sys.argv[1])
CHILD = "from raftq.spark.session import _is_submitted; print(_is_submitted())"


class Callback:
    class Java:
        implements = ("java.lang.Runnable",)

    def run(self):
        pass


def stream_error(spark):
    writer = spark.readStream.load(format="raftq", queue="in").writeStream
    try:
        writer.trigger(availableNow=True).start(format="noop").awaitTermination()
    except PySparkException as error:
        return str(error)
    return ""


if __name__ == "__main__":
    with session(app_name="job", short_job=True, settings={"spark.mine": "job"}) as spark:
        register(spark)
        rows = spark.read.load(format="raftq", queue="in")
        rows.write.save(format="raftq", mode="append", queue="out")
        files = spark.read.load(str(DIRECTORY / "data"), "raftq", queue="in", replicas="one")
        history = DIRECTORY / "history"
        result = {
            "version": spark.version,
            "settings": dict(spark.sparkContext.getConf().getAll()),
            "in_files": len(files.collect()),
            "audit": audit_with(spark, url=URL, ledger=DIRECTORY / "ledger.jsonl").verdict,
            "exported": export(URL, history, spark=spark).messages,
            "verified": replay(history, URL, speed="max", prefix="copy-", spark=spark).verified,
            "stream_error": stream_error(spark),
            "child_joins": subprocess.check_output([sys.executable, "-c", CHILD], text=True),
        }
        # Like foreachBatch, this leaves the JVM with a connection to Python.
        ensure_callback_server_started(spark.sparkContext._gateway)
        spark._jvm.java.util.concurrent.Executors.callable(Callback()).call()
    with session(app_name="second") as spark:
        result["second_master"] = spark.sparkContext.master
    (DIRECTORY / "result.json").write_text(json.dumps(result))
