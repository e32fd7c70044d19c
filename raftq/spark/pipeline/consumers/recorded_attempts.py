"""Prepares `raftq replay --consumers`: reads the recorded deliveries, and estimates their handling times.

The attempts stay on the executors, in packed blocks, until `RecordedAttempts.map` sends them to the tasks that
simulate (play) the consumers. The driver gets one row for each subscription. A slot is one concurrent handler,
and the span is the replayed range of time.
"""

import tempfile
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby, islice
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeVar

import pyarrow as pa
from pyspark import StorageLevel
from pyspark.sql import DataFrame
from pyspark.sql import functions as sql

from raftq.base.endings import CANCELLED
from raftq.base.text.quantities import counted
from raftq.errors import InvalidArgument
from raftq.spark.analysis.history import History, read_history
from raftq.spark.cluster_connection import Connection
from raftq.spark.logs.node_source import open_nodes
from raftq.spark.pipeline.consumers.consumer_slots import SlotCounts
from raftq.spark.pipeline.consumers.handling_times import KeyContention, busy_slots, estimate_after, key_contention
from raftq.spark.pipeline.consumers.played_consumers import RecordedSubscription, pack
from raftq.spark.pipeline.consumers.scripts import (
    ABANDONED,
    DEAD,
    EXPIRED,
    GIVEN_BACK,
    NACKED,
    REQUEUED,
    SCHEDULED,
    WAITING,
    RecordedAttempt,
)
from raftq.spark.pipeline.recordings import log_recordings
from raftq.spark.pipeline.recordings.recording import Recording
from raftq.spark.pipeline.recordings.recording_sources import Source, open_recording
from raftq.spark.source_paths import is_url
from raftq.spark.task_runner import TaskRunner
from raftq.spark.time_span import TimeSpan

Result = TypeVar("Result")
Task = Callable[[Recording, Iterable[bytes]], Coroutine[Any, Any, Result]]
"""It gets a part of the recording, and the blocks with the attempts of that part's queues."""

BLOCK_ATTEMPTS: Final = 50_000
"""So many consecutive attempts of a subscription are estimated together."""

_DOUBTFUL_SHARE_MAX: Final = 0.1
"""A subscription's estimate is doubtful if that of more of its handled attempts is."""

_BLOCKS: Final = (
    "queue string, subscription string, deliveries long, handled long, handling long, slots long, "
    "doubtful long, contending long, parallel long, data binary"
)
"""`contending` counts the pairs of one key's messages that competed, and `parallel` those handled at once."""


@contextmanager
def open_logs(source: Source, queues: Sequence[str], *, allow_gaps: bool, span: TimeSpan) -> Iterator[Recording]:
    """Open a source that has deliveries as well as messages.

    A cluster is read from its log files, because a queue no longer serves what its consumers have settled.

    Raises: InvalidArgument for an export or a backup, and what `open_recording` raises.
    """
    queues = [queues] if isinstance(queues, str) else queues
    is_cluster = isinstance(source, Connection) or is_url(source)
    if is_cluster and not span.is_bounded:  # `open_recording` refuses a span of a cluster.
        connection = source if isinstance(source, Connection) else Connection.resolve(str(source))
        with ExitStack() as log_leases:
            nodes = open_nodes(connection, log_leases)
            recording = log_recordings.recording_of(nodes, queues, str(connection))
            yield replace(recording, allow_gaps=allow_gaps)
        return
    recording = open_recording(source, queues, allow_gaps=allow_gaps, span=span)
    if not recording.has_deliveries:
        raise InvalidArgument(
            f"{recording.name} has messages but no deliveries, so its consumers cannot be played; "
            "replay a log archive, data directories or a cluster's URL, or leave out --consumers"
        )
    yield recording


class EarlierBacklog(NamedTuple):
    """The messages that were sent before a span, and waited or became due in it."""

    messages: int
    """A message counts once in each subscription."""
    first_send_us: int


@dataclass(frozen=True)
class RecordedAttempts:
    """The recorded deliveries, on the executors. `subscriptions` are those to play. `notes` are for the report."""

    subscriptions: list[RecordedSubscription]
    notes: list[str]
    backlog: EarlierBacklog | None
    """None if it is empty, or was not asked for."""
    _executors: TaskRunner
    _blocks: DataFrame

    def map(self, task: Task[Result], parts: Sequence[Recording]) -> list[Result]:
        """Await `task` for each part on an executor."""
        numbers = {queue: number for number, part in enumerate(parts) for queue in part.queues}
        blocks = self._blocks.select("queue", "data").rdd
        addressed = blocks.map(lambda block: (numbers[block.queue], bytes(block.data)))
        return self._executors.map_with(task, parts, addressed)


