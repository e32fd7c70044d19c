"""Reduces the deliveries and waits of an analysis (`pairing.PERIODS`) to `Aggregates`, in two or three Spark jobs.

The first ranks the subscriptions, and finds when their messages were late. The second takes the errors, keys
and timelines of the worst. A third builds detailed timelines (`CloseUp`) if something went wrong. Every task
limits its own result, so no number of messages, keys, errors or days can fill the driver. A share is the
partial aggregate that one task sends to another.
"""

import operator
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial, reduce
from itertools import chain
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa

from raftq.base.limits import SECOND
from raftq.spark.analysis import aggregates, columns, detailed_timelines, loads, neighbors, rollups, timelines, totals
from raftq.spark.analysis.aggregates import Aggregates, BadPeriod, Details, Silence, Stretch, SubscriptionAggregates
from raftq.spark.analysis.episodes import episodes_of, needs_no_consumer
from raftq.spark.analysis.neighbors import EpisodeWatch
from raftq.spark.analysis.timelines import TimelineWindow
from raftq.spark.analysis.waits import AnalysisScope, waits_of
from raftq.spark.datasets import Dataset, Keyed
from raftq.spark.tasks import Progress, no_progress

_RANKING_TASKS_MAX: Final = 8
_LOAD_TASKS_MAX: Final = 128
"""Every table of periods sends a share to each task that adds them up, so those must be few."""


class _WantedTimelines(NamedTuple):
    """A subscription that gets details, and the windows of its timelines."""

    name: str
    subscription: str
    windows: Sequence[TimelineWindow]


class _WindowSums(NamedTuple):
    """The sums for each window of the subscription with this position in the ranking."""

    number: int
    sums: Sequence[detailed_timelines.TimelineSums]

    def plus(self, other: "_WindowSums") -> "_WindowSums":
        return self._replace(sums=list(map(operator.add, self.sums, other.sums)))


def aggregate(
    periods: Dataset,
    scope: AnalysisScope,
    *,
    pauses: Mapping[str, Sequence[Stretch]] | None = None,
    silences: Mapping[str, Sequence[Silence]] | None = None,
    logs: Collection[str] = (),
    tasks: int = 1,
    progress: Progress = no_progress,
) -> Aggregates:
    """Run the queries.

    Args:
        periods: Tables of `pairing.PERIODS`. The rows of a message are next to each other in one of them.
        scope: The analyzed time span and the SLO.
        pauses: By the name of a queue, when it was paused.
        silences: Likewise, when its Raft groups may have been down.
        logs: The names of the queues with `retain="log"` that have never been consumed.
        tasks: About how many tables there are.
        progress: Is told of each job.
    """
    progress("measuring waits", 0, None)
    worst, count = _ranking(periods, scope, logs, min(tasks, _RANKING_TASKS_MAX))
    if not worst:
        return Aggregates(since=None, until=None, slo_seconds=scope.slo / SECOND)
    progress("following the backlog", 0, None)
    chosen = worst[: aggregates.DETAILED_MAX]
    detailed = _with_details(periods, chosen, scope, pauses or {}, silences or {}, min(tasks, _LOAD_TASKS_MAX))
    detailed = _with_close_ups(periods, list(detailed), scope, min(tasks, len(chosen)))
    others = [each._replace(details=None) for each in worst[len(chosen) :]]
    return Aggregates(
        since=scope.since / SECOND,
        until=scope.until / SECOND,
        slo_seconds=scope.slo / SECOND,
        subscriptions=[*detailed, *others],
        omitted=count - len(worst),
    )


def _ranking(periods: Dataset, scope: AnalysisScope, logs: Collection[str], tasks: int) -> totals.SubscriptionRanking:
    limit = aggregates.SUBSCRIPTIONS_MAX
    rank = partial(totals.ranking_of, scope=scope, logs=logs, limit=limit, detailed=aggregates.DETAILED_MAX)
    shares = periods.map(partial(_shares_of_totals, scope, tasks))
    rankings: list[totals.SubscriptionRanking] = shares.reduce(rank, tasks=tasks).collect()
    candidates = chain.from_iterable(each.worst for each in rankings)
    worst = sorted(candidates, key=lambda each: totals.rank(each.totals))[:limit]
    # Each task has applied this limit only to its own subscriptions.
    for place in range(aggregates.WITH_TASKS_MAX, len(worst)):
        worst[place] = SubscriptionAggregates(replace(worst[place].totals, tasks=()))
    return totals.SubscriptionRanking(worst, subscriptions=sum(each.subscriptions for each in rankings))


