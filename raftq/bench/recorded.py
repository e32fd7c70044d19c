"""A recorded log as a benchmark's workload. Needs the extra `spark`."""

import secrets
from functools import partial

from pyspark.sql import SparkSession

from raftq.bench.results import Measured, Row, row_of
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, RaftqError
from raftq.spark.pipeline.connection import Connection
from raftq.spark.pipeline.recordings.sources import Source
from raftq.spark.pipeline.replay import replay


async def _delete_queues(prefix: str, client: AsyncClient) -> None:
    for queue in await client.list_queues():
        if queue.name.startswith(prefix):
            await client.delete_queue(queue.name, force=True)


def measure_replay(spark: SparkSession, source: Source, url: str, *, speed: str, keep: bool) -> Row:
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
