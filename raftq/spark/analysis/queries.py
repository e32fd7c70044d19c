"""The Spark SQL that reduces a history to aggregates.

The queries read the view `waits`. It has a row for each time that a message waited in a subscription,
with the attempt that followed if there was one. Its times are microseconds since 1970. An *earlier*
attempt began before the analysis, and counts only in the timelines.

Rules:

1. Waits that ended in no delivery count too. Otherwise a subscription without consumers would have no
   backlog, and would meet any SLO.
2. A message that a consumer gives back goes on waiting, from `first_due`. That is routine with prefetching,
   and would otherwise look like failures and retries, and cut a long wait into short ones that meet the SLO.
   Only the backlog leaves out the time in the consumer's buffer, and uses `due`.
3. Every query limits its own result. No number of messages, keys, errors or days can fill the driver.
"""

import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import starmap, zip_longest
from typing import Any, Final, NamedTuple

from pyspark import StorageLevel
from pyspark.sql import DataFrame, Row, SparkSession
from pyspark.sql import functions as sql

from raftq.limits import SECOND
from raftq.spark.analysis import aggregates, error_groups, timelines
from raftq.spark.analysis.aggregates import (
    Aggregates,
    BadPeriod,
    Bucket,
    Details,
    ErrorGroup,
    KeyLoad,
    Percentiles,
    Retries,
    SubscriptionAggregates,
    Totals,
)
from raftq.spark.analysis.history import History
from raftq.spark.analysis.timelines import Window
from raftq.spark.tasks import Progress

_OUTCOMES: Final = ("acked", "nacked", "expired", "requeued", "dead", "open")

_WAITS: Final = """
WITH in_micros AS (
  SELECT coalesce(queue_name, concat('#', queue)) AS name, subscription, queue, partition, offset, key,
    error, session, delivery, reason, outcome = 'dead' AS is_dead,
    is_first, is_retry, is_failed, is_given_back,
    IF(delivered_at IS NULL, NULL, outcome) AS outcome,
    -- A message that was due before the source begins has waited at least since it was first seen.
    unix_micros(coalesce(due_at, due_by)) AS due,
    unix_micros(least(first_due_at, coalesce(due_at, due_by))) AS first_due,
    unix_micros(coalesce(delivered_at, left_at)) AS wait_end,
    unix_micros(delivered_at) AS delivered, unix_micros(ended_at) AS ended
  FROM {periods}
), timed AS (
  SELECT *, coalesce(ended, {until}) - delivered AS flight,
    -- A delayed message that is not due yet, or was removed before it was, has not waited.
    IF(
      due <= coalesce(wait_end, {until}),
      coalesce(wait_end, greatest(due, {complete_until})) - first_due, NULL
    ) AS wait
  FROM in_micros
)
SELECT * EXCEPT (reason),
  coalesce(delivered < {since}, false) AS is_earlier,
  coalesce(wait > {slo}, false) AND NOT is_given_back AS missed,
  outcome IS NULL AND wait IS NOT NULL AND wait_end IS NULL AS is_waiting,
  -- Nobody wanted a message that its sender withdrew, or whose subscription was deleted.
  outcome IS NULL AND wait IS NOT NULL AND wait_end IS NOT NULL
    AND coalesce(reason, '') NOT IN ('cancelled', 'unsubscribed') AS is_removed,
  coalesce(outcome IN ('acked', 'dead') OR (outcome = 'nacked' AND is_failed), false) AS is_handled
FROM timed
"""