def _shares_of_totals(scope: AnalysisScope, tasks: int, periods: pa.Table) -> Keyed:
    return rollups.spread(totals.rollups_of(waits_of(periods, scope), scope), tasks)


def _with_details(
    periods: Dataset,
    chosen: Sequence[SubscriptionAggregates],
    scope: AnalysisScope,
    pauses: Mapping[str, Sequence[Stretch]],
    silences: Mapping[str, Sequence[Silence]],
    tasks: int,
) -> Iterable[SubscriptionAggregates]:
    wanted = [_wanted_timelines(each, scope) for each in chosen]
    shares = periods.map(partial(_shares_of_details, wanted, scope, tasks))
    results = shares.reduce(partial(_added, loads.heaviest), tasks=tasks).collect()
    sums = {each.number: each.sums for each in results if isinstance(each, _WindowSums)}
    load_shares = [each for each in results if not isinstance(each, _WindowSums)]
    heaviest = loads.heaviest(load_shares) if load_shares else None
    for number, each in enumerate(chosen):
        details = each.details or Details()
        of_span, *of_periods = sums[number]
        details = replace(
            details,
            timeline=detailed_timelines.close_up_of(of_span).timeline,
            periods=list(map(_with_peak_backlog, details.periods, of_periods)),
            pauses=pauses.get(each.totals.name, ()),
            silences=silences.get(each.totals.name, ()),
            errors=loads.errors_of(heaviest, number) if heaviest else [],
            keys=loads.keys_of(heaviest, number) if heaviest else [],
            crashers=loads.crashers_of(heaviest, number) if heaviest else [],
        )
        yield each._replace(details=details)


def _wanted_timelines(subscription: SubscriptionAggregates, scope: AnalysisScope) -> _WantedTimelines:
    """The window of the whole span, and one for each time in which waits missed the SLO."""
    figures, details = subscription
    assert details is not None, "the first job has made them"
    span = Stretch(scope.since / SECOND, scope.until / SECOND)
    windows = [timelines.window_over(*span)]
    if not needs_no_consumer(figures):
        windows += [
            timelines.period_window(Stretch(period.start, period.stop), span, scope.slo / SECOND)
            for period in details.periods
        ]
    return _WantedTimelines(figures.name, figures.subscription, windows)


def _with_peak_backlog(period: BadPeriod, sums: detailed_timelines.TimelineSums) -> BadPeriod:
    timeline = detailed_timelines.close_up_of(sums).timeline
    backlogs = [bucket.backlog_at_end for bucket in Stretch(period.start, period.stop).of(timeline)]
    return replace(period, peak_backlog=max([1, *backlogs]))


def _with_close_ups(
    periods: Dataset, chosen: Sequence[SubscriptionAggregates], scope: AnalysisScope, tasks: int
) -> Iterable[SubscriptionAggregates]:
    wanted = [_wanted_close_ups(each, scope) for each in chosen]
    watches = _watches(chosen, wanted, scope)
    results = []
    if any(each.windows for each in wanted):
        shares = periods.map(partial(_shares_of_close_ups, wanted, list(watches.values()), scope))
        results = shares.reduce(partial(_added, neighbors.busiest), tasks=tasks).collect()
    found = {
        each.number: list(map(detailed_timelines.close_up_of, each.sums))
        for each in results
        if isinstance(each, _WindowSums)
    }
    for busiest in (each for each in results if not isinstance(each, _WindowSums)):
        around = neighbors.neighbors_of(busiest, list(watches.values()))
        for (place, number), own in zip(watches, around, strict=True):
            found[number][place] = found[number][place]._replace(neighbors=own)
    for number, each in enumerate(chosen):
        details = replace(each.details or Details(), close_ups=found.get(number, []))
        yield each._replace(details=details)


