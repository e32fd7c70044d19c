"""The Spark pipeline against its targets, as JSON lines.

    python -m bench.spark_pipeline
    python -m bench.spark_pipeline --kafka-jars DIRECTORY
    python -m bench.spark_pipeline --singles 100000

- A live read is as fast as Spark's Kafka connector on the same messages (`read_vs_kafka` >= 1).
- Replay at `max` reaches half of direct publishing (`replay_vs_direct` >= 0.5).
- Ten times the data takes at most 10 times the time and 1.5 times the memory (`growth`), also when
  every batch holds one message. Memory is the peak of the largest Python worker, and of the JVM.

`--singles` measures only the source, on messages sent one per batch and on the same in large batches.
It runs the source's tasks in this process, without a JVM, and reports CPU time for each message.

DIRECTORY holds spark-sql-kafka-0-10, spark-token-provider-kafka-0-10, kafka-clients and commons-pool2
for the installed Spark. The Kafka brokers are those of `raftq bench compare`.
"""

import argparse
import json
import os
import shlex
import tempfile
import time
import timeit
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from raftq.base.env import loop
from raftq.base.task_groups import together
from raftq.bench.brokers.broker_processes import costs_of, memory_of
from raftq.bench.brokers.driver import blocking_cluster
from raftq.bench.brokers.kafka import Kafka
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.comparison import warm_up
from raftq.client.partitions import Columns, PartitionClient
from raftq.spark.cluster_connection import Connection
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.live import SCHEMA, LiveReader
from raftq.spark.pipeline.replay import replay
from raftq.spark.session import session
from raftq.spark.source import register

PARTITIONS = 2
BATCH = 5_000
BODIES = [os.urandom(100) for _ in range(BATCH)]


async def publish(name: str, batches: int, single: bool, client: PartitionClient) -> float:
    """Fill a new queue; returns the seconds that took."""
    await client.create_queue(name, partitions=PARTITIONS, retain="log")
    queue, work = await client.queue_info(name), iter(range(batches))

    async def sender(number: int) -> None:
        writer = await client.writer(queue, number % PARTITIONS, None)
        for _ in work:
            if not single:
                await client.send_many(name, BODIES)
            for body in BODIES if single else ():
                await writer.ready()
                writer.write(Columns([body]))
        await writer.flush()

    begun = time.perf_counter()
    await together(map(sender, range(8)))
    return time.perf_counter() - begun


def timed(work: Callable[[], object], rounds: int = 1) -> float:
    """The best of some rounds, in seconds."""
    return round(min(timeit.repeat(work, number=1, repeat=rounds)), 3)


def scan(reader: Any, column: str, messages: int) -> None:
    assert reader.load().selectExpr(f"sum(length({column}))").first()[0] == 100 * messages


