"""Measures the load of all subscriptions before and during a time (an episode) in which one had many late messages.

That shows whether the others slowed down too, and whether they took the time of the episode's consumers.
`queries` runs it on the table `waits`, and the rules in `causes.capacity` use the result. A watch is the pair
of times that are compared for one episode.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from raftq.base.limits import SECOND
from raftq.jobs.calls.flow_queues import holds_flows
from raftq.spark.analysis import columns, rollups
from raftq.spark.analysis.aggregates import HOLD_SECONDS_MIN, Neighbor, Share, Stretch, Usage
from raftq.spark.analysis.rollups import Rollup, Rollups

WATCHES_MAX: Final = 60
"""Each watch costs a pass over all rows. This is enough for two episodes of each detailed subscription."""

_SUBSCRIPTION: Final = ("watch", "name", "subscription")
_USAGE: Final = Rollup(_SUBSCRIPTION, "watch")
_SHARES: Final = Rollup((*_SUBSCRIPTION, "session"), "watch")
_ROWS_MAX: Final = 2_000
"""The driver gets this many subscriptions and sessions for each watch, beginning with the busiest."""


class EpisodeWatch(NamedTuple):
    """The time of an episode, and a time before it."""

    before: Stretch
    during: Stretch


def rollups_of(waits: pa.Table, watches: Sequence[EpisodeWatch]) -> Rollups:
    """Aggregate some rows for each watch. `watches` must not be empty."""
    attempts = waits.select(["name", "subscription", "session", "delivered", "flight"])
    flight = columns.micros(waits["flight"])
    # A consumer that has died was not busy with its messages until the cluster noticed.
    is_unnoticed = np.asarray(waits["is_lost"], bool) & (flight < HOLD_SECONDS_MIN * SECOND)
    is_counted = np.asarray(waits["is_attempt"], bool) & ~is_unnoticed
    attempts = attempts.filter(is_counted)
    starts = columns.micros(attempts["delivered"])
    stops = starts + flight[is_counted]
    usages = []
    shares = []
    for number, watch in enumerate(watches):
        is_near = (starts < watch.during.stop * SECOND) & (stops >= watch.before.start * SECOND)
        rows = columns.with_columns(attempts.filter(is_near), watch=np.full(is_near.sum(), number))
        usage = {}
        held = {}
        for phase, stretch in watch._asdict().items():
            start, stop = (round(time * SECOND) for time in stretch)
            has_begun = (starts[is_near] >= start) & (starts[is_near] < stop)
            usage[f"{phase}_deliveries"] = has_begun
            usage[f"{phase}_us"] = columns.integers(rows["flight"]) * has_begun
            overlap = np.minimum(stops[is_near], stop) - np.maximum(starts[is_near], start)
            held[phase] = np.maximum(overlap, 0).astype(np.int64)
        usages.append(_USAGE.merged(columns.with_columns(rows.select(_USAGE.keys), **usage)))
        shares.append(_SHARES.merged(columns.with_columns(rows.select(_SHARES.keys), **held)))
    return {_USAGE: pa.concat_tables(usages), _SHARES: pa.concat_tables(shares)}


def busiest(shares: Iterable[Rollups]) -> Rollups:
    """Merge the partial aggregates, and cut them to a size that fits the driver."""
    sums = rollups.added(shares)
    kept = {}
    for kind, weight in ((_USAGE, "during_us"), (_SHARES, "during")):
        order = [(weight, "descending"), *((key, "ascending") for key in kind.keys)]
        kept[kind] = columns.first_of_each(sums[kind].sort_by(order), "watch", _ROWS_MAX)
    return kept


def neighbors_of(sums: Rollups, watches: Sequence[EpisodeWatch]) -> list[list[Neighbor]]:
    """The neighbors for each watch."""
    sessions: dict[tuple[int, str, str], dict[int, Share]] = defaultdict(dict)
    for row in sums[_SHARES].to_pylist():
        watch = watches[row["watch"]]
        if row["session"] is not None:
            sessions[row["watch"], row["name"], row["subscription"]][row["session"]] = Share(
                before=_mean_level(row["before"], watch.before), during=_mean_level(row["during"], watch.during)
            )
    found: list[list[Neighbor]] = [[] for _ in watches]
    for row in sums[_USAGE].to_pylist():
        if holds_flows(row["name"]):  # A waiting workflow is in flight, but occupies no worker.
            continue
        neighbor = Neighbor(
            name=row["name"],
            subscription=row["subscription"],
            before=Usage(row["before_deliveries"], row["before_us"] / SECOND),
            during=Usage(row["during_deliveries"], row["during_us"] / SECOND),
            sessions=sessions[row["watch"], row["name"], row["subscription"]],
        )
        found[row["watch"]].append(neighbor)
    return found


def _mean_level(held_us: int, stretch: Stretch) -> float:
    return held_us / SECOND / stretch.seconds if stretch.seconds > 0 else 0.0
