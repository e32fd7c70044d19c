"""The entry point of an analysis: `analyze` reads a log, measures its waits and failures, and returns a report.

The command `raftq analyze` calls it, and so can programs. It starts Spark if the source is large.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

import pyarrow as pa
from pyspark.sql import SparkSession

from raftq.archive.repository import find_archive
from raftq.base.limits import SECOND
from raftq.base.redaction import redact
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.base.text.parsing import Duration
from raftq.client.transport.url import parse_url
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.copies.stores.opening import is_s3, open_store
from raftq.copies.stores.s3_store import S3Store
from raftq.errors import InvalidArgument
from raftq.spark.analysis import array_columns, parquet_files, read_summaries, scans
from raftq.spark.analysis.aggregates import Aggregates, Stretch
from raftq.spark.analysis.analysis_report import AnalysisReport, make_report
from raftq.spark.analysis.attempts import attempts_in
from raftq.spark.analysis.look_back import without_idle_pasts
from raftq.spark.analysis.queries import aggregate
from raftq.spark.analysis.read_summaries import balances_of
from raftq.spark.analysis.scans import Source
from raftq.spark.analysis.span_reading import SpanReading, read_periods
from raftq.spark.analysis.wait_table import AnalysisScope
from raftq.spark.datasets import Keyed
from raftq.spark.session import is_local, session
from raftq.spark.source_paths import absolute_path, is_url, source_path
from raftq.spark.task_runner import DEFAULT_MASTER, Progress, no_progress, task_errors
from raftq.spark.time_span import Moment, TimeSpan, positive_us

_SLO_US_MAX: Final = 3_650 * 86_400 * SECOND
_ARCHIVE_LAG_MAX: Final = 300 * SECOND
"""A working archiver keeps the ends of all groups closer together than this."""

_SETTINGS: Final = {
    # Other readers take Spark's default timestamps for local times.
    "spark.sql.parquet.outputTimestampType": "TIMESTAMP_MICROS"
}
_LOCAL_SETTINGS: Final = {
    # The tasks compress their tables themselves.
    "spark.sql.inMemoryColumnarStorage.compressed": "false",
    "spark.buffer.pageSize": "2m",
}


def analyze(
    source: Source,
    *,
    queues: str | Iterable[str] | None = None,
    since: Moment | None = None,
    until: Moment | None = None,
    slo: Duration = 30.0,
    to: str | Path | None = None,
    tables: str | Path | None = None,
    spark: SparkSession | None = None,
    master: str = DEFAULT_MASTER,
    progress: Progress = no_progress,
    **options: object,
) -> AnalysisReport:
    """Explain how long messages waited, why they waited too long, and what failed.

    Parts of the source that are missing or damaged raise no error. The report lists them in `gaps`.
    docs/audit/analyze.md describes the figures.

    Args:
        source: A log archive, data directories or their parent, or the URL of a cluster.
        queues: Names or ids; by default all.
        since: The start of the analysis: a datetime, ISO 8601 text, seconds since 1970, or a duration
            before now such as "24h". UTC is the default zone.
        until: Likewise, its end.
        slo: The longest acceptable wait, in seconds or as text such as "5m".
        to: A directory in which to write the table `attempts` as Parquet. Executors must see it at the
            same path. Only the files of an earlier analysis are replaced.
        tables: A directory or s3://BUCKET/PREFIX that keeps Parquet tables of an archive's
            intervals, so that each is replayed only once. Those of pruned intervals are deleted.
        spark: The session to run on. Without one, a session is started and stopped, unless the source
            is small, the master is local and there is no `to`. Then this process does the work.
        master: The Spark master of that session.
        progress: Called with a description, the work done and the total.
        **options: Options of the data source, such as `tlsCa`.

    Raises: InvalidArgument, QueueNotFound, SparkUnavailableError, SparkQueryError, OSError; with a URL,
    what a client raises; Busy when a node stops or compacts a file during the analysis.
    """
    places = [source] if isinstance(source, (str, Path)) else list(source)
    described = ", ".join(map(_describe, places))
    # Durations before now are resolved once, because Spark takes a while to start.
    span = TimeSpan.parse(since, until)
    slo_us = positive_us(slo, "--slo")
    if not 0 < slo_us <= _SLO_US_MAX:
        raise InvalidArgument("--slo must be between a microsecond and ten years")
    directory = None if to is None else parquet_files.checked_directory(to)
    source_options = scans.reader_options(places, queues, options)
    store = None if tables is None else _tables_store(tables, places)
    with ExitStack() as own_session, task_errors(), ExitStack() as lifetime:
        start_spark = partial(_start_spark, own_session, master, progress)
        if spark is None and (directory is not None or not is_local(master)):
            spark = start_spark()
        progress("replaying the log", 0, None)
        # This is taken before the read, because a cluster's log may grow during it.
        read_at = round(datetime.now(UTC).timestamp() * SECOND)
        reading = read_periods(spark, source_options, span, lifetime, tables=store, start_spark=start_spark)
        if any(map(is_url, places)):
            reading = _lasting_until(reading, read_at, span)
        # A period is one wait of a message, with the delivery that ended it, if any.
        periods = reading.periods.map(_without_system_queues) if queues is None else reading.periods
        if span.since is not None:
            bounds = {"since": span.since, "until": reading.until}
            periods = periods.map(partial(without_idle_pasts, reading.idle_logs, **bounds))
        aggregates = _aggregates(replace(reading, periods=periods), span, slo_us, progress)
        balances = balances_of(reading.periods, reading.discarded_at_send, reading.names)
        if queues is None:
            balances = [each for each in balances if each.queue_name not in SYSTEM_QUEUES]
        if directory is not None:
            progress("writing attempts", 0, None)
            parquet_files.write_attempts(attempts_in(reading.periods, span), directory)
    report = make_report(described, aggregates, archive=_archive_place(places))
    return replace(report, balance=balances, intervals_replayed=reading.intervals_replayed)


def _aggregates(reading: SpanReading, span: TimeSpan, slo_us: int, progress: Progress) -> Aggregates:
    # An archive's Raft groups end at different times. What waits at the end of one group's log
    # may have been delivered before another's ends, and must not look like an outage.
    end = reading.until if reading.archive_end is None else min(reading.until, reading.archive_end)
    scope = AnalysisScope(since=reading.since, until=reading.until, complete_until=end, slo=slo_us)
    pauses: dict[str, list[Stretch]] = {}
    # Marks are the events that concern no single message.
    pauses_by_id = read_summaries.pauses_of(reading.marks, reading.until, since=reading.since)
    for queue, stretches in pauses_by_id.items():
        pauses.setdefault(reading.names.get(queue, f"#{queue}"), []).extend(stretches)
    unconsumed = read_summaries.unconsumed_logs(reading.marks)
    logs = {reading.names.get(queue, "") for queue in unconsumed}  # Queues with `retain="log"`.
    whole = Stretch(scope.since / SECOND, scope.until / SECOND)
    by_queue = read_summaries.silences_by_queue(reading.marks, reading.served_queues, whole)
    silences = {reading.names.get(queue, f"#{queue}"): own for queue, own in by_queue.items()}
    aggregates = aggregate(
        reading.periods, scope, pauses=pauses, silences=silences, logs=logs, tasks=reading.buckets, progress=progress
    )
    gaps = [*reading.gaps, *_early_ends(scope, span)]
    limits = read_summaries.limits_of(reading.marks, reading.names)
    groups: dict[str, frozenset[int]] = {}
    for group, queue in reading.served_queues:
        name = reading.names.get(queue, f"#{queue}")
        groups[name] = groups.get(name, frozenset()) | {group}
    outages = read_summaries.outages_of(reading.marks)
    return replace(aggregates, gaps=gaps, outages=outages, silences=silences, limits=limits, groups=groups)


def _archive_place(places: Sequence[str | Path]) -> str | None:
    """The source as a command can name it from any directory, if it is a log archive."""
    paths = [each if is_url(each) else source_path(str(each)) for each in places]
    if find_archive(paths) is None:
        return None
    [place] = places
    return str(place) if is_s3(place) else str(absolute_path(place).absolute())


def _tables_store(tables: str | Path, places: Sequence[str | Path]) -> DirectoryStore | S3Store:
    """Open the store that `--tables` names. Raises InvalidArgument unless the source is a log archive."""
    archive = find_archive([each if is_url(each) else source_path(str(each)) for each in places])
    if archive is None:
        raise InvalidArgument(
            "--tables needs a log archive as the source; make one with `raftq archive`, or leave it out"
        )
    if is_s3(tables):
        return open_store(tables)
    if not str(tables) or "://" in str(tables) or str(tables).lower().startswith("s3:"):
        raise InvalidArgument("--tables takes a directory or s3://BUCKET/PREFIX")
    return DirectoryStore(parquet_files.checked_directory(tables))


def _describe(place: str | Path) -> str:
    """Name a part of the source, without credentials. A wrong one raises InvalidArgument before Spark starts."""
    if is_url(place):
        return parse_url(str(place)).public_url
    if is_s3(place):
        return redact(str(place))
    if not absolute_path(place).is_dir():
        raise InvalidArgument(f"{place} is not a directory; give a log archive, data directories or a cluster's URL")
    return str(place)


def _without_system_queues(periods: pa.Table) -> Keyed:
    """Drop the rows of the cluster's own queues.

    A secured cluster has some that need no consumer, and they would lead every report as outages.
    """
    is_system = array_columns.is_among(periods["queue_name"], SYSTEM_QUEUES)
    yield 0, periods.filter(~is_system) if is_system.any() else periods


def _lasting_until(reading: SpanReading, read_at: int, span: TimeSpan) -> SpanReading:
    """Extend the analyzed time to the read's: an idle cluster writes nothing, but its backlog goes on waiting."""
    until = max(reading.until, min(read_at, span.until or read_at))
    since = max(reading.since, min(until, span.since or reading.since))
    return replace(reading, since=since, until=until)