def peak_megabytes(word: str, parent: int) -> int:
    """Of the largest descendant of `parent` whose command line contains `word`."""
    peaks = [0]
    for child in psutil.Process(parent).children(recursive=True):
        with suppress(OSError, KeyError, psutil.Error):  # It has ended.
            if word in " ".join(child.cmdline()):
                peaks.append(memory_of(child.pid)[1] // 10**6)
    return max(peaks)


def measure(spark: Any, batches: int, *, single: bool, with_kafka: bool) -> dict[str, Any]:
    messages = batches * BATCH
    with tempfile.TemporaryDirectory() as data, blocking_cluster(Raftq()) as broker:
        direct = Connection(broker.url).call(partial(publish, "source", batches, single))

        def ours() -> Any:
            return spark.read.format("raftq").options(servers=broker.url, queue="source")

        row: dict[str, Any] = {"messages": messages, "single": single}
        row["read_seconds"] = timed(lambda: scan(ours(), "body", messages), 3)
        narrow = ours().schema("body binary")
        row["read_body_seconds"] = timed(lambda: scan(narrow, "body", messages), 2)
        history = Path(data, "history")
        export(broker.url, Path(data, "warm-up"), spark=spark)
        row["export_seconds"] = timed(lambda: export(broker.url, history, spark=spark))
        for kind, source in (("files", broker.nodes.data), ("export", history)):
            report = replay(source, broker.url, speed="max", queues=["source"], prefix=kind, spark=spark)
            assert (report.verified, report.messages) == (True, messages)
            row[f"replay_{kind}_seconds"] = report.seconds
        slower = max(row["replay_files_seconds"], row["replay_export_seconds"])
        row["replay_vs_direct"] = round(direct / slower, 2)
        row["worker_megabytes"] = peak_megabytes("pyspark.daemon", os.getpid())
        row["jvm_megabytes"] = peak_megabytes("SparkSubmit", os.getpid())
        if with_kafka:
            Kafka.settings["num.partitions"] = str(PARTITIONS)
            with blocking_cluster(Kafka()) as kafka:
                loop.run(warm_up(kafka))
                options = {"kafka.bootstrap.servers": kafka.servers, "kafka.batch.size": "262144"}
                rows = ours().load().selectExpr("body as value", "int(partition) as partition")
                rows.write.save(format="kafka", topic="source", **options)
                theirs = spark.read.format("kafka").options(subscribe="source", **options)
                seconds = timed(lambda: scan(theirs, "value", messages), 3)
            row["read_vs_kafka"] = round(seconds / row["read_seconds"], 2)
            row["read_body_vs_kafka"] = round(seconds / row["read_body_seconds"], 2)
    print(json.dumps(row), flush=True)
    return row


def measure_source(batches: int) -> None:
    messages = batches * BATCH
    with blocking_cluster(Raftq()) as broker:
        for name, single in (("singles", True), ("batched", False)):
            Connection(broker.url).call(partial(publish, name, batches, single))
            reader = LiveReader({"servers": broker.url, "queue": name}, SCHEMA)
            tasks, rounds = reader.partitions(), []
            for _ in range(5):
                nodes, own = costs_of(broker.process_ids()), time.process_time()
                bodies = (rows["body"] for task in tasks for rows in reader.read(task))
                assert sum(each.total_values_length for each in bodies) == 100 * messages
                own = time.process_time() - own
                rounds.append((own, costs_of(broker.process_ids()).since(nodes).cpu_seconds))
            row: dict[str, Any] = {"messages": messages, "single": single}
            for side, seconds in zip(("source", "node"), min(rounds, key=sum), strict=True):
                row[f"{side}_us_per_message"] = round(seconds / messages * 1e6, 2)
            print(json.dumps(row), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--messages", type=int, default=500_000, help="in the smaller batched run")
    parser.add_argument("--kafka-jars", type=Path, metavar="DIRECTORY")
    parser.add_argument("--singles", type=int, metavar="MESSAGES", help="measure only the source")
    arguments = parser.parse_args()
    if arguments.singles is not None:
        measure_source(max(arguments.singles // BATCH, 1))
        return
    jars = arguments.kafka_jars
    if jars and Kafka.missing():
        parser.error(f"Kafka is not installed; run: {shlex.join(Kafka.install_command())}")
    settings = {"spark.driver.extraClassPath": f"{jars.resolve()}/*"} if jars else {}
    for single in (False, True):
        batches = max(arguments.messages // BATCH // (10 if single else 1), 1)
        with session(app_name="raftq benchmark", master="local[2]", settings=settings) as spark:
            register(spark)
            small = measure(spark, batches, single=single, with_kafka=False)
            large = measure(spark, 10 * batches, single=single, with_kafka=bool(jars) and not single)
        names = [name for name in small if name.endswith(("seconds", "megabytes")) and small[name]]
        growth = {name: round(large[name] / small[name], 2) for name in names}
        print(json.dumps({"single": single, "growth": growth}), flush=True)


if __name__ == "__main__":
    main()
