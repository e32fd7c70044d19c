"""`read_history`: the tables that explain one source, from one replay of its log.

Three tables are staged in Spark's disk cache, which works on any master: the events as ranges, the
messages, and the periods that `periods` makes of both. The tables of a `History` are views of those.
"""

from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple, Self

from pyspark import StorageLevel
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as sql

from raftq.errors import Corrupted
from raftq.past.events import HELD, KINDS
from raftq.spark.analysis import periods, scans
from raftq.spark.analysis.scans import Source
from raftq.spark.tables import EVENTS, schema_of
from raftq.spark.time_span import Moment, TimeSpan

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_GAPS_MAX: Final = 1_000
"""The driver collects at most this many descriptions of damage from a table."""


@dataclass(frozen=True, kw_only=True)
class History:
    """What happened in a span of log time. Use it in a `with` block, whose end frees the staged tables."""

    events: DataFrame
    """The table `events`, with its default columns and `due_at`."""
    messages: DataFrame
    """The messages that were sent in the span: queue, queue_name, partition, offset, key and sent_at."""
    attempts: DataFrame
    """The deliveries that began in the span; see `raftq.spark.analysis.attempts.attempts`."""
    earlier_attempts: DataFrame
    """The deliveries that began before the argument `since` and were still open then."""
    waiting: DataFrame
    """Each time that a message waited in a subscription and was not delivered.

    The columns are queue_name, queue, subscription, partition, offset, key, due_at, left_at, reason and
    outcome. `outcome` is "discarded" or "dead", for `reason`, or "waiting", and `left_at` is then null.
    A delayed message can leave before its `due_at`, or be due after `until`. Duplicates never wait.
    """
    gaps: list[str]
    """What the source lacks. It is empty unless gaps were allowed."""
    since: datetime
    until: datetime
    """The span of log time that the tables cover, in UTC."""
    _staged: ExitStack = field(default_factory=ExitStack, repr=False, compare=False)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self._staged.close()


class _Summary(NamedTuple):
    """Aggregates of the staged events. Times are in microseconds."""

    event_count: int
    first_time: int
    last_time: int


def read_history(
    spark: SparkSession,
    source: Source,
    *,
    queues: str | Iterable[str] | None = None,
    since: Moment | None = None,
    until: Moment | None = None,
    allow_gaps: bool = False,
    **options: object,
) -> History:
    """Replay a log once, and return its tables.

    The arguments and errors are those of `raftq.spark.analysis.attempts.attempts`.
    """
    bounds = TimeSpan.parse(since, until)
    reader_options = scans.reader_options(source, queues, options)
    event_scan = scans.plan_events(reader_options, allow_gaps=allow_gaps)
    message_scan = scans.plan_messages(reader_options, allow_gaps=allow_gaps)
    with ExitStack() as staged:
        positioned = event_scan.rows(spark).withColumn(
            "position", sql.monotonically_increasing_id()
        )
        ranges = _stage(positioned, staged)
        messages = _stage(message_scan.rows(spark).withColumnRenamed("log_time", "sent_at"), staged)
        gaps = [*event_scan.gaps, *message_scan.gaps, *_errors(ranges), *_errors(messages)]
        if gaps and not allow_gaps:
            raise Corrupted(f"{gaps[0]} (allow_gaps=True reads what is left)")
        summary = _summarize(ranges)
        ranges = ranges.where(sql.col("error").isNull() & _is_before("log_time", bounds.until))
        messages = messages.where(sql.col("error").isNull() & _is_before("sent_at", bounds.until))
        tasks_min = int(spark.conf.get("spark.sql.shuffle.partitions") or 1)
        all_periods = _stage(
            periods.periods_of(
                ranges, messages, event_count=summary.event_count, tasks_min=tasks_min
            ),
            staged,
        )
        names = _stage(ranges.select("queue", "queue_name").distinct(), staged)
        attempts = periods.attempts_of(all_periods, names)
        waiting = periods.waiting_of(all_periods, names, ranges)
        events = periods.each_message(ranges.where(sql.col("event").isin(*KINDS)))
        start = bounds.since or 0
        first_time = max(summary.first_time, start)
        last_time = (
            summary.last_time if bounds.until is None else min(summary.last_time, bounds.until)
        )
        return History(
            events=events.where(~_is_before("log_time", start)).select(
                *schema_of(EVENTS).fieldNames(), "due_at"
            ),
            messages=messages.where(~_is_before("sent_at", start)).drop("error"),
            attempts=attempts.where(~_is_before("delivered_at", start)),
            earlier_attempts=attempts.where(
                _is_before("delivered_at", start) & _lasts_until("ended_at", start)
            ),
            waiting=waiting.where(_lasts_until("left_at", start)),
            gaps=list(dict.fromkeys(gaps)),
            since=_datetime(min(first_time, last_time)),
            until=_datetime(last_time),
            _staged=staged.pop_all(),
        )


def _stage(rows: DataFrame, staged: ExitStack) -> DataFrame:
    """The stack frees tables in reverse order, so Spark never rebuilds one that depends on a freed one."""
    rows.persist(StorageLevel.DISK_ONLY)
    staged.callback(rows.unpersist)
    return rows


def _errors(rows: DataFrame) -> list[str]:
    errors = rows.where(sql.col("error").isNotNull()).select("error")
    return [row.error for row in errors.distinct().orderBy("error").limit(_GAPS_MAX).collect()]


def _summarize(ranges: DataFrame) -> _Summary:
    micros = sql.unix_micros("log_time")
    # A delivery that is open at the start has a time from before the log, and an empty log has the time 0.
    is_covered = ~sql.col("event").isin("delivered", HELD) & (micros > 0)
    (row,) = ranges.agg(
        sql.sum("count").alias("event_count"),
        sql.min(sql.when(is_covered, micros)).alias("first_time"),
        sql.max(micros).alias("last_time"),
    ).collect()
    return _Summary(
        event_count=row.event_count or 0,
        first_time=row.first_time or 0,
        last_time=row.last_time or 0,
    )


def _is_before(column: str, micros: int | None) -> Column:
    """A bound of None is after all times."""
    if micros is None:
        return sql.lit(True)
    return sql.col(column) < sql.timestamp_micros(sql.lit(micros))


def _lasts_until(end: str, micros: int) -> Column:
    return sql.col(end).isNull() | ~_is_before(end, micros)


def _datetime(micros: int) -> datetime:
    return _EPOCH + timedelta(microseconds=micros)