@contextmanager
def read_attempts(
    executors: TaskRunner,
    source: Source,
    recording: Recording,
    span: TimeSpan,
    *,
    played: SlotCounts,
    recorded: SlotCounts,
    with_backlog: bool,
) -> Iterator[RecordedAttempts]:
    """The attempts of the recording's queues in the span, until the block ends.

    `played` covers the subscriptions to play. `recorded` has the slots that they had, as far as those are known.
    """
    assert executors.spark is not None
    since, until = span.moments()
    with ExitStack() as stack:
        arguments = stack.enter_context(_history_arguments(source))
        history = read_history(
            executors.spark,
            queues=list(recording.queues),
            since=since,
            until=until,
            allow_gaps=recording.allow_gaps,
            **arguments,
        )
        # The history stays, because Spark rebuilds a cached table whose input is freed.
        stack.enter_context(history)
        rows = _attempt_rows(history, span.since or 0)
        blocks = blocks_of(rows, recorded).persist(StorageLevel.DISK_ONLY)
        stack.callback(blocks.unpersist)
        notes = [
            f"the recorded attempts are incomplete: {gap}"
            for gap in history.gaps
            if not any(known in gap for known in recording.gaps)
        ]
        subscriptions = [
            subscription
            for subscription in _subscriptions(blocks, recorded)
            if played.covers(subscription.queue, subscription.name)
        ]
        subscriptions = _with_filters(subscriptions, history)
        backlog = None
        if span.since is not None:
            earlier = _earlier_messages(rows, subscriptions, span.since)
            notes += _notes_on_earlier(earlier, with_backlog=with_backlog)
            backlog = _backlog_of(earlier) if with_backlog else None
        # A replay can take days, in which the source's disks would fill up.
        history.end_log_leases()  # The leases keep a cluster from compacting its logs.
        yield RecordedAttempts(subscriptions, notes, backlog, executors, blocks)


def _with_filters(subscriptions: list[RecordedSubscription], history: History) -> list[RecordedSubscription]:
    """Add each subscription's recorded filter. Raises InvalidArgument if one name has had several."""
    filters = defaultdict[tuple[str, str], list[str]](list)
    for row in history.filters.collect():
        filters[row.queue_name, row.subscription].append(row["filter"])
    known = []
    for subscription in subscriptions:
        texts = filters[subscription.queue, subscription.name]
        if len(texts) > 1:
            raise InvalidArgument(
                f"subscription {subscription.name!r} of queue {subscription.queue!r} was updated or created again "
                "with another filter, so its consumers cannot be played; replay a log archive with "
                "--since or --until, or leave out --consumers"
            )
        known.append(subscription._replace(filter=texts[0]))
    return known


class _EarlierMessages(NamedTuple):
    """A subscription's messages that were sent before the span, and have attempts in it."""

    queue: str
    subscription: str
    deliveries: int
    messages: int
    absent: int
    """Those of the messages whose send the source does not have."""
    first_send_us: int | None


def _earlier_messages(rows: DataFrame, subscriptions: list[RecordedSubscription], since: int) -> list[_EarlierMessages]:
    sent = sql.col("sent")
    message = sql.struct("partition", "offset")
    counts = (
        rows.where(sent.isNull() | (sent < since))
        .groupBy(sql.col("queue_name").alias("queue"), "subscription")
        .agg(
            sql.count("delivered").alias("deliveries"),
            sql.count_distinct(message).alias("messages"),
            sql.count_distinct(sql.when(sent.isNull(), message)).alias("absent"),
            sql.min(sent).alias("first_send_us"),
        )
    )
    played = {(subscription.queue, subscription.name) for subscription in subscriptions}
    found = [_EarlierMessages(**row.asDict()) for row in counts.collect()]
    return sorted(each for each in found if (each.queue, each.subscription) in played)


def _backlog_of(earlier: list[_EarlierMessages]) -> EarlierBacklog | None:
    sends = [each.first_send_us for each in earlier if each.first_send_us is not None]
    if not sends:
        return None
    return EarlierBacklog(messages=sum(each.messages for each in earlier), first_send_us=min(sends))


