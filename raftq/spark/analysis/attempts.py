"""The table `attempts`, which has a row for each delivery of a message."""

import warnings
from collections.abc import Iterable

from pyspark.sql import DataFrame, SparkSession

from raftq.spark.analysis.datasets import stored
from raftq.spark.analysis.history import read_history
from raftq.spark.analysis.scans import Source
from raftq.spark.time_span import Moment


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
    """Replay a log, and return a row for each delivery. The page on the Spark connector lists the columns.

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
    with read_history(
        spark,
        source,
        queues=queues,
        since=since,
        until=until,
        allow_gaps=allow_gaps,
        only_attempts=True,
        **options,
    ) as history:
        for gap in history.gaps:
            warnings.warn(f"the table attempts is incomplete: {gap}", stacklevel=2)
        return stored(history.attempts)