def _early_ends(scope: AnalysisScope, span: TimeSpan) -> Iterator[str]:
    """Report a source that ends early as gaps, or a stopped archiver would look like a quiet time."""
    if scope.until - scope.complete_until > _ARCHIVE_LAG_MAX:
        end = scans.moment(scope.complete_until)
        yield f"some groups are archived only up to {end:%Y-%m-%dT%H:%M:%SZ}"
    if span.since is not None and scope.until < span.since:
        yield f"the source has nothing from {scans.moment(span.since):%Y-%m-%dT%H:%M:%SZ} on"


def _start_spark(lifetime: ExitStack, master: str, progress: Progress) -> SparkSession:
    progress("starting Spark", 0, None)
    spark = lifetime.enter_context(_own_session(master))
    progress("replaying the log", 0, None)
    return spark


@contextmanager
def _own_session(master: str) -> Iterator[SparkSession]:
    """Start Spark. The JVM only moves tables between Python tasks, so a local one needs no optimizing compiler."""
    settings = _SETTINGS | _LOCAL_SETTINGS if is_local(master) else _SETTINGS
    with session(app_name="raftq analyze", master=master, short_job=is_local(master), settings=settings) as spark:
        if is_local(master):
            # A failure is raised, so its logged stack traces add nothing.
            spark.sparkContext.setLogLevel("OFF")
        yield spark
