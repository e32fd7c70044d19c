"""Computes the totals of each subscription and task (job function) for `raftq analyze`, and ranks the subscriptions.

This is the first Spark job of `queries`, over the table `waits`. Executors make partial aggregates with
`rollups_of`, and `ranking_of` merges them. It also notes in which minutes messages were late or failed.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftq.base.limits import SECOND
from raftq.spark.analysis import aggregates, columns, rollups
from raftq.spark.analysis.aggregates import (
    BadPeriod,
    Details,
    Endings,
    FailedMinute,
    LateMinute,
    Percentiles,
    Retries,
    Stretch,
    SubscriptionAggregates,
    Totals,
)
from raftq.spark.analysis.columns import integers, is_among, with_columns
from raftq.spark.analysis.rollups import Rollup, Rollups
from raftq.spark.analysis.waits import AnalysisScope

EXTENTS: Final = ("acked", "failed", "timed_out", "dead", "removed", "delayed")
"""What `Totals.extents` covers. A message is "delayed" while it is late, or in a wait that misses the SLO."""

_OUTCOMES: Final = ("acked", "nacked", "expired", "requeued", "dead", "open")
_MEASURES: Final = ("wait", "flight", "completion")
_TASKS_MAX: Final = 200
"""With the next two, it bounds what the driver keeps of one subscription."""
_TASK_NAMES_MAX: Final = 2_000
_MINUTES_MAX: Final = 20_000
_BINS_PER_E: Final = 200
"""Percentiles come from a histogram whose bins are 0.5% wide."""

_SUBSCRIPTION: Final = ("name", "subscription")
_TASK: Final = (*_SUBSCRIPTION, "task")
_COUNTS: Final = Rollup(
    _TASK,
    "name",
    minima=("error", *(f"first_{name}" for name in EXTENTS)),
    maxima=("oldest_waiting", *(f"last_{name}" for name in EXTENTS)),
)
_REMOVALS: Final = Rollup((*_SUBSCRIPTION, "reason"), "name")
_BINS: Final = Rollup((*_TASK, "measure", "bin"), "name", maxima=("longest",))
_MISSED: Final = Rollup((*_SUBSCRIPTION, "width", "step"), "name", ("start",), ("stop", "longest"))
_LATE: Final = Rollup((*_TASK, "minute"), "name", minima=("start",), maxima=("stop",))
_FAILED: Final = Rollup((*_TASK, "failed_minute"), "name", minima=("start",), maxima=("stop",))


class SubscriptionRanking(NamedTuple):
    """The worst of some subscriptions, and how many they were chosen from."""

    worst: list[SubscriptionAggregates]
    subscriptions: int


def rank(totals: Totals) -> tuple[object, ...]:
    """A sort key that puts the worst first. An unconsumed `retain="log"` queue is last, as it needs no consumer."""
    harm = (-totals.missed - totals.late, -totals.dead, -totals.failed, -totals.attempts)
    return totals.is_unconsumed_log and not totals.attempts, *harm, totals.name, totals.subscription


def rollups_of(waits: pa.Table, scope: AnalysisScope) -> Rollups:
    """Make the partial aggregates of some rows. All rows of a message must be in `waits`, next to each other."""
    waits = _without_free_text(waits.filter(pc.invert(waits["is_earlier"])))
    missed = waits.filter(waits["is_missed"])
    late = waits.filter(waits["is_late"])
    failed = waits.filter(waits["is_failed"])
    removed = waits.filter(waits["is_removed"])
    minute_us = aggregates.minute_seconds(scope.slo / SECOND) * SECOND
    # Waits that begin in one step and are longer than it overlap for certain, so they can share a row.
    # Steps grow with the waits, or a standing backlog and a short SLO would take a row for each message.
    doublings = np.log2(integers(missed["wait"]) // scope.slo).astype(np.int64)
    widths = scope.slo * 2**doublings
    return {
        _COUNTS: with_columns(waits.select(_TASK), **_message_counts(waits), **_counts(waits), **_extents(waits)),
        _REMOVALS: with_columns(
            removed.select(_SUBSCRIPTION), reason=removed["reason"].fill_null(""), removed=removed["is_removed"]
        ),
        _BINS: pa.concat_tables(_bins(waits, measure) for measure in _MEASURES),
        _MISSED: with_columns(
            missed.select(_SUBSCRIPTION),
            width=widths,
            step=integers(missed["first_due"]) // widths,
            start=missed["first_due"],
            stop=pc.add(missed["first_due"], missed["wait"]),
            missed=missed["is_missed"],
            longest=missed["wait"],
            ongoing=missed["is_waiting"],
        ),
        _LATE: with_columns(
            late.select(_TASK),
            minute=integers(late["began"]) // minute_us,
            start=late["began"],
            stop=late["finished"],
            late=late["is_late"],
            ongoing=late["left"].is_null(),
        ),
        _FAILED: with_columns(
            failed.select(_TASK),
            failed_minute=integers(failed["ended"]) // (aggregates.FAILED_MINUTE_SECONDS * SECOND),
            start=failed["ended"],
            stop=failed["ended"],
            failed=failed["is_failed"],
        ),
    }


def _without_free_text(waits: pa.Table) -> pa.Table:
    """Forget the task names of a queue that has thousands.

    Foreign JSON may have an id or a sentence in its field "task". Totals for each would fill the memory.
    """
    if len(waits["task"].unique()) <= _TASK_NAMES_MAX:
        return waits
    queues = waits.group_by("name", use_threads=False).aggregate([("task", "count_distinct")])
    foreign = queues.filter(integers(queues["task_count_distinct"]) > _TASK_NAMES_MAX)
    is_foreign = is_among(waits["name"], foreign["name"].to_pylist())
    return with_columns(waits, task=pc.if_else(is_foreign, "", waits["task"]))


def _was_started(waits: pa.Table) -> np.ndarray:
    return np.asarray(pc.and_not(waits["is_attempt"], waits["is_given_back"]), bool)


def _message_counts(waits: pa.Table) -> dict[str, np.ndarray]:
    """Columns that count each message once, in its first row."""
    is_new = columns.run_starts(
        *(columns.codes(waits[name]) for name in _SUBSCRIPTION),
        *(integers(waits[name]) for name in ("queue", "partition", "offset")),
    )
    message = is_new.cumsum()

    def in_any_row(condition: pa.ChunkedArray) -> np.ndarray:
        return np.asarray(is_new & (np.bincount(message, np.asarray(condition))[message] > 0))

    missed = in_any_row(pc.or_(waits["is_missed"], waits["is_removed"]))
    is_judged = in_any_row(pc.and_(waits["wait"].is_valid(), _was_started(waits)))
    late = in_any_row(waits["is_late"])
    return {"messages": is_new, "missed": missed, "met": is_judged & ~missed, "late": late}


def _counts(waits: pa.Table) -> dict[str, object]:
    outcomes = {f"outcome_{name}": is_among(waits["outcome"], [name]) for name in _OUTCOMES}
    is_retry = np.asarray(waits["is_retry"], bool)
    is_failed = np.asarray(waits["is_failed"], bool)
    failed_us = integers(waits["flight"]) * is_failed
    return {
        **outcomes,
        **{name: waits[f"is_{name}"] for name in ("given_back", "waiting", "removed", "dead")},
        **{f"ending_{name}": waits[f"is_{name}"] for name in Endings._fields},
        "attempts": waits["is_attempt"],
        "flight_us": integers(waits["flight"]),
        "error": pc.if_else(waits["is_raised"], waits["error"], None),
        "failed": is_failed,
        "failed_us": failed_us,
        "oldest_waiting": pc.if_else(waits["is_waiting"], waits["wait"], 0),
        "retries": is_retry & _was_started(waits),
        "retries_succeeded": is_retry & outcomes["outcome_acked"],
        "retries_failed": is_retry & is_failed,
        "retries_failed_us": failed_us * is_retry,
    }


def _extents(waits: pa.Table) -> dict[str, pa.ChunkedArray]:
    """For each of `EXTENTS`, when it began and ended in each row, or null."""
    conditions = {name: waits[f"is_{name}"] for name in EXTENTS if name != "delayed"}
    conditions["acked"] = pc.or_(waits["is_acked"], waits["is_acked_late"])
    times = {}
    for name, condition in conditions.items():
        times[f"first_{name}"] = times[f"last_{name}"] = pc.if_else(condition, waits["left"], None)
    missed_from = pc.if_else(waits["is_missed"], waits["first_due"], None)
    missed_until = pc.add(missed_from, waits["wait"])
    times["first_delayed"] = pc.if_else(waits["is_late"], waits["began"], missed_from)
    times["last_delayed"] = pc.if_else(waits["is_late"], waits["finished"], missed_until)
    return times


def _bins(waits: pa.Table, measure: str) -> pa.Table:
    is_known = waits["ended" if measure == "flight" else measure].is_valid()
    if measure != "completion":
        is_known = pc.and_(is_known, _was_started(waits))
    rows = waits.select([*_TASK, measure]).filter(is_known)
    durations = integers(rows[measure])
    return with_columns(
        rows.select(_TASK),
        measure=np.full(len(rows), _MEASURES.index(measure), np.int8),
        bin=(_BINS_PER_E * np.log1p(durations)).astype(np.int16),
        size=np.ones(len(rows), np.int64),
        longest=durations,
    )


def ranking_of(
    shares: Iterable[Rollups], *, scope: AnalysisScope, logs: Collection[str], limit: int, detailed: int
) -> SubscriptionRanking:
    """The first `limit` subscriptions, of which the first `detailed` get the details of this pass."""
    sums = rollups.added(shares)
    whole = {
        kind: kind.merged(with_columns(rows, task=pa.repeat("", len(rows))))
        for kind, rows in sums.items()
        if kind in {_COUNTS, _BINS}
    }
    found = _all_totals(whole, named_by="name").values()
    removals: dict[tuple[str, str], dict[str, int]] = defaultdict(dict)
    for row in sums[_REMOVALS].sort_by("reason").to_pylist():
        removals[row["name"], row["subscription"]][row["reason"]] = row["removed"]
    completed = [
        replace(each, is_unconsumed_log=each.name in logs, removals=removals.get((each.name, each.subscription), {}))
        for each in found
    ]
    ranked = sorted(completed, key=rank)
    ranked[: aggregates.WITH_TASKS_MAX] = _with_tasks(ranked[: aggregates.WITH_TASKS_MAX], sums)
    worst = [
        SubscriptionAggregates(totals, _details(sums, totals, scope) if place < detailed else None)
        for place, totals in enumerate(ranked[:limit])
    ]
    return SubscriptionRanking(worst, subscriptions=len(ranked))


def _rows_of(subscriptions: Sequence[Totals], rows: pa.Table) -> pa.Table:
    """The rows whose queue name and subscription name each occur among these subscriptions."""
    is_queue = is_among(rows["name"], [each.name for each in subscriptions])
    is_named = is_among(rows["subscription"], [each.subscription for each in subscriptions])
    return rows.filter(is_queue & is_named)


def _with_tasks(subscriptions: Sequence[Totals], sums: Rollups) -> list[Totals]:
    own = {kind: _rows_of(subscriptions, sums[kind]) for kind in (_COUNTS, _BINS)}
    tasks = defaultdict(list)
    for (queue, subscription, task), figures in _all_totals(own, named_by="task").items():
        if task:
            tasks[queue, subscription].append(figures)
    worst = {owner: tuple(sorted(found, key=rank)[:_TASKS_MAX]) for owner, found in tasks.items()}
    return [replace(each, tasks=worst.get((each.name, each.subscription), ())) for each in subscriptions]


def _details(sums: Rollups, totals: Totals, scope: AnalysisScope) -> Details:
    own = {kind: _rows_of([totals], sums[kind]) for kind in (_LATE, _FAILED, _MISSED)}
    by_time = [("start", "ascending"), ("task", "ascending")]
    late = own[_LATE].sort_by([("late", "descending"), *by_time])[:_MINUTES_MAX]
    late_minutes = [
        LateMinute(
            task=row["task"],
            start=max(row["start"], scope.since) / SECOND,
            stop=max(row["stop"], scope.since) / SECOND,
            late=row["late"],
            is_ongoing=row["ongoing"] > 0,
        )
        for row in late.sort_by(by_time).to_pylist()
    ]
    failed = own[_FAILED].sort_by([("failed", "descending"), *by_time])[:_MINUTES_MAX]
    failed_minutes = [
        FailedMinute(row["task"], row["start"] / SECOND, row["stop"] / SECOND, row["failed"])
        for row in failed.sort_by(by_time).to_pylist()
    ]
    periods = _bad_periods(own[_MISSED], scope)
    return Details(periods=periods, late_minutes=late_minutes, failed_minutes=failed_minutes)


def _bad_periods(missed: pa.Table, scope: AnalysisScope) -> list[BadPeriod]:
    """Merge overlapping waits that missed the SLO into periods, and return the worst."""
    missed = missed.sort_by("start")
    reached = np.maximum.accumulate(integers(missed["stop"]))
    begins_period = integers(missed["start"]) > np.roll(reached, 1)
    periods = _MISSED.merged(with_columns(missed, width=np.zeros(len(missed)), step=begins_period.cumsum()))
    periods = with_columns(periods, ongoing=integers(periods["ongoing"]) > 0)
    worst_first = [(name, "descending") for name in ("ongoing", "missed", "longest")]
    worst = periods.sort_by([*worst_first, ("start", "ascending")])[: aggregates.PERIODS_MAX]
    return [
        BadPeriod(
            start=max(row["start"], scope.since) / SECOND,
            # In an archive, the last time that all groups have reached can precede the span.
            stop=max(row["stop"], scope.since) / SECOND,
            missed=row["missed"],
            longest_wait=row["longest"] / SECOND,
            is_ongoing=row["ongoing"],
        )
        for row in worst.to_pylist()
    ]


def _all_totals(sums: Rollups, *, named_by: str) -> dict[tuple[str, ...], Totals]:
    """The totals by queue, subscription and task."""
    percentiles = _percentiles(sums[_BINS])
    found = {}
    for row in sums[_COUNTS].to_pylist():
        task = [row[name] for name in _TASK]
        measured = {name: percentiles.get((*task, name), Percentiles()) for name in _MEASURES}
        found[tuple(task)] = _totals(row[named_by], row, measured)
    return found


def _percentiles(bins: pa.Table) -> dict[tuple[str, ...], Percentiles]:
    """The percentiles by queue, subscription, task and measure."""
    groups = bins.sort_by("bin").group_by([*_TASK, "measure"], use_threads=False)
    histograms = groups.aggregate([("size", "list"), ("longest", "list")])
    found = {}
    for place, row in enumerate(histograms.select([*_TASK, "measure"]).to_pylist()):
        counts = np.cumsum(histograms["size_list"][place].values)
        longest = np.asarray(histograms["longest_list"][place].values)
        seconds = longest[np.searchsorted(counts / counts[-1], [0.5, 0.99, 1])] / SECOND
        task = [row[name] for name in _TASK]
        found[*task, _MEASURES[row["measure"]]] = Percentiles(*seconds.tolist())
    return found


def _totals(name: str, row: Mapping[str, Any], measured: Mapping[str, Percentiles]) -> Totals:
    return Totals(
        name=name,
        subscription=row["subscription"],
        messages=row["messages"],
        attempts=row["attempts"],
        outcomes={outcome: row[f"outcome_{outcome}"] for outcome in _OUTCOMES},
        given_back=row["given_back"],
        failed=row["failed"],
        failed_seconds=row["failed_us"] / SECOND,
        dead=row["dead"],
        wait=measured["wait"],
        in_flight=measured["flight"],
        completion=measured["completion"],
        late=row["late"],
        met=row["met"],
        missed=row["missed"],
        waiting=row["waiting"],
        oldest_waiting_seconds=row["oldest_waiting"] / SECOND if row["waiting"] else None,
        removed=row["removed"],
        endings=Endings(*(row[f"ending_{name}"] for name in Endings._fields)),
        in_flight_seconds=row["flight_us"] / SECOND,
        extents={
            name: Stretch(row[f"first_{name}"] / SECOND, row[f"last_{name}"] / SECOND)
            for name in EXTENTS
            if row[f"first_{name}"] is not None
        },
        error=row["error"],
        retries=Retries(
            attempts=row["retries"],
            succeeded=row["retries_succeeded"],
            failed=row["retries_failed"],
            failed_seconds=row["retries_failed_us"] / SECOND,
        ),
    )