# Percentiles come from a histogram whose bins are 0.5% wide. Spark's percentile_approx bounds only the
# error in rank, and it sorts all rows once there are more than 128 subscriptions.
_TOTALS: Final = """
WITH messages AS (
  SELECT name, subscription, bool_or(missed OR is_removed) AS missed,
    bool_or(outcome IS NOT NULL AND wait IS NOT NULL AND NOT is_given_back) AS is_judged
  FROM {waits} GROUP BY name, subscription, queue, partition, offset
), by_message AS (
  SELECT name, subscription, count(*) AS messages,
    count_if(missed) AS missed, count_if(is_judged AND NOT missed) AS met
  FROM messages GROUP BY name, subscription
), by_wait AS (
  SELECT name, subscription, count(outcome) AS attempts,
    count_if(outcome = 'acked') AS outcome_acked, count_if(outcome = 'nacked') AS outcome_nacked,
    count_if(outcome = 'expired') AS outcome_expired, count_if(outcome = 'dead') AS outcome_dead,
    count_if(outcome = 'requeued') AS outcome_requeued, count_if(outcome = 'open') AS outcome_open,
    count_if(is_given_back) AS given_back,
    count_if(is_failed) AS failed, sum(IF(is_failed, flight / 1e6, 0)) AS failed_seconds,
    count_if(is_waiting) AS waiting, max(IF(is_waiting, wait / 1e6, NULL)) AS oldest_waiting,
    count_if(is_removed) AS removed, count_if(is_dead) AS dead,
    count_if(is_retry AND outcome IS NOT NULL AND NOT is_given_back) AS retries,
    count_if(is_retry AND outcome = 'acked') AS retries_succeeded,
    count_if(is_retry AND is_failed) AS retries_failed,
    sum(IF(is_retry AND is_failed, flight / 1e6, 0)) AS retries_failed_seconds
  FROM {waits} GROUP BY name, subscription
), durations AS (
  SELECT name, subscription, stack(2, 'wait', wait, 'flight', ended - delivered) AS (measure, micros)
  FROM {waits} WHERE outcome IS NOT NULL AND NOT is_given_back
), bins AS (
  SELECT name, subscription, measure, count(*) AS size, max(micros) / 1e6 AS seconds
  FROM durations WHERE micros IS NOT NULL
  GROUP BY name, subscription, measure, floor(200 * ln(1 + micros))
), cumulative AS (
  SELECT *, sum(size) OVER (PARTITION BY name, subscription, measure ORDER BY seconds)
    / sum(size) OVER (PARTITION BY name, subscription, measure) AS share
  FROM bins
), percentiles AS (
  SELECT name, subscription,
    min(seconds) FILTER (WHERE measure = 'wait' AND share >= 0.5) AS wait_p50,
    min(seconds) FILTER (WHERE measure = 'wait' AND share >= 0.99) AS wait_p99,
    max(seconds) FILTER (WHERE measure = 'wait') AS wait_max,
    min(seconds) FILTER (WHERE measure = 'flight' AND share >= 0.5) AS flight_p50,
    min(seconds) FILTER (WHERE measure = 'flight' AND share >= 0.99) AS flight_p99,
    max(seconds) FILTER (WHERE measure = 'flight') AS flight_max
  FROM cumulative GROUP BY name, subscription
)
SELECT *, count(*) OVER () AS subscriptions
FROM by_message JOIN by_wait USING (name, subscription) LEFT JOIN percentiles USING (name, subscription)
ORDER BY missed DESC, dead DESC, failed DESC, attempts DESC, name, subscription
LIMIT {limit}
"""

# Missed waits that overlap form one period. Those that begin within one SLO of each other overlap for
# certain, so they are merged first, which leaves few rows to sort.
_PERIODS: Final = """
WITH pieces AS (
  SELECT number, min(first_due) AS start, max(first_due + wait) AS stop, count(*) AS missed,
    max(wait) AS longest, bool_or(is_waiting) AS is_ongoing
  FROM {waits} WHERE missed GROUP BY number, first_due DIV {slo}
), marked AS (
  SELECT *, coalesce(start > max(stop) OVER (
    PARTITION BY number ORDER BY start ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
  ), true) AS begins_period
  FROM pieces
), numbered AS (
  SELECT *, count_if(begins_period) OVER (PARTITION BY number ORDER BY start) AS period FROM marked
), periods AS (
  SELECT number, min(start) AS start, max(stop) AS stop, sum(missed) AS missed, max(longest) AS longest,
    bool_or(is_ongoing) AS is_ongoing
  FROM numbered GROUP BY number, period
), ranked AS (
  SELECT *, row_number() OVER (
    PARTITION BY number ORDER BY is_ongoing DESC, missed DESC, longest DESC, start
  ) AS rank
  FROM periods
)
SELECT * FROM ranked WHERE rank <= {limit}
"""

