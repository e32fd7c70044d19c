"""Turns events into *periods*: the times that a message spent in flight, or waited without being delivered.

The events of one message in one subscription are put in order, and each is read with its neighbors:

    waiting   delivered   nacked   delivered   nacked   discarded
    `-------- attempt 1 ------'                   `-- a wait --'
                            `----- attempt 2 -----'

Rules:

1. The order is that of `move`, `index` and `position`, never that of log time. The commands of an entry
   share their log time, and the log times of two groups differ.
2. An event that restates the one before it (see `raftq.past.waits`) is dropped, or a delivery that is
   open at a move or a gap would appear twice.
3. A dead letter ends either an attempt or a wait, never both, so that the two tables can be added up.
4. Events and messages are shuffled once each. The windows and the join share that partitioning.
"""

from typing import Final

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as sql

from raftq.past.events import HELD
from raftq.past.waits import BACKLOG, BEGAN
from raftq.queue.journal import DEPARTED, REMOVED, WAITING
from raftq.queue.state.dead_letters import DELIVERY_LIMIT
from raftq.queue.state.origins import REPEATED

_MESSAGE: Final = ("offset", "partition", "queue")
"""The offset comes first, because Spark reads whole rows in a sort only if their first columns are equal."""
_ORDER: Final = ("move", "index", "position")
_DETAILS: Final = ("log_time", "due_at", "delivery", "delivery_count", "session", "reason")

_IN_FLIGHT: Final = ("delivered", HELD)
_UNACKED: Final = ("nacked", "expired", "requeued")
_WAITS: Final = (WAITING, BACKLOG, "redriven", *_UNACKED)
_LEAVES: Final = ("dead", "discarded", REMOVED)

ANALYSIS_COLUMNS: Final = (
    *("due_by", "first_due_at", "is_first", "is_retry", "is_failed", "is_given_back"),
)
"""The columns that only `History.periods` has."""

_EVENTS_PER_TASK: Final = 500_000
"""A task sorts about this many events in memory, so a longer log takes more tasks and no more memory."""


def each_message(ranges: DataFrame) -> DataFrame:
    """One row for each message of the events, none of which may be an empty range."""
    offsets = sql.sequence("offset", sql.col("offset") + sql.col("count") - 1)
    return ranges.withColumn("offset", sql.explode(offsets)).withColumn(
        "count", sql.lit(1).cast("bigint")
    )


def with_send_times(events: DataFrame, messages: DataFrame) -> DataFrame:
    """Fills in `published_at`, which the tasks of an archive know only within their own interval."""
    sends = messages.select(*_MESSAGE, "sent_at").hint("merge")
    return events.join(sends, list(_MESSAGE), "left").withColumn(
        "published_at", sql.coalesce("published_at", "sent_at")
    )


