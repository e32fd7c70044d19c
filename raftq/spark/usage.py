"""Computes usage reports on Spark: how much each user has sent and received, by queue and period.

A secured cluster writes those counts as JSON messages to its system queue `__usage`, each for one minute.
"""

from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, nullcontext
from typing import Any, Final

from pyspark.sql import SparkSession
from pyspark.sql import functions as sql

from raftq.base.security.permissions import USAGE_QUEUE
from raftq.base.text.parsing import parse_choice
from raftq.errors import InvalidArgument, QueueNotFound
from raftq.spark import task_runner as spark_tasks
from raftq.spark.cluster_connection import iterate
from raftq.spark.pipeline.recordings.recording import Recording, RecordingCursor
from raftq.spark.pipeline.recordings.recording_sources import Source, open_recording

COUNTERS: Final = ("sent", "sent_bytes", "received", "received_bytes", "throttled")
PERIODS: Final = {"minute": 60, "hour": 3_600, "day": 86_400}
_SCHEMA: Final = "id string, user string, queue string, minute long, " + ", ".join(f"{name} long" for name in COUNTERS)


def usage(
    source: Source,
    *,
    by: Sequence[str] = ("user", "queue"),
    since: float | None = None,
    until: float | None = None,
    user: str | None = None,
    queue: str | None = None,
    spark: SparkSession | None = None,
    master: str = spark_tasks.DEFAULT_MASTER,
) -> list[dict[str, Any]]:
    """Return sorted rows with the columns of `by` and the sums of `COUNTERS`.

    Args:
        source: A cluster's URL or `Connection`, data directories, or an export.
        by: Of user, queue, minute, hour and day (UTC). A period is its start in seconds since 1970.
        since: Count from the minute that contains this time, in seconds since 1970.
        until: Count the minutes that begin before this time.
        user: Only this user.
        queue: Only this queue.
        spark: The session to run on. Without one, a session is started and stopped.
        master: The Spark master of that session.

    Raises:
        QueueNotFound: The cluster is open, so it records no usage.
        AccessDenied: The user lacks the audit permission.
        InvalidArgument: `by` is empty or has an unknown column.
    """
    spark_tasks.refuse_connect(spark, master, "a usage report")
    keys = list(dict.fromkeys(parse_choice(each, ("user", "queue", *PERIODS), "by") for each in by))
    if not keys:
        raise InvalidArgument("name at least one column to group by")
    try:
        recording = open_recording(source, [USAGE_QUEUE], allow_gaps=True)
    except QueueNotFound as error:
        raise QueueNotFound(
            f"there is no {USAGE_QUEUE} queue: only a secured cluster records usage; see `raftq user --help`"
        ) from error
    with nullcontext(spark) if spark else spark_tasks.own_session(master, "raftq usage") as session:
        lines = session.sparkContext.parallelize([recording], 1).flatMap(_lines)
        rows = session.read.json(lines, schema=_SCHEMA, mode="FAILFAST").dropDuplicates(["id"])
        minute = sql.col("minute")
        if since is not None:
            rows = rows.where(minute > since - 60)
        if until is not None:
            rows = rows.where(minute < until)
        for column, wanted in (("user", user), ("queue", queue)):
            if wanted is not None:
                rows = rows.where(sql.col(column) == wanted)
        rows = rows.withColumns({name: minute - minute % size for name, size in PERIODS.items()})
        totals = rows.groupBy(*keys).agg(*(sql.sum(name).alias(name) for name in COUNTERS))
        return [row.asDict() for row in sorted(totals.collect())]


def _lines(recording: Recording) -> Iterator[str]:
    async def bodies() -> AsyncGenerator[list[Any]]:
        async with recording.client() as client:
            for split in recording.splits:
                async with aclosing(RecordingCursor(recording, client).read(split)) as windows:
                    async for window in windows:
                        for block in window.get((USAGE_QUEUE, 0), ()):
                            yield block["body"].to_pylist()

    for some in iterate(bodies()):
        yield from map(bytes.decode, some)
