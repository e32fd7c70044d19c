"""Provides `read_history`, which replays a log once and gives Spark users its events and deliveries as DataFrames.

The source is read as for `raftq analyze` (see `span_reading`). The DataFrames of a `History` are views of the
intermediate tables that this leaves on the executors' disks. A log lease keeps a running cluster from
compacting its log files meanwhile.
"""

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Final, Self

import numpy as np
import pyarrow as pa
from pyspark.sql import Column, DataFrame, SparkSession, Window
from pyspark.sql import functions as sql
from pyspark.sql.types import BooleanType, StructField, StructType

from raftq.broker.queue.effects import WAITING
from raftq.past.log_events import FILTER, HELD, KINDS
from raftq.spark.analysis import array_columns, pairing, scans
from raftq.spark.analysis.array_columns import integers, is_among, is_within
from raftq.spark.analysis.attempts import attempts_in
from raftq.spark.analysis.event_tables import EventTables, queue_names
from raftq.spark.analysis.look_back import ReadPurpose
from raftq.spark.analysis.scans import Source
from raftq.spark.analysis.span_reading import SpanReading, read_periods
from raftq.spark.datasets import Keyed
from raftq.spark.table_schemas import EVENTS, arrow_schema, columns_of, schema_of
from raftq.spark.task_runner import task_errors
from raftq.spark.time_span import Moment, TimeSpan

_MESSAGE: Final = ("offset", "partition", "queue")
_MESSAGES: Final = pa.schema(
    {
        **dict.fromkeys(("queue", "partition", "offset"), pa.int64()),
        "key": pa.binary(),
        "sent_at": array_columns.TIME,
        "queue_name": pa.string(),
    }
)
_RANGES: Final = arrow_schema(
    StructType([*schema_of(EVENTS, columns_of(EVENTS)), StructField("is_given_back", BooleanType())])
)
_USES: Final = (WAITING, "delivered", HELD)
"""The events by which a subscription has messages under its filter."""
_LAST_OF_PERIODS: Final = ("task", "returned_to")
"""These follow all other columns, because programs may take those by position."""
_PERIODS: Final = (
    *(name for name in pairing.ATTEMPTS.names if name not in _LAST_OF_PERIODS),
    *("due_by", "first_due_at", "is_first", "is_retry", "is_failed", "is_given_back"),
    *("left_at", "reason"),
    *_LAST_OF_PERIODS,
)
_WAITING: Final = (
    *("queue_name", "queue", "subscription", "partition", "offset", "key"),
    *("due_at", "left_at", "reason", "outcome"),
)