def periods_of(
    ranges: DataFrame, messages: DataFrame, *, event_count: int, tasks_min: int
) -> DataFrame:
    """The rows of both `attempts_of` and `waiting_of`.

    Args:
        ranges: Rows of the schema `WAITS`, and a `position` that ascends within each task.
        messages: The keys and send times.
        event_count: About how many events the ranges stand for.
        tasks_min: The least number of tasks.
    """
    tasks = max(event_count // _EVENTS_PER_TASK + 1, tasks_min)
    events = each_message(ranges.where(sql.col("subscription").isNotNull())).select(
        *_MESSAGE, "subscription", *_ORDER, "group", "event", "is_given_back", *_DETAILS
    )
    periods = _paired(_without_repeats(events.repartition(tasks, *_MESSAGE)))
    sends = messages.select(*_MESSAGE, "key", "sent_at").repartition(tasks, *_MESSAGE)
    # Without the hint, Spark may misjudge the size of `sends` and collect it on the driver.
    return periods.join(sends.hint("merge"), list(_MESSAGE), "left")


def _without_repeats(events: DataFrame) -> DataFrame:
    """Rule 2. The added column `last_seen` says where the message's last event is, even a dropped one."""
    life = Window.partitionBy(*_MESSAGE, "subscription").orderBy(*_ORDER)
    whole_life = life.rowsBetween(Window.unboundedPreceding, Window.unboundedFollowing)
    event = sql.col("event")
    before = sql.lag("event").over(life)
    repeats_delivery = (
        event.isin(*_IN_FLIGHT)
        & before.isin(*_IN_FLIGHT)
        & (sql.lag("delivery").over(life) == sql.col("delivery"))
    )
    # After a gap, the message may have had attempts that the reader does not see. Its old due time is
    # then wrong. A redrive's event has no delivery count to tell that by.
    has_same_attempts = sql.lag("delivery_count").over(life).eqNullSafe(sql.col("delivery_count"))
    repeats_wait = (
        (event == BACKLOG) & before.isin(*_WAITS) & (has_same_attempts | (before == "redriven"))
    )
    marked = events.withColumns(
        {
            "is_repeat": sql.coalesce(repeats_delivery | repeats_wait, sql.lit(False)),
            "last_seen": sql.last(sql.struct("group", "move", "index")).over(whole_life),
        }
    )
    return marked.where(~sql.col("is_repeat"))


def _paired(events: DataFrame) -> DataFrame:
    life = Window.partitionBy(*_MESSAGE, "subscription").orderBy(*_ORDER)
    so_far = life.rowsBetween(Window.unboundedPreceding, Window.currentRow)
    event = sql.col("event")
    # A requeue has a reason only if the message is blamed for a consumer that vanished.
    is_harmless = sql.col("is_given_back") | ((event == "requeued") & sql.isnull("reason"))
    # With a delay, the message is postponed, and its wait begins anew.
    gives_back = sql.col("is_given_back") & sql.col("due_at").eqNullSafe(sql.col("log_time"))
    new_due_at = sql.when(event.isin(*_WAITS) & ~gives_back, sql.coalesce("due_at", "log_time"))
    neighbors = events.withColumns(
        {
            "first_due_at": sql.last(new_due_at, ignorenulls=True).over(so_far),
            "harmless_ends": sql.count_if(is_harmless).over(so_far),
            "next_is_harmless": sql.lead(is_harmless).over(life),
            "next_gives_back": sql.lead(gives_back).over(life),
            "due_before": sql.lag("due_at").over(life),
            "waited_at": sql.lag(sql.when(sql.col("event") == BACKLOG, sql.col("log_time"))).over(
                life
            ),
            "next_event": sql.lead("event").over(life),
            "next_at": sql.lead("log_time").over(life),
            "next_reason": sql.lead("reason").over(life),
            "next_delivery": sql.lead("delivery").over(life),
            "next_index": sql.lead("index").over(life),
            "then_event": sql.lead("event", 2).over(life),
            "then_reason": sql.lead("reason", 2).over(life),
            "then_index": sql.lead("index", 2).over(life),
        }
    )
    next_event = sql.col("next_event")
    is_attempt = event.isin(*_IN_FLIGHT)
    # A gap can hide the end of this delivery and the start of the one that the next event ends.
    is_settled = next_event.isin("acked", *_UNACKED) & (
        sql.col("next_delivery") == sql.col("delivery")
    )
    attempt_outcome = (
        sql.when(is_settled & _is_fatal("next_", "then_"), "dead")
        .when(is_settled, next_event)
        .when(next_event == REMOVED, "requeued")
        .otherwise("open")
    )
    wait_outcome = (
        sql.when(next_event.isNull(), "waiting")
        .when(next_event == "dead", "dead")
        .otherwise("discarded")
    )
    is_duplicate = (next_event == "discarded") & sql.col("next_reason").eqNullSafe(REPEATED)
    is_lost_wait = next_event.isin(*_LEAVES) & ~is_duplicate & ~_is_fatal("", "next_")
    is_wait = event.isin(*_WAITS) & (next_event.isNull() | is_lost_wait)
    has_end = ~is_attempt | (attempt_outcome != "open")
    deliveries = sql.coalesce("delivery_count", sql.lit(0))
    attempts_before = sql.when(is_attempt, deliveries - 1).otherwise(deliveries)
    is_unacked = is_attempt & sql.coalesce(is_settled & (next_event != "acked"), sql.lit(False))
    is_failed = is_unacked & (~sql.col("next_is_harmless") | (attempt_outcome == "dead"))
    return neighbors.where(is_attempt | is_wait).select(
        *_MESSAGE,
        "subscription",
        is_attempt.alias("is_attempt"),
        sql.when(is_attempt, sql.col("due_before")).otherwise(sql.col("due_at")).alias("due_at"),
        sql.when(is_attempt, sql.col("waited_at")).otherwise(sql.col("log_time")).alias("due_by"),
        "first_due_at",
        (attempts_before == 0).alias("is_first"),
        (attempts_before > sql.col("harmless_ends")).alias("is_retry"),
        is_failed.alias("is_failed"),
        (is_unacked & sql.col("next_gives_back")).alias("is_given_back"),
        "log_time",
        sql.when(has_end, sql.col("next_at")).alias("ended_at"),
        "delivery_count",
        sql.when(is_attempt, attempt_outcome).otherwise(wait_outcome).alias("outcome"),
        sql.when(~is_attempt | is_settled, sql.col("next_reason")).alias("reason"),
        "session",
        "delivery",
        sql.when(~is_attempt | ~has_end, sql.col("last_seen")).alias("last_seen"),
        sql.when(~has_end, sql.col("next_at")).alias("ended_by"),
    )


def _is_fatal(end: str, following: str) -> Column:
    """Whether an attempt's end made a dead letter. The arguments are the prefixes of two events' columns.

    That happens in the same entry, except that an SQS queue applies its limit at the next receive.
    """
    is_at_once = sql.col(f"{following}index") == sql.col(f"{end}index")
    is_at_limit = sql.col(f"{following}reason").eqNullSafe(DELIVERY_LIMIT)
    return (
        sql.col(f"{end}event").isin(*_UNACKED)
        & sql.col(f"{following}event").eqNullSafe("dead")
        & (is_at_once | is_at_limit)
    )


def attempts_of(periods: DataFrame, names: DataFrame) -> DataFrame:
    """The table `attempts`, and `ANALYSIS_COLUMNS`. `names` has the columns `queue` and `queue_name`."""
    # No duration may be negative. The log times of two groups can differ, and an SQS client can lease
    # a message again during its backoff.
    delivered_at = sql.col("log_time")
    due_at = sql.when(sql.col("due_at") > delivered_at, delivered_at).otherwise(sql.col("due_at"))
    ended_at = sql.when(sql.col("ended_at") < delivered_at, delivered_at).otherwise(
        sql.col("ended_at")
    )
    return _named(periods.where("is_attempt"), names).select(
        *("queue_name", "queue", "subscription", "partition", "offset", "key", "sent_at"),
        due_at.alias("due_at"),
        delivered_at.alias("delivered_at"),
        ended_at.alias("ended_at"),
        sql.col("delivery_count").alias("attempt"),
        "outcome",
        sql.col("reason").alias("error"),
        "session",
        "delivery",
        *ANALYSIS_COLUMNS,
    )


def _with_left_out(periods: DataFrame, ranges: DataFrame) -> DataFrame:
    """Adds the column `is_left_out`: whether a snapshot or a move in `ranges` follows the message's last event.

    Those restate each unfinished message. One that they leave out has finished in a part of the log that
    the reader lacks, and would otherwise seem to wait or to be in flight forever.
    """
    event = sql.col("event")
    restarts = ranges.where(event == BEGAN).groupBy(sql.col("group").alias("began_in"))
    departures = ranges.where(event == DEPARTED).groupBy("queue", "partition")
    is_left_out = (sql.col("last_seen.index") < sql.col("began_at")) | (
        sql.col("last_seen.move") < sql.col("departed_by")
    )
    return (
        periods.join(
            sql.broadcast(restarts.agg(sql.max("index").alias("began_at"))),
            sql.col("last_seen.group") == sql.col("began_in"),
            "left",
        )
        .join(
            sql.broadcast(departures.agg(sql.max("move").alias("departed_by"))),
            ["queue", "partition"],
            "left",
        )
        .withColumn("is_left_out", sql.coalesce(is_left_out, sql.lit(False)))
        .select(*periods.columns, "is_left_out")
    )


def without_earlier_gaps(periods: DataFrame, earlier_ranges: DataFrame, since: int) -> DataFrame:
    """Drops the deliveries that ended in a gap before `since`, which would seem open throughout the span."""
    is_over = sql.col("is_left_out") | (sql.unix_micros("ended_by") < since)
    ended_in_gap = sql.col("outcome").eqNullSafe("open") & sql.coalesce(is_over, sql.lit(False))
    return _with_left_out(periods, earlier_ranges).where(~ended_in_gap).drop("is_left_out")


def waiting_of(periods: DataFrame, names: DataFrame, ranges: DataFrame) -> DataFrame:
    """The waits that ended without a delivery, or have not ended."""
    waits = _with_left_out(periods.where(~sql.col("is_attempt")), ranges)
    has_vanished = sql.col("ended_at").isNull() & sql.col("is_left_out")
    return _named(waits.where(~has_vanished), names).select(
        *("queue_name", "queue", "subscription", "partition", "offset", "key", "due_at"),
        sql.col("ended_at").alias("left_at"),
        "reason",
        "outcome",
        *ANALYSIS_COLUMNS,
    )


def _named(rows: DataFrame, names: DataFrame) -> DataFrame:
    """Names are added last, so that they are not shuffled with each event."""
    return rows.join(sql.broadcast(names), "queue", "left")
