r"""Says why a bad period happened, by comparing the growth of its backlog with the time before.

    backlog            peak
                      /    \
    _________________/      \______
    |--- normal ---|-growth-|

Rules:

1. The time just before the period is the norm, if it was calm. Against a month's mean, every incident
   in the daily rush hour would look like a rise in arrivals.
2. Jobs or consumers are blamed only if fewer messages were handled than normally. A backlog fills the
   consumers' prefetch buffers, so the time in flight also rises in a mere burst.
3. For the same reason, fewer consumers explain a longer time in flight, and not the other way round.
4. A rise must exceed chance, and account for a good part of the backlog. In a quiet queue, a single
   message would otherwise be a burst.
"""

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from raftq.spark.analysis import figures
from raftq.spark.analysis.aggregates import Activity, BadPeriod, Bucket, Details, activity_of

ARRIVALS_ROSE: Final = "arrivals_rose"
JOBS_SLOWED: Final = "jobs_slowed"
CONSUMERS_GONE: Final = "consumers_gone"
RETRIES_ROSE: Final = "retries_rose"
OVERLOADED: Final = "overloaded"
"""Consumers were at work and did not keep up, and nothing is known to have changed."""

TITLES: Final = {
    ARRIVALS_ROSE: "arrivals rose",
    JOBS_SLOWED: "jobs slowed down",
    CONSUMERS_GONE: "consumers went away",
    RETRIES_ROSE: "retries added load",
    OVERLOADED: "consumers did not keep up",
}

_RISE: Final = 1.25
_FALL: Final = 0.8
_SLOWDOWN: Final = 1.3
_CHANCE_DEVIATIONS: Final = 3
_BACKLOG_EXPLAINED: Final = 0.25
_GROWTH_BEGINS: Final = 0.05
"""The backlog is growing once it has risen by this share of its whole rise."""
_NORMAL_BUCKETS_MIN: Final = 5
_IDLE: Final = 0.01
"""A mean level below this counts as zero."""


class Cause(NamedTuple):
    """`kind` is a key of `TITLES`, and `evidence` a sentence with the figures behind it."""

    kind: str
    evidence: str


def causes_of(period: BadPeriod, details: Details, slo_seconds: float) -> list[Cause]:
    """At least one cause of a period, which is one of those in `details`."""
    growth = _growth(period)
    normal = _normal(period, growth[0].start, details, slo_seconds)
    # A burst can arrive within one bucket, which is too short to measure the consumers in. They
    # had a backlog at least until the first wait had missed the SLO.
    strained_until = max(growth[-1].stop, period.start + slo_seconds)
    strained = [each for each in period.timeline if growth[0].start <= each.start < strained_until]
    whole = [each for each in period.timeline if growth[0].start <= each.start <= period.stop]
    unserved = _unserved(whole, slo_seconds)
    served = [bucket for bucket in strained if bucket not in unserved]

    causes = []
    if unserved:
        seconds = figures.duration(activity_of(unserved).seconds)
        evidence = f"For {seconds}, messages were due and no consumer took any."
        causes.append(Cause(CONSUMERS_GONE, evidence))
    # The buckets at the edges of an outage are only partly served, and say nothing about speed.
    is_mostly_unserved = len(served) < len(strained) / 3
    if normal is not None and served and not is_mostly_unserved:
        weakness = _weakness(activity_of(served), normal)
        if weakness is not None and weakness.kind not in {cause.kind for cause in causes}:
            causes.append(weakness)
    # Without consumers any arrivals make a backlog. They are news only if there were some before.
    if normal is not None and (normal.arrival_rate > 0 or not unserved):
        causes += _added_load(activity_of(growth), normal, growth[-1].backlog_at_end)
    if not causes:
        causes.append(_overload(activity_of(growth), activity_of(strained)))
    return causes


def _growth(period: BadPeriod) -> Sequence[Bucket]:
    """The buckets from where the backlog began to rise to its peak. There is at least one."""
    timeline = period.timeline
    backlogs = [bucket.backlog_at_end for bucket in timeline]
    inside = [
        number
        for number, bucket in enumerate(timeline)
        if bucket.stop > period.start and bucket.start <= period.stop
    ]
    peak = max(inside, key=backlogs.__getitem__)
    first = inside[0]
    lowest = min(backlogs[: first + 1])
    threshold = lowest + _GROWTH_BEGINS * (backlogs[peak] - lowest)
    while first > 0 and backlogs[first - 1] > threshold:
        first -= 1
    return timeline[first : peak + 1]


