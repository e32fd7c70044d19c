"""A recorded log as a benchmark's workload. Needs the extra `spark`."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from pyspark.sql import SparkSession

from raftq.bench.results import row_of
from raftq.bench.workloads import Measured
from raftq.client.blocking.bridge import loop_thread
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, RaftqError
from raftq.launcher.processes import Processes
from raftq.spark.pipeline.connection import Connection
from raftq.spark.pipeline.recordings.sources import Source
from raftq.spark.pipeline.replay import replay


@contextmanager
def local_cluster(nodes: int, data: Path) -> Iterator[Processes]:
    """Node processes for a blocking caller, such as a Spark driver."""
    processes = Processes(nodes, data=data)
    with loop_thread() as thread:
        try:
            thread.run(processes.start())
            yield processes
        finally:
            thread.run(processes.stop())


async def _delete_queues(prefix: str, client: AsyncClient) -> None:
    for queue in await client.list_queues():
        if queue.name.startswith(prefix):
            await client.delete_queue(queue.name, force=True)


def measure_replay(
    spark: SparkSession, source: Source, url: str, *, speed: str, keep: bool
) -> dict[str, Any]:
    """Replay into new queues, which are deleted unless `keep`, and return a row of results.

    Raises: RaftqError, also if the target does not hold what the source held.
    """
    target, prefix = Connection.resolve(url), f"bench-{secrets.token_hex(4)}-"
    try:
        report = replay(source, target, speed=speed, prefix=prefix, spark=spark)
    finally:
        if not keep:
            target.call(partial(_delete_queues, prefix))
    if report.mismatches:
        raise RaftqError(f"the replay failed verification: {report.mismatches[0]}")
    if report.latency_ms is None:
        raise InvalidArgument(f"{report.source} holds no messages to replay")
    seconds = report.messages / report.messages_per_second
    return {
        **row_of(Measured(report.messages, report.bytes, seconds, report.cpu_seconds)),
        **{f"{name}_ms": value for name, value in report.latency_ms.items()},
        "speed": report.speed,
        "lag_ms": report.lag_ms,
    }