@dataclass(frozen=True, kw_only=True)
class History:
    """What happened in a span of time. Use it in a `with` block, whose end frees tables and log leases."""

    events: DataFrame
    """The table `events`, with its default columns, `due_at` and `is_given_back` (see `LogEvent`)."""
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
    A delayed message can leave before its `due_at`, or be due after `until`. Duplicates and filtered
    messages never wait.
    """
    periods: DataFrame
    """The rows and columns of `attempts`, `earlier_attempts` and `waiting` together.

    It has these added columns:

    - `due_by`: where `due_at` is unknown, when the message was first seen waiting.
    - `is_failed`: the attempt expired, made a dead letter, had an error or counted against the delivery limit.
    - `is_given_back`: it was nacked without a count, a reason or a delay, as from a prefetch buffer.
    - `first_due_at`: when the message was due before it was requeued like that any number of times.
    - `is_first`: the message has had no attempt before. `is_retry`: it has had one that failed.
    """
    filters: DataFrame
    """The filter of each subscription that had messages in the span: queue_name, subscription and filter.

    `filter` is JSON text, or "" for none. A name has several rows if its filter changed in the span.
    """
    gaps: list[str]
    """What the source lacks. It is empty unless gaps were allowed."""
    since: datetime
    until: datetime
    """The span that the tables cover, in UTC by the timestamps in the log."""
    _staged: ExitStack = field(default_factory=ExitStack, repr=False, compare=False)
    _log_leases: ExitStack = field(default_factory=ExitStack, repr=False, compare=False)

    def end_log_leases(self) -> None:
        """Let a cluster compact its logs. Once it has, queries fail if an executor is lost."""
        self._log_leases.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self._staged.close()


def read_history(
    spark: SparkSession,
    source: Source,
    *,
    queues: str | Iterable[str] | None = None,
    since: Moment | None = None,
    until: Moment | None = None,
    allow_gaps: bool = False,
    only_attempts: bool = False,
    **options: object,
) -> History:
    """Replay a log once, and return its tables.

    The arguments and errors are those of `raftq.spark.analysis.attempts.attempts`. With `only_attempts`,
    an archive is read back only as far as the table `attempts` needs, so the others may lack keys and times.
    """
    span = TimeSpan.parse(since, until)
    source_options = scans.reader_options(source, queues, options)
    start = span.since or 0
    with task_errors(), ExitStack() as staged:
        log_leases = staged.enter_context(ExitStack())
        reading = read_periods(
            spark,
            source_options,
            span,
            staged,
            purpose=ReadPurpose.ATTEMPTS if only_attempts else ReadPurpose.HISTORY,
            in_full=True,
            allow_gaps=allow_gaps,
            log_leases=log_leases,
        )
        periods = reading.periods.frame(pairing.PERIODS).select(*_PERIODS)
        to_ranges = partial(_ranges_in, reading.names, reading.commit_marks)
        ranges = reading.event_tables.map(to_ranges).frame(_RANGES)
        return History(
            events=_events(ranges, _messages(reading, TimeSpan(until=span.until)), reading, start),
            messages=_messages(reading, span),
            attempts=attempts_in(reading.periods, span),
            earlier_attempts=periods.where(_is_before("delivered_at", start)).select(*pairing.ATTEMPTS.names),
            waiting=periods.where(sql.isnull("delivered_at")).select(*_WAITING),
            periods=periods,
            filters=_filters(ranges, start),
            gaps=list(reading.gaps),
            since=scans.moment(reading.since),
            until=scans.moment(reading.until),
            _staged=staged.pop_all(),
            _log_leases=log_leases,
        )


def _ranges_in(names: Mapping[int, str], commit_marks: Mapping[int, int], tables: EventTables) -> Keyed:
    """The events that a history needs, as a table of `_RANGES`."""
    rows = tables.events.filter(is_among(tables.events["event"], [*KINDS, *_USES, FILTER]))
    if not len(rows):
        return
    group = rows["group"][0].as_py()
    rows = array_columns.with_columns(
        rows,
        queue_name=queue_names(rows, names),
        # Whether the entry is known to be committed.
        marked=integers(rows["index"]) <= commit_marks.get(group, np.inf),
        **dict.fromkeys(("published_at", "error"), pa.nulls(len(rows))),
    )
    yield 0, rows.select(_RANGES.names).cast(_RANGES)  # Each value of a `Dataset` has a key.


def _messages(reading: SpanReading, span: TimeSpan) -> DataFrame:
    """One row for each message, although each move of its partition to another group has stored a copy."""
    rows = reading.event_tables.map(partial(_messages_in, reading.names, span)).frame(_MESSAGES)
    return rows.select("queue", "queue_name", "partition", "offset", "key", "sent_at").distinct()


def _messages_in(names: Mapping[int, str], span: TimeSpan, tables: EventTables) -> Keyed:
    rows = tables.messages.filter(is_within(tables.messages["sent_at"], span))
    rows = array_columns.with_columns(rows, queue_name=queue_names(rows, names))
    yield 0, rows.select(_MESSAGES.names)


def _events(ranges: DataFrame, messages: DataFrame, reading: SpanReading, start: int) -> DataFrame:
    is_chosen = sql.col("event").isin(*KINDS) & ~_is_before("log_time", start)
    events = _each_message(ranges.where(is_chosen & (sql.col("count") > 0)))
    if reading.gaps:
        events = _without_restated_deliveries(events)
    # If a forced recovery has reused an offset, the newest message counts, as in `attempts`.
    sends = messages.groupBy(*_MESSAGE).agg(sql.max("sent_at").alias("published_at"))
    events = events.drop("published_at").join(sends.hint("merge"), list(_MESSAGE), "left")
    return events.select(*schema_of(EVENTS).fieldNames(), "due_at", "is_given_back")


def _without_restated_deliveries(events: DataFrame) -> DataFrame:
    """Drop the duplicates that arise because the snapshot after a gap lists the open deliveries again."""
    delivery = Window.partitionBy(*_MESSAGE, "subscription", "event", "delivery", "log_time")
    is_repeated = sql.col("index") > sql.min("index").over(delivery)
    is_restated = (sql.col("event") == "delivered") & is_repeated
    return events.withColumn("is_restated", is_restated).where("NOT is_restated")


def _filters(ranges: DataFrame, start: int) -> DataFrame:
    """The table `History.filters`, without filters that were replaced before their first use from `start` on."""
    key = ["queue_name", "queue", "partition", "subscription"]
    is_use = sql.col("event").isin(*_USES) & ~_is_before("log_time", start)
    first_uses = ranges.where(is_use).groupBy(*key).agg(sql.min("log_time").alias("first_use"))
    replaced_at = sql.lead("log_time").over(Window.partitionBy(*key).orderBy("log_time"))
    notes = ranges.where(sql.col("event") == FILTER).withColumn("replaced_at", replaced_at)
    is_used = sql.isnull("replaced_at") | (sql.col("replaced_at") > sql.col("first_use"))
    notes = notes.join(first_uses, key).where(is_used)
    text = sql.coalesce("reason", sql.lit("")).alias("filter")
    return notes.select("queue_name", "subscription", text).distinct()


def _each_message(ranges: DataFrame) -> DataFrame:
    """One row for each message of the events, none of which may be an empty range."""
    offsets = sql.sequence("offset", sql.col("offset") + sql.col("count") - 1)
    return ranges.withColumn("offset", sql.explode(offsets)).withColumn("count", sql.lit(1).cast("bigint"))


def _is_before(column: str, micros: int) -> Column:
    return sql.col(column) < sql.timestamp_micros(sql.lit(micros))
