"""Gives Spark users the table `attempts`, which has a row for each delivery of a message, with its outcome.

`raftq analyze --to` writes the same table as Parquet.
"""

import warnings
from collections.abc import Iterable
from contextlib import ExitStack
from functools import partial

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession

from raftq.spark.analysis import array_columns, scans
from raftq.spark.analysis.look_back import ReadPurpose
from raftq.spark.analysis.pairing import ATTEMPTS
from raftq.spark.analysis.scans import Source
from raftq.spark.analysis.span_reading import read_periods
from raftq.spark.datasets import Dataset, Keyed, stored
from raftq.spark.task_runner import task_errors
from raftq.spark.time_span import Moment, TimeSpan


def attempts(
    spark: SparkSession,
    source: Source,
    *,
    queues: str | Iterable[str] | None = None,
    since: Moment | None = None,
    until: Moment | None = None,
    allow_gaps: bool = False,
    **options: object,
) -> DataFrame:
    """Replay a log, and return a row for each delivery. docs/reference/analysis.md lists the columns.

    A message waited from `due_at` to `delivered_at`, and was in flight from then to `ended_at`. The time in
    flight includes prefetching. The rows are on the executors' disks, so queries do not read the log again.

    Args:
        spark: The session.
        source: A log archive, data directories or their parent, or the URL of a cluster.
        queues: Names or ids; by default all. A reused name means the newest queue that had it before `until`.
        since: Leave out the deliveries that began earlier. A datetime, ISO 8601 text, seconds since 1970,
            or a duration before now such as "24h". UTC is the default zone.
        until: Ignore the log from this time on. Deliveries that ended later are `open`.
        allow_gaps: Read what is left of a source with damaged or missing parts, and warn of each.
        **options: Options of the data source, such as `tlsCa`.

    Raises:
        InvalidArgument: The source, a time or an option is invalid.
        QueueNotFound: The source has no such queue.
        Corrupted: A part of the source is damaged or missing.
        Busy: A running node compacted a file during the read.
        ConnectionFailed: A node of the cluster does not serve its logs.
    """
    span = TimeSpan.parse(since, until)
    source_options = scans.reader_options(source, queues, options)
    with task_errors(), ExitStack() as lifetime:
        reading = read_periods(
            spark, source_options, span, lifetime, purpose=ReadPurpose.ATTEMPTS, allow_gaps=allow_gaps
        )
        for gap in reading.gaps:
            warnings.warn(f"the table attempts is incomplete: {gap}", stacklevel=2)
        return stored(attempts_in(reading.periods, span))


def attempts_in(periods: Dataset, span: TimeSpan) -> DataFrame:
    """Select the deliveries of a time span from tables of `pairing.PERIODS`, which also have undelivered waits."""
    return periods.map(partial(_attempts_within, span)).frame(ATTEMPTS)


def _attempts_within(span: TimeSpan, periods: pa.Table) -> Keyed:
    is_chosen = array_columns.is_within(periods["delivered_at"], span)
    yield 0, periods.select(ATTEMPTS.names).filter(is_chosen)
