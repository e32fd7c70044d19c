"""`analyze`: what `raftq analyze` does, from Python."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from pyspark.sql import SparkSession
from pyspark.sql import functions as sql

from raftq.client.transport.url import parse_url
from raftq.env.stores import is_s3
from raftq.errors import InvalidArgument
from raftq.limits import MIB, SECOND
from raftq.parsing import Duration
from raftq.redaction import redact
from raftq.security.permissions import SYSTEM_QUEUES
from raftq.spark.analysis import parquet_files, scans
from raftq.spark.analysis.history import History, read_history
from raftq.spark.analysis.queries import aggregate
from raftq.spark.analysis.report import AnalysisReport, make_report
from raftq.spark.analysis.scans import Source
from raftq.spark.places import is_url, local_path
from raftq.spark.session import is_local, session
from raftq.spark.tasks import DEFAULT_MASTER, Progress, no_progress, task_errors
from raftq.spark.time_span import Moment, TimeSpan, positive_micros

_SLO_MICROS_MAX: Final = 3_650 * 86_400 * SECOND
_ARCHIVE_LAG_MAX: Final = timedelta(minutes=5)
"""A working archiver keeps the ends of all groups closer together than this."""
_SMALL_BYTES: Final = 32 * MIB
"""Below this size, compiling the queries takes longer than interpreting them."""

_SETTINGS: Final = {
    # Other readers take Spark's default timestamps for local times.
    "spark.sql.parquet.outputTimestampType": "TIMESTAMP_MICROS",
}
_LOCAL_SETTINGS: Final = {
    # pyspark compresses the files of staged tables anyway, and choosing a scheme for each column is slow.
    "spark.sql.inMemoryColumnarStorage.compressed": "false",
    # With one task for each core, an aggregate by message or by key would grow until it fills the heap.
    "spark.sql.adaptive.coalescePartitions.initialPartitionNum": "128",
    "spark.sql.adaptive.advisoryPartitionSizeInBytes": "4m",
    # Otherwise each task of a shuffle writes a file for each of those partitions.
    "spark.shuffle.sort.bypassMergeThreshold": "1",
    "spark.buffer.pageSize": "2m",
}
_COLLECTOR_OPTIONS: Final = "-XX:+UseParallelGC -Xmn256m -XX:GCTimeRatio=4"
"""The default collector takes more of the heap the longer a job runs, however little of it is in use."""


def analyze(
    source: Source,
    *,
    queues: str | Iterable[str] | None = None,
    since: Moment | None = None,
    until: Moment | None = None,
    slo: Duration = 30.0,
    to: str | Path | None = None,
    spark: SparkSession | None = None,
    master: str = DEFAULT_MASTER,
    progress: Progress = no_progress,
    **options: object,
) -> AnalysisReport:
    """Explain how long messages waited, why they waited too long, and what failed.

    Parts of the source that are missing or damaged raise no error. The report lists them in `gaps`.
    docs/guide/analyze.md describes the figures.

    Args:
        source: A log archive, data directories or their parent, or the URL of a cluster.
        queues: Names or ids; by default all.
        since: The start of the analysis: a datetime, ISO 8601 text, seconds since 1970, or a duration
            before now such as "24h". UTC is the default zone.
        until: Likewise, its end.
        slo: The longest acceptable wait, in seconds or as text such as "5m".
        to: A directory in which to write the table `attempts` as Parquet. Executors must see it at the
            same path. Only the files of an earlier analysis are replaced.
        spark: The session to run on. Without one, a session is started and stopped.
        master: The Spark master of that session.
        progress: Called with a description, the work done and the total.
        **options: Options of the data source, such as `tlsCa`.

    Raises: InvalidArgument, QueueNotFound, SparkUnavailableError, SparkQueryError, OSError; with a URL,
    what a client raises; Busy when a node stops or compacts a file during the analysis.
    """
    places = [source] if isinstance(source, str | Path) else list(source)
    described = ", ".join(map(_describe, places))
    # Durations before now are resolved once, because Spark takes a while to start.
    span = TimeSpan.parse(since, until)
    slo_micros = positive_micros(slo, "--slo")
    if not 0 < slo_micros <= _SLO_MICROS_MAX:
        raise InvalidArgument("--slo must be between a microsecond and ten years")
    directory = None if to is None else parquet_files.checked_directory(to)
    if spark is None:
        progress("starting Spark", 0, None)
    starting = _own_session(master, places) if spark is None else nullcontext(spark)
    with starting as running, task_errors():
        progress("replaying the log", 0, None)
        # Both are taken before the read, because the source may grow during it.
        read_at = datetime.now(UTC)
        archive_end = scans.archive_end(scans.reader_options(places, None, options))
        with read_history(
            running,
            places,
            queues=queues,
            since=_datetime(span.since),
            until=_datetime(span.until),
            allow_gaps=True,
            only_attempts=False,
            **options,
        ) as history:
            if queues is None:
                history = _without_system_queues(history)
            if any(map(is_url, places)):
                history = _lasting_until(history, read_at, span)
            # An archive's groups end at different times. What waits at the end of one group's log
            # may have been delivered before another's ends, and must not look like an outage.
            complete_until = min(history.until, _datetime(archive_end) or history.until)
            aggregates = aggregate(
                running,
                replace(history, gaps=[*history.gaps, *_early_ends(history, complete_until, span)]),
                slo_micros=slo_micros,
                complete_until=complete_until,
                progress=progress,
            )
            if directory is not None:
                progress("writing attempts", 0, None)
                parquet_files.write_attempts(history.attempts, directory)
    return make_report(described, aggregates)


def _describe(place: str | Path) -> str:
    """A part of the source, without credentials. A wrong one raises InvalidArgument before Spark starts."""
    if is_url(place):
        return parse_url(str(place)).public_url
    if is_s3(place):
        return redact(str(place))
    if not local_path(place).is_dir():
        raise InvalidArgument(
            f"{place} is not a directory; give a log archive, data directories or a cluster's URL"
        )
    return str(place)


def _datetime(micros: int | None) -> datetime | None:
    return None if micros is None else scans.moment(micros)


def _without_system_queues(history: History) -> History:
    """A secured cluster's own queues need no consumer, and would lead every report as outages."""
    is_system = sql.col("queue_name").isin(*SYSTEM_QUEUES)
    return replace(history, periods=history.periods.where(~is_system.eqNullSafe(True)))