def _watches(
    chosen: Sequence[SubscriptionAggregates], wanted: Sequence[_WantedTimelines], scope: AnalysisScope
) -> dict[tuple[int, int], EpisodeWatch]:
    """The times at which to measure all subscriptions, by an episode's position and its subscription's number.

    An episode is a time with many late messages. Each subscription's worst comes before any second one.
    """
    slo_seconds = scope.slo / SECOND
    watches = {}
    for number, (figures, details) in enumerate(chosen):
        assert details is not None, "the second job has made them"
        for place, episode in enumerate(episodes_of(figures, details, slo_seconds)):
            since = wanted[number].windows[place].start / SECOND
            # Trouble begins a while before the first message is late.
            calm_until = max(episode.stretch.start - slo_seconds, since)
            watches[place, number] = EpisodeWatch(before=Stretch(since, calm_until), during=episode.stretch)
    return {key: watches[key] for key in sorted(watches)[: neighbors.WATCHES_MAX]}


def _wanted_close_ups(subscription: SubscriptionAggregates, scope: AnalysisScope) -> _WantedTimelines:
    figures, details = subscription
    assert details is not None, "the second job has made them"
    windows = detailed_timelines.windows_for(
        figures, details, since=scope.since / SECOND, until=scope.until / SECOND, slo_seconds=scope.slo / SECOND
    )
    return _WantedTimelines(figures.name, figures.subscription, windows)


def _shares_of_details(
    wanted: Sequence[_WantedTimelines], scope: AnalysisScope, tasks: int, periods: pa.Table
) -> Keyed:
    """Map one table for the second job.

    The keys below `tasks` have roll-ups, and each further key the `_WindowSums` of a subscription.
    """
    waits = _wanted_waits(waits_of(periods, scope), wanted)
    if len(waits):
        yield from rollups.spread(loads.rollups_of(waits), tasks)
    for number, sums in _window_sums(waits, wanted, scope, with_parts=False):
        yield tasks + number, sums


def _shares_of_close_ups(
    wanted: Sequence[_WantedTimelines], watches: Sequence[EpisodeWatch], scope: AnalysisScope, periods: pa.Table
) -> Keyed:
    """Map one table for the third job.

    Each subscription's number is the key of its `_WindowSums`. The next key has the neighbors' roll-ups.
    """
    waits = waits_of(periods, scope)
    yield from _window_sums(_wanted_waits(waits, wanted), wanted, scope, with_parts=True)
    if watches:
        yield len(wanted), neighbors.rollups_of(waits, watches)


def _wanted_waits(waits: pa.Table, wanted: Sequence[_WantedTimelines]) -> pa.Table:
    numbers = _numbers(waits, wanted)
    return columns.with_columns(waits, number=numbers).filter(numbers >= 0)


def _window_sums(
    waits: pa.Table, wanted: Sequence[_WantedTimelines], scope: AnalysisScope, *, with_parts: bool
) -> Keyed:
    for number, rows in columns.split(waits, columns.integers(waits["number"])):
        sums = [_sums(rows, window, scope, with_parts=with_parts) for window in wanted[number].windows]
        yield number, _WindowSums(number, sums)


def _numbers(waits: pa.Table, wanted: Sequence[_WantedTimelines]) -> np.ndarray:
    """For each row, the position of its subscription in `wanted`, or -1."""
    places = {(each.name, each.subscription): place for place, each in enumerate(wanted)}
    names = waits.select(["name", "subscription"])
    is_new = columns.run_starts(*map(columns.codes, names.columns))
    runs = [places.get(tuple(row.values()), -1) for row in names.filter(is_new).to_pylist()]
    return np.asarray(np.array(runs, np.int64).take(is_new.cumsum() - 1))


def _sums(
    waits: pa.Table, window: TimelineWindow, scope: AnalysisScope, *, with_parts: bool
) -> detailed_timelines.TimelineSums:
    """Sum the rows in a window. A detailed timeline is short, so most rows are dropped before they cost anything."""
    starts = [columns.micros(waits[name]) for name in ("began", "first_due", "wait_end")]
    is_over = columns.micros(waits["left"]) < window.start
    rows = waits.filter((np.fmin.reduce(starts) < window.stop) & ~is_over)
    until = scope.complete_until / SECOND
    return detailed_timelines.sums_of(rows, window, slo_us=scope.slo, until=until, with_parts=with_parts)


def _added(
    add_rollups: Callable[[Iterable[rollups.Rollups]], rollups.Rollups], shares: Iterable[Any]
) -> _WindowSums | rollups.Rollups:
    rest = iter(shares)
    first = next(rest)
    if isinstance(first, _WindowSums):
        return reduce(_WindowSums.plus, rest, first)
    return add_rollups(chain([first], rest))