def _notes_on_earlier(earlier: list[_EarlierMessages], *, with_backlog: bool) -> Iterator[str]:
    """Yield notes on messages from before the span. They kept consumers busy, so a replay without them flatters."""
    too_short = "which are not replayed, so the replayed waits may be too short"
    for each in earlier:
        where = f"queue {each.queue!r}: subscription {each.subscription!r} had"
        if not with_backlog:
            if each.deliveries:
                deliveries = counted(each.deliveries, "delivery", "deliveries", grouped=True)
                yield f"{where} {deliveries} of messages from before --since, {too_short}; --backlog replays them"
            continue
        if each.messages > each.absent:
            messages = counted(each.messages - each.absent, "message", grouped=True)
            yield f"{where} {messages} from before --since; on both sides, no wait counts from earlier than that"
        if each.absent:
            yield f"{where} {each.absent:,} earlier messages that the archive lacks, {too_short}"


@contextmanager
def _history_arguments(source: Source) -> Iterator[dict[str, Any]]:
    """The source for `read_history`, which takes a cluster's settings as options of the data source."""
    if not isinstance(source, Connection):
        yield {"source": source}
        return
    login = {name: value for name, value in source.login.items() if value}
    if "password" in login and "user" not in login:
        login = {"token": login["password"]}
    arguments = {"source": source.url, "timeout": source.timeout, **login}
    if source.tls_ca is None:
        yield arguments
        return
    with tempfile.NamedTemporaryFile(suffix=".pem", buffering=0) as file:
        file.write(source.tls_ca)
        yield {**arguments, "tlsCa": file.name}


def _attempt_rows(history: History, since: int) -> DataFrame:
    """The deliveries, and the waits that led to none, with a column for each recorded field of `RecordedAttempt`.

    A message from before `since` has none unless it was due in the span. So a backlog does not reach back
    to a reminder that was sent last year, and is due next year.
    """
    # The ids of sessions are unique only within a Raft group, which the table `attempts` does not name.
    session_columns = ["queue", "partition", "session"]
    groups = (
        history.events.where(sql.col("event") == "delivered")
        .groupBy(*session_columns)
        .agg(sql.min("group").alias("group"))
    )
    deliveries = (
        _with_unhandled_outcomes(history)
        .join(groups, session_columns, "left")
        .select(
            *("queue_name", "subscription", "partition", "offset", "outcome"),
            sql.unix_micros("sent_at").alias("sent"),
            sql.unix_micros("due_at").alias("due"),
            sql.unix_micros("delivered_at").alias("delivered"),
            sql.unix_micros("ended_at").alias("ended"),
            *("error", "key", "group", "session", "delivery"),
        )
    )
    is_scheduled = (sql.col("outcome") == WAITING) & (sql.col("due_at") > sql.lit(history.until))
    # A period is one wait of a message, with the delivery that ended it, if any.
    undelivered = history.periods.where(sql.col("delivered_at").isNull())
    waits = undelivered.select(
        *("queue_name", "subscription", "partition", "offset"),
        sql.unix_micros("sent_at").alias("sent"),
        sql.when(is_scheduled, SCHEDULED).otherwise(sql.col("outcome")).alias("outcome"),
        sql.unix_micros("due_at").alias("due"),
        sql.unix_micros("left_at").alias("ended"),
        sql.col("reason").alias("error"),
    )
    ended = sql.col("ended")
    was_due = sql.when(ended.isNull(), sql.col("outcome") == WAITING).otherwise(
        ended >= sql.greatest("due", sql.lit(since))
    )
    if since:
        waits = waits.where((sql.col("sent") >= since) | was_due)
    rows = deliveries.unionByName(waits, allowMissingColumns=True)
    return rows.fillna({"error": "", "group": 0, "session": 0, "delivery": 0})


