r"""Divides the timeline around an incident into phases, which the rules in `causes` compare to see what changed.

    unfinished         peak
    messages          /    \
    _________________/      \______
    |--- normal ---|-growth-|

The time just before the trouble is the baseline (`normal`). Against a month's mean, every incident in the daily
rush hour would look like a rise in arrivals. A phase is a run of steps (indexes of time buckets), so that it
applies to each task's timeline too.
"""

import math
from collections.abc import Sequence
from itertools import groupby
from statistics import median
from typing import Final, NamedTuple

from raftq.spark.analysis.aggregates import Bucket, Stretch, endings_of

_GROWTH_BEGINS: Final = 0.05
_GROWTH_ENDS: Final = 0.9
"""Growth lasts between these shares of the whole rise. Below and above them, the count only wavers."""
_NORMAL_STEPS_MIN: Final = 5
"""Fewer steps can lie wholly in one clump of arrivals, or between two."""
_LOG_ODDS_MIN: Final = 7
"""By chance, one timeline of steady errors in a hundred seems to change by this much."""


class EpisodePhases(NamedTuple):
    """The steps of each phase of an incident. Only `normal` can be empty."""

    normal: Sequence[int]
    growth: Sequence[int]
    strain: Sequence[int]
    """The growth, but at least an SLO. A burst can arrive in a step, which is too short to measure consumers in."""
    whole: Sequence[int]
    """From the start of the growth, or of the failures that led to it, until the last late message finished."""
    rise: float
    """By how many the unfinished messages grew."""


def phases_of(
    timeline: Sequence[Bucket], stretch: Stretch, slo_seconds: float, troubles: Sequence[Stretch]
) -> EpisodePhases:
    """`troubles` are the times of the subscription's incidents, which no baseline may include."""
    levels = [bucket.backlog_at_end + bucket.in_flight for bucket in timeline]
    first = _step_at(timeline, stretch.start)
    last = _step_at(timeline, stretch.stop)
    peak = max(range(first, last + 1), key=levels.__getitem__)
    usual = min(median(levels[:first] or [0]), levels[peak])
    rise = levels[peak] - usual
    top = next(step for step in range(first, peak + 1) if levels[step] >= usual + _GROWTH_ENDS * rise)
    onset = top
    while onset > 0 and levels[onset - 1] > usual + _GROWTH_BEGINS * rise:
        onset -= 1
    normal, whole = with_baseline(timeline, range(min(onset, first), last + 1), slo_seconds, troubles)
    strained_until = _step_at(timeline, timeline[max(onset, first)].start + slo_seconds)
    return EpisodePhases(
        normal=normal,
        growth=range(onset, top + 1),
        strain=range(onset, max(top, strained_until) + 1),
        whole=whole,
        rise=rise,
    )


def pick(timeline: Sequence[Bucket], steps: Sequence[int]) -> list[Bucket]:
    return [timeline[step] for step in steps]


def steps_of(timeline: Sequence[Bucket], stretch: Stretch) -> range:
    return range(_step_at(timeline, stretch.start), _step_at(timeline, stretch.stop) + 1)


def _step_at(timeline: Sequence[Bucket], time: float) -> int:
    step = int((time - timeline[0].start) / timeline[0].seconds)
    return min(max(step, 0), len(timeline) - 1)


def with_baseline(
    timeline: Sequence[Bucket], steps: range, slo_seconds: float, troubles: Sequence[Stretch]
) -> tuple[Sequence[int], range]:
    """The baseline of some trouble, and its own steps, which begin earlier if its failures did.

    The baseline is the last run of steps before it without any trouble. If there is none, one after it serves.
    """
    onset = min(_onset_of_failures(timeline[: steps.stop]), steps.start)
    share = _failed_share(pick(timeline, steps))
    # Failures that had ceased were another incident.
    if 2 * share >= _failed_share(timeline[onset : steps.start]):
        steps = range(onset, steps.stop)
    # A slowdown first fills the idle slots, so it begins a while before the backlog grows.
    calm_until = _step_at(timeline, timeline[onset].start - slo_seconds / 2)
    # The time before the first message may predate the queue, and would dilute the rates.
    busy = [step for step, bucket in enumerate(timeline) if bucket.arrived]
    busy_from = busy[0] if busy and busy[0] < calm_until else 0

    def calm_runs(candidates: range) -> list[list[int]]:
        def is_calm(step: int) -> bool:
            own = Stretch(timeline[step].start, timeline[step].stop)
            return not any(own.overlap(trouble) for trouble in troubles)

        runs = (list(run) for calm, run in groupby(candidates, is_calm) if calm)
        return [run for run in runs if len(run) >= _NORMAL_STEPS_MIN]

    before = calm_runs(range(busy_from, calm_until))
    after = calm_runs(range(steps.stop, max(busy, default=0) + 1))
    recovered = [run for run in after if 2 * _failed_share(pick(timeline, run)) <= share]
    return next(iter([*reversed(before), *recovered]), []), steps


def _failed_share(buckets: Sequence[Bucket]) -> float:
    endings = endings_of(buckets)
    return 1 - endings.acked / endings.ended if endings.ended else 0


def _onset_of_failures(timeline: Sequence[Bucket]) -> int:
    """The step at which the share of failures most likely rose, or the end if it did not rise beyond chance.

    Retries can hide failures for a long time before they make a message late.
    """

    def log_likelihood(acked: int, ended: int) -> float:
        return sum(count * math.log(count / ended) for count in (acked, ended - acked) if count)

    whole = endings_of(timeline)
    best_odds = log_likelihood(whole.acked, whole.ended) + _LOG_ODDS_MIN
    onset = len(timeline)
    acked = 0
    ended = 0
    for step, bucket in enumerate(timeline):
        odds = log_likelihood(acked, ended)
        odds += log_likelihood(whole.acked - acked, whole.ended - ended)
        if odds > best_odds and acked * whole.ended > whole.acked * ended:
            best_odds = odds
            onset = step
        acked += bucket.acked
        ended += endings_of([bucket]).ended
    return onset