def _normal(
    period: BadPeriod, growth_start: float, details: Details, slo_seconds: float
) -> Activity | None:
    """The calm time before the growth, or else that of the whole span. None if there is none."""

    def is_calm(bucket: Bucket) -> bool:
        in_bad_period = any(
            bucket.stop > other.start and bucket.start < other.stop for other in details.periods
        )
        return bucket.longest_wait <= slo_seconds and not in_bad_period

    # A slowdown first fills the idle slots, so it begins a while before the backlog grows.
    normal_until = growth_start - slo_seconds
    before = [each for each in period.timeline if each.stop <= normal_until and is_calm(each)]
    # The time before the first message may predate the queue, and would dilute the rates.
    busy_from = next((each.start for each in details.timeline if each.arrived), -math.inf)
    began = [bucket for bucket in before if bucket.start >= busy_from]
    if len(began) >= _NORMAL_BUCKETS_MIN:
        return activity_of(began)
    calm = [
        bucket
        for bucket in details.timeline
        if is_calm(bucket) and not normal_until < bucket.stop <= period.stop
    ]
    return activity_of(calm) if len(calm) >= _NORMAL_BUCKETS_MIN else None


def _unserved(buckets: Sequence[Bucket], slo_seconds: float) -> list[Bucket]:
    """The longest run of buckets with a backlog and no consumer at work, if it lasts half the SLO.

    Messages stay in flight with a consumer that has vanished until they expire, but its session ends.
    """
    longest: list[Bucket] = []
    run: list[Bucket] = []
    for bucket in buckets:
        is_still = bucket.delivered == 0 and bucket.handled == 0
        is_abandoned = bucket.in_flight < _IDLE or bucket.sessions < _IDLE
        run = [*run, bucket] if bucket.backlog > 0 and is_still and is_abandoned else []
        longest = max(longest, run, key=len)
    return longest if sum(bucket.seconds for bucket in longest) >= slo_seconds / 2 else []


def _weakness(strained: Activity, normal: Activity) -> Cause | None:
    """What kept the consumers from handling as much as they normally do, if anything did."""
    if strained.handling_rate >= _FALL * normal.handling_rate:
        return None
    rate, normal_rate = figures.rates(strained.handling_rate, normal.handling_rate)
    handled = f"{rate} were handled instead of {normal_rate}"
    if strained.sessions < _FALL * normal.sessions:
        before = figures.number(round(normal.sessions, 1))
        after = figures.number(round(strained.sessions, 1))
        return Cause(
            CONSUMERS_GONE, f"Consumers' sessions fell from {before} to {after}, and {handled}."
        )
    usual_seconds = normal.in_flight_seconds
    seconds = strained.in_flight_seconds
    if seconds is None and strained.in_flight >= _IDLE:
        held = figures.counted(round(strained.in_flight), "message")
        return Cause(JOBS_SLOWED, f"Consumers held {held} and took no more, and {handled}.")
    if usual_seconds is not None and seconds is not None and seconds > _SLOWDOWN * usual_seconds:
        return Cause(
            JOBS_SLOWED,
            f"The time in flight, which includes prefetching, rose from "
            f"{figures.duration(usual_seconds)} to {figures.duration(seconds)}, and {handled}.",
        )
    if strained.in_flight < _FALL * normal.in_flight:
        return Cause(
            CONSUMERS_GONE,
            f"Despite the backlog, the number in flight fell from {figures.number(normal.in_flight)} "
            f"to {figures.number(strained.in_flight)}, and {handled}.",
        )
    return None


def _added_load(growth: Activity, normal: Activity, peak_backlog: int) -> list[Cause]:
    def has_risen(rate: float, normal_rate: float) -> bool:
        expected = normal_rate * growth.seconds
        excess = rate * growth.seconds - expected
        # Both rates are estimates, and the shorter the normal time, the less certain is its rate.
        variance = (expected + 1) * (1 + growth.seconds / normal.seconds)
        return (
            rate > _RISE * normal_rate
            and excess > _CHANCE_DEVIATIONS * math.sqrt(variance)
            and excess > _BACKLOG_EXPLAINED * peak_backlog
        )

    def change(rate: float, normal_rate: float) -> str:
        before, after = figures.rates(normal_rate, rate)
        return f"from {before} to {after} for {figures.duration(growth.seconds)}"

    causes = []
    if has_risen(growth.arrival_rate, normal.arrival_rate):
        evidence = f"Arrivals rose {change(growth.arrival_rate, normal.arrival_rate)}."
        causes.append(Cause(ARRIVALS_ROSE, evidence))
    if has_risen(growth.retry_rate, normal.retry_rate):
        evidence = f"Retries rose {change(growth.retry_rate, normal.retry_rate)}."
        causes.append(Cause(RETRIES_ROSE, evidence))
    return causes


def _overload(growth: Activity, strained: Activity) -> Cause:
    due, handled = figures.rates(growth.arrival_rate + growth.retry_rate, strained.handling_rate)
    return Cause(
        OVERLOADED,
        f"Messages became due at {due} and were handled at {handled}, with no clear change from before. "
        "There may be too few consumers, or ordering or a limit may have held messages back.",
    )