# Each row becomes up to three changes: where its wait begins, where that ends, and where its attempt
# ends. A session's life is two more. A lease has no session, so each counts as one.
_TIMELINES: Final = """
WITH lives AS (
  SELECT number, min(delivered) AS joined,
    max(IF(is_handled OR outcome = 'open', delivered + flight, delivered)) AS parted
  FROM {waits} WHERE outcome IS NOT NULL
  GROUP BY number, session, IF(coalesce(session, 0) = 0, delivery, 0)
), changes AS (
  SELECT timeline, start, step, stack(3,
    IF(wait IS NULL, NULL, due),
      CASE WHEN is_first THEN 'arrived' WHEN is_retry AND due = first_due THEN 'retried' ELSE 'resumed' END,
      wait, 1, 0,
    wait_end,
      IF(outcome IS NULL, 'removed', 'delivered'), IF(is_handled OR outcome = 'open', flight, NULL),
      IF(wait IS NULL, 0, -1), IF(outcome IS NULL, 0, 1),
    ended,
      IF(is_handled, 'handled', 'returned'), CAST(is_failed AS BIGINT), 0, -1
  ) AS (time, kind, value, backlog, in_flight), 0 AS sessions
  FROM {waits} JOIN {windows} USING (number)
  WHERE least(due, wait_end) < stop
    AND coalesce(IF(outcome IS NULL, wait_end, ended), start) >= start
  UNION ALL
  SELECT timeline, start, step, IF(sessions = 1, joined, parted), 'session', NULL, 0, 0, sessions
  FROM lives JOIN {windows} USING (number) LATERAL VIEW explode(array(1, -1)) AS sessions
), placed AS (
  SELECT *, IF(time < start, {before_window}, (time - start) DIV step) AS bucket,
    1 - pmod(time - start, step) / step AS weight
  FROM changes WHERE time < start + {buckets} * step
)
SELECT timeline, bucket,
  count_if(kind = 'arrived') AS arrived, count_if(kind = 'retried') AS retried,
  count_if(kind = 'delivered') AS delivered, count_if(kind = 'handled') AS handled,
  count_if(kind IN ('handled', 'returned') AND value = 1) AS failed,
  max(IF(kind IN ('arrived', 'retried', 'resumed'), value, 0)) / 1e6 AS longest_wait,
  count_if(kind = 'delivered' AND value IS NOT NULL) AS timed,
  sum(IF(kind = 'delivered', coalesce(value, 0), 0) / 1e6) AS timed_seconds,
  sum(backlog) AS backlog_change, sum(backlog * weight) AS backlog_weighted,
  sum(in_flight) AS in_flight_change, sum(in_flight * weight) AS in_flight_weighted,
  sum(sessions) AS sessions_change, sum(sessions * weight) AS sessions_weighted
FROM placed GROUP BY timeline, bucket
"""

_ERRORS: Final = """
WITH groups AS (
  SELECT number, error_group, min(text) AS example, count(*) AS attempts,
    count_if(outcome = 'dead') AS dead, sum(flight / 1e6) AS seconds,
    min(ended) AS first_at, max(ended) AS last_at
  FROM {failures} GROUP BY number, error_group
), ranked AS (
  SELECT *, row_number() OVER (PARTITION BY number ORDER BY attempts DESC, error_group) AS rank
  FROM groups
)
SELECT * FROM ranked WHERE rank <= {limit}
"""

_ERROR_TEXT: Final = """
coalesce(nullif(error, ''), IF(outcome = 'expired', '(visibility timeout)', '(no reason given)'))
"""

_KEYS: Final = """
WITH loads AS (
  SELECT number, key, count(*) AS attempts, count_if(is_failed) AS failed, sum(flight / 1e6) AS seconds
  FROM {waits} WHERE outcome IS NOT NULL GROUP BY number, key
), totals AS (
  SELECT number, sum(flight / 1e6) AS total_seconds FROM {waits} GROUP BY number
), ranked AS (
  SELECT *, row_number() OVER (PARTITION BY number ORDER BY seconds DESC, attempts DESC, key) AS rank
  FROM loads WHERE length(key) > 0
)
SELECT * FROM ranked JOIN totals USING (number) WHERE rank <= {limit}
"""


