"""Replays a recorded log into a cluster as a benchmark's workload. Needs the extra `spark`."""

import secrets
from functools import partial

from pyspark.sql import SparkSession

from raftq.bench.result_rows import Measurement, Row, row_of
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, RaftqError
from raftq.spark.cluster_connection import Connection
from raftq.spark.pipeline.recordings.recording_sources import Source
from raftq.spark.pipeline.replay import replay
from raftq.spark.pipeline.replay_report import ReplayReport
from raftq.spark.time_span import Moment


async def _delete_queues(prefix: str, client: AsyncClient) -> None:
    for queue in await client.list_queues():
        if queue.name.startswith(prefix):
            await client.delete_queue(queue.name, force=True)


def measure_replay(
    spark: SparkSession,
    source: Source,
    url: str,
    *,
    speed: str,
    keep: bool,
    consumers: int | None = None,
    since: Moment | None = None,
    until: Moment | None = None,
) -> Row:
    """Replay into new queues, which are deleted unless `keep`, and return a row of results.

    Raises: RaftqError, also if the target's messages differ from the source's.
    """
    target, prefix = Connection.resolve(url), f"bench-{secrets.token_hex(4)}-"
    try:
        report = replay(
            source, target, speed=speed, consumers=consumers, since=since, until=until, prefix=prefix, spark=spark
        )
    finally:
        if not keep:
            target.call(partial(_delete_queues, prefix))
    if report.mismatches:
        raise RaftqError(f"the replay failed verification: {report.mismatches[0]}")
    if report.latency_ms is None:
        raise InvalidArgument(f"{report.source} holds no messages to replay")
    seconds = report.messages / report.messages_per_second
    return {
        **row_of(Measurement(report.messages, report.bytes, seconds, report.cpu_seconds)),
        **{f"{name}_ms": value for name, value in report.latency_ms.items()},
        "speed": report.speed,
        "lag_ms": report.lag_ms,
        **_consumer_fields(report, prefix),
    }


def _consumer_fields(report: ReplayReport, prefix: str) -> Row:
    """Return the figures of each replayed subscription, and as top-level fields the worst among them."""
    if report.consumers is None:
        return {}
    subscriptions = report.to_map()["subscriptions"]
    fields: Row = {"consumers": report.consumers, "subscriptions": subscriptions}
    for subscription in subscriptions:
        subscription["queue"] = subscription["queue"].removeprefix(prefix)
    for side, start in (("recorded", "recorded_"), ("replayed", "")):
        figures = [subscription[side] for subscription in subscriptions]
        waits = [one["wait_seconds"] for one in figures if one["wait_seconds"]]
        for name in ("p50", "p99"):
            longest = max((wait[name] for wait in waits), default=0)
            fields[f"{start}wait_{name}_ms"] = round(longest * 1e3, 3)
        fields[f"{start}backlog_max"] = max(one["backlog_max"] for one in figures)
        for one in figures:
            del one["backlog"]  # Its hundreds of points would swamp a line of results.
    return fields