def _lasting_until(history: History, read_at: datetime, span: TimeSpan) -> History:
    """A cluster writes nothing while nothing happens, but its backlog goes on waiting."""
    until = max(history.until, min(read_at, _datetime(span.until) or read_at))
    since = max(history.since, min(until, _datetime(span.since) or history.since))
    return replace(history, since=since, until=until)


def _early_ends(history: History, complete_until: datetime, span: TimeSpan) -> Iterator[str]:
    """Gaps at the end of the source, without which a stopped archiver would look like a quiet time."""
    if history.until - complete_until > _ARCHIVE_LAG_MAX:
        yield f"some groups are archived only up to {complete_until:%Y-%m-%dT%H:%M:%SZ}"
    since = _datetime(span.since)
    if since is not None and history.until < since:
        yield f"the source has nothing from {since:%Y-%m-%dT%H:%M:%SZ} on"


def _is_small(places: Sequence[str | Path]) -> bool:
    """Only a local source is measured."""
    if any(is_url(place) or is_s3(place) for place in places):
        return False
    size = 0
    for place in places:
        for path in local_path(place).rglob("*"):
            # A running node or archiver may delete a file at any time.
            with suppress(OSError):
                size += path.stat().st_size
            if size > _SMALL_BYTES:
                return False
    return True


@contextmanager
def _own_session(master: str, places: Sequence[str | Path]) -> Iterator[SparkSession]:
    settings = dict(_SETTINGS)
    is_short = is_local(master) and _is_small(places)
    if is_local(master) and not is_short:
        settings |= _LOCAL_SETTINGS | {"spark.driver.extraJavaOptions": _COLLECTOR_OPTIONS}
    with session(
        app_name="raftq analyze", master=master, short_job=is_short, settings=settings
    ) as spark:
        if is_local(master):
            # A failure is raised, so its logged stack traces add nothing.
            spark.sparkContext.setLogLevel("OFF")
        yield spark