class _Timeline(NamedTuple):
    """A timeline to compute, for the subscription with this number."""

    number: int
    window: Window


def aggregate(
    spark: SparkSession,
    history: History,
    *,
    slo_micros: int,
    complete_until: datetime,
    progress: Progress,
) -> Aggregates:
    """Run the queries. A wait that the history leaves open is known to last only to `complete_until`."""
    since = history.since.timestamp()
    until = history.until.timestamp()
    waits = spark.sql(
        _WAITS,
        periods=history.periods,
        since=round(since * SECOND),
        until=round(until * SECOND),
        complete_until=round(complete_until.timestamp() * SECOND),
        slo=slo_micros,
    )
    progress("measuring waits", 0, None)
    # Planning the history's own SQL again for each query would take longer than the queries.
    waits = waits.localCheckpoint(eager=True, storageLevel=StorageLevel.DISK_ONLY)
    queries = _Queries(spark, waits, since, until, slo_micros, progress)
    totals, count = queries.totals()
    details = queries.details(totals[: aggregates.DETAILED_MAX])
    return Aggregates(
        since=since if totals else None,
        until=until if totals else None,
        slo_seconds=slo_micros / SECOND,
        subscriptions=list(starmap(SubscriptionAggregates, zip_longest(totals, details))),
        omitted=count - len(totals),
        gaps=history.gaps,
    )