def _with_unhandled_outcomes(history: History) -> DataFrame:
    """The table `attempts`, whose outcomes `nacked` and `dead` now mean that a handler ended the attempt.

    Otherwise the time in a prefetch buffer, or a whole visibility timeout, would count as a handling time.
    """
    message_columns = ["queue", "subscription", "partition", "offset"]
    attempt_columns = [*message_columns, "delivery"]
    # A message is given back by a nack that counts no failure, as from a prefetch buffer.
    is_unhandled = sql.col("event").isin(EXPIRED, REQUEUED) | sql.col("is_given_back")
    unhandled = (
        history.events.where(is_unhandled)
        .groupBy(*attempt_columns)
        .agg(sql.count_if(sql.col("due_at") > sql.col("log_time")).alias("delays"))
    )
    # A worker ends an aborted job by a nack with a delay, during which it cancels the job.
    cancelled = (
        history.waiting.where(sql.col("reason") == CANCELLED)
        .select(*message_columns, sql.lit(True).alias("is_cancelled"))
        .distinct()
    )
    outcome = sql.col("outcome")
    is_postponed = (outcome == NACKED) & (sql.col("delays") > 0)
    exact_outcome = (
        sql.when(sql.col("delays").isNull(), outcome)
        .when(outcome == DEAD, ABANDONED)
        .when(is_postponed & sql.col("is_cancelled"), NACKED)
        .when(is_postponed, EXPIRED)
        .when(outcome == NACKED, GIVEN_BACK)
        .otherwise(outcome)
    )
    joined = history.attempts.join(unhandled, attempt_columns, "left")
    joined = joined.join(cancelled, message_columns, "left")
    return joined.withColumn("outcome", exact_outcome)


def blocks_of(rows: DataFrame, recorded: SlotCounts | None = None) -> DataFrame:
    """The packed and estimated attempts, as rows of `_BLOCKS`.

    One task gets all of a subscription. A task that began in the middle of it would not know the messages
    that were in flight then, and would take the wait behind them for handling time.
    """
    names = ("queue_name", "subscription")
    in_order = rows.repartition(*names).sortWithinPartitions(*names, "delivered", "partition", "delivery", "offset")
    return in_order.mapInArrow(partial(_blocks, recorded or SlotCounts()), _BLOCKS)


def _blocks(recorded: SlotCounts, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Rows of `_BLOCKS` for rows of `_attempt_rows`, which are sorted by subscription and delivery."""
    rows = (row for batch in batches for row in batch.to_pylist())
    for (queue, subscription), of_subscription in groupby(rows, _take_names):
        attempts = (RecordedAttempt(**row) for row in of_subscription)
        for block in estimated_blocks(attempts, recorded.number(queue, subscription)):
            yield pa.RecordBatch.from_pylist([_block_row(queue, subscription, block)])


def _take_names(row: dict[str, Any]) -> tuple[str, str]:
    return row.pop("queue_name"), row.pop("subscription")


def estimated_blocks(attempts: Iterator[RecordedAttempt], slots: int | None = None) -> Iterator[list[RecordedAttempt]]:
    """The attempts of a subscription with their estimates. They come in the order of delivery."""
    estimated: list[RecordedAttempt] = []
    for block in iter(partial(_next_block, attempts), []):
        waits = [attempt for attempt in block if attempt.delivered is None]
        deliveries = [attempt for attempt in block if attempt.delivered is not None]
        estimated = estimate_after(estimated, deliveries, slots)
        yield waits + estimated


def _next_block(attempts: Iterator[RecordedAttempt]) -> list[RecordedAttempt]:
    return list(islice(attempts, BLOCK_ATTEMPTS))


def _block_row(queue: str, subscription: str, block: list[RecordedAttempt]) -> dict[str, Any]:
    handling_times = [attempt.handling for attempt in block if attempt.handling is not None]
    return {
        "queue": queue,
        "subscription": subscription,
        "deliveries": sum(1 for attempt in block if attempt.delivered is not None),
        "handled": len(handling_times),
        "handling": sum(handling_times),
        "slots": busy_slots(block),
        "doubtful": sum(attempt.is_doubtful for attempt in block if attempt.handling is not None),
        **key_contention(block)._asdict(),
        "data": pack(queue, subscription, block),
    }


def _subscriptions(blocks: DataFrame, recorded: SlotCounts) -> list[RecordedSubscription]:
    summed = ("deliveries", "handled", "handling", "doubtful", *KeyContention._fields)
    totals = blocks.groupBy("queue", "subscription").agg(
        *(sql.sum(name).alias(name) for name in summed), sql.max("slots").alias("slots")
    )
    subscriptions = [
        RecordedSubscription(
            queue=row.queue,
            name=row.subscription,
            attempts=row.deliveries,
            typical_us=row.handling // max(row.handled, 1),
            slots=recorded.number(row.queue, row.subscription) or row.slots,
            is_doubtful=row.doubtful > _DOUBTFUL_SHARE_MAX * row.handled,
            keys_in_turn=KeyContention(contending=row.contending, parallel=row.parallel).is_in_turn,
        )
        for row in totals.collect()
        if row.deliveries
    ]
    return sorted(subscriptions, key=attrgetter("queue", "name"))