@dataclass(frozen=True)
class _Queries:
    """The queries over one view `waits`. Those for details know a subscription by its place in a list."""

    _spark: SparkSession
    _waits: DataFrame
    _since: float
    _until: float
    _slo_micros: int
    _progress: Progress

    def totals(self) -> tuple[list[Totals], int]:
        """The totals of the worst subscriptions, and the number of all subscriptions."""
        waits = self._waits.where("NOT is_earlier")
        rows = self._spark.sql(_TOTALS, waits=waits, limit=aggregates.SUBSCRIPTIONS_MAX).collect()
        return list(map(_totals, rows)), rows[0].subscriptions if rows else 0

    def details(self, chosen: Sequence[Totals]) -> list[Details]:
        if not chosen:
            return []
        numbers = self._small_table(
            [
                {"name": each.name, "subscription": each.subscription, "number": number}
                for number, each in enumerate(chosen)
            ],
            "name: string, subscription: string, number: int",
        )
        with_earlier = self._waits.join(numbers, ["name", "subscription"])
        waits = with_earlier.where("NOT is_earlier")
        periods = self._periods(waits) if any(each.missed for each in chosen) else {}
        errors = self._errors(waits) if any(each.failed for each in chosen) else {}
        keys = self._keys(waits)

        whole = timelines.window_over(self._since, self._until)
        wanted = [_Timeline(number, whole) for number in range(len(chosen))]
        for number, worst in periods.items():
            wanted += [_Timeline(number, self._close_up(period)) for period in worst]
        buckets = self._timelines(with_earlier, wanted)
        return [
            Details(
                timeline=buckets[_Timeline(number, whole)],
                periods=[
                    replace(period, timeline=buckets[_Timeline(number, self._close_up(period))])
                    for period in periods.get(number, ())
                ],
                errors=errors.get(number, ()),
                keys=keys.get(number, ()),
            )
            for number in range(len(chosen))
        ]

    def _close_up(self, period: BadPeriod) -> Window:
        return timelines.close_up(
            period, since=self._since, until=self._until, slo_seconds=self._slo_micros / SECOND
        )

    def _small_table(self, rows: Sequence[Mapping[str, Any]], fields: str) -> DataFrame:
        """Unlike `createDataFrame`, this starts no Python worker in each query that reads it."""
        array = sql.from_json(sql.lit(json.dumps(rows)), f"array<struct<{fields}>>")
        return sql.broadcast(self._spark.range(1, numPartitions=1).select(sql.inline(array)))

    def _ranked(self, query: str, **arguments: Any) -> list[Row]:
        return sorted(self._spark.sql(query, **arguments).collect(), key=lambda row: row.rank)

    def _periods(self, waits: DataFrame) -> dict[int, list[BadPeriod]]:
        self._progress("finding the worst periods", 0, None)
        periods = defaultdict(list)
        limit = aggregates.PERIODS_MAX
        for row in self._ranked(_PERIODS, waits=waits, slo=self._slo_micros, limit=limit):
            period = BadPeriod(
                start=max(row.start / SECOND, self._since),
                # In an archive, the last time that all groups have reached can precede the span.
                stop=max(row.stop / SECOND, self._since),
                missed=row.missed,
                longest_wait=row.longest / SECOND,
                is_ongoing=row.is_ongoing,
            )
            periods[row.number].append(period)
        return periods

    def _errors(self, waits: DataFrame) -> dict[int, list[ErrorGroup]]:
        self._progress("grouping errors", 0, None)
        masked = sql.col("text")
        for pattern in error_groups.PATTERNS:
            masked = sql.regexp_replace(masked, pattern, error_groups.MASK)
        failures = waits.where("is_failed").withColumn("text", sql.expr(_ERROR_TEXT))
        failures = failures.withColumn("error_group", masked)
        errors = defaultdict(list)
        for row in self._ranked(_ERRORS, failures=failures, limit=aggregates.ERRORS_MAX):
            group = ErrorGroup(
                error=row.error_group,
                example=row.example,
                attempts=row.attempts,
                dead=row.dead,
                in_flight_seconds=round(row.seconds, 6),
                first_at=row.first_at / SECOND,
                last_at=row.last_at / SECOND,
            )
            errors[row.number].append(group)
        return errors

    def _keys(self, waits: DataFrame) -> dict[int, list[KeyLoad]]:
        self._progress("ranking keys", 0, None)
        keys = defaultdict(list)
        for row in self._ranked(_KEYS, waits=waits, limit=aggregates.KEYS_MAX):
            load = KeyLoad(
                key=bytes(row.key),
                attempts=row.attempts,
                failed=row.failed,
                in_flight_seconds=round(row.seconds, 6),
                share=row.seconds / row.total_seconds if row.total_seconds else 0.0,
            )
            keys[row.number].append(load)
        return keys

    def _timelines(
        self, waits: DataFrame, wanted: Sequence[_Timeline]
    ) -> dict[_Timeline, list[Bucket]]:
        self._progress("following the backlog", 0, None)
        windows = self._small_table(
            [
                {"timeline": place, "number": number, "stop": window.stop, **window._asdict()}
                for place, (number, window) in enumerate(wanted)
            ],
            "timeline: int, number: int, start: bigint, step: bigint, stop: bigint",
        )
        rows = self._spark.sql(
            _TIMELINES,
            waits=waits,
            windows=windows,
            buckets=timelines.BUCKETS,
            before_window=timelines.BEFORE_WINDOW,
        ).collect()
        changes: dict[int, dict[int, dict[str, Any]]] = defaultdict(dict)
        for row in rows:
            changes[row.timeline][row.bucket] = row.asDict()
        return {
            timeline: timelines.buckets_of(timeline.window, changes[place])
            for place, timeline in enumerate(wanted)
        }


def _totals(row: Row) -> Totals:
    return Totals(
        name=row.name,
        subscription=row.subscription,
        messages=row.messages,
        attempts=row.attempts,
        outcomes={outcome: row[f"outcome_{outcome}"] for outcome in _OUTCOMES},
        given_back=row.given_back,
        failed=row.failed,
        failed_seconds=round(row.failed_seconds, 6),
        dead=row.dead,
        wait=Percentiles(p50=row.wait_p50, p99=row.wait_p99, max=row.wait_max),
        in_flight=Percentiles(p50=row.flight_p50, p99=row.flight_p99, max=row.flight_max),
        met=row.met,
        missed=row.missed,
        waiting=row.waiting,
        oldest_waiting_seconds=row.oldest_waiting,
        removed=row.removed,
        retries=Retries(
            attempts=row.retries,
            succeeded=row.retries_succeeded,
            failed=row.retries_failed,
            failed_seconds=round(row.retries_failed_seconds, 6),
        ),
    )
