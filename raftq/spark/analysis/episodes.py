"""Finds the times in which a subscription had trouble, and divides the timeline around each into phases.

An *episode* is a time in which unusually many of its messages were late. In a *spike*, a large share of its delivery
attempts failed.

A message is late if it takes longer than the SLO from being due to being finished. Each episode gets a detailed
timeline (`CloseUp`), from which `findings` explains it. Episodes come from counts by the minute, so a short one
shows in a month as it does in an hour. The span is the whole analyzed time, and a task is a job's function.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import groupby
from statistics import median
from typing import Final, NamedTuple

from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.spark.analysis.aggregates import (
    FAILED_MINUTE_SECONDS,
    BadPeriod,
    Bucket,
    CloseUp,
    Details,
    FailedMinute,
    LateMinute,
    Stretch,
    Totals,
    endings_of,
    minute_seconds,
)

EPISODES_MAX: Final = 10
"""Each needs a detailed timeline, which is a pass over the rows of its time."""

_LATE_MIN: Final = 3
"""One or two messages can be late through transient errors."""
_STRAY_SHARE: Final = 0.02
"""In a busy queue, transient errors make a message late in every minute. Those must not form one episode."""
_UNUSUAL_FACTOR: Final = 3
"""The rush hour alone can double the late messages of a minute, or the time of a long job."""
_ROUTINE_SHARE: Final = 0.2
"""Transient errors do not make this share of a task late. Its jobs just run for longer than the SLO."""
_DENSE_SHARE: Final = 0.1
"""Transient errors make a smaller share late, even where each backoff exceeds the SLO."""
_DENSE_EXCESS_MIN: Final = 4
"""Late messages are dense where they exceed that share of arrivals by this many. A clump of errors does not."""
_HABIT_SECONDS_MIN: Final = 480
"""One incident can fill a shorter span, which therefore cannot show what is usual."""
_PARTS: Final = 8
"""The span is cut into this many parts. What is usual happens in all of them but one."""

_SUSPECTS_MAX: Final = 5
"""Each needs a detailed timeline, and no more fit on a report's first screen."""
_FAILED_MIN: Final = 10
"""The retries of two or three bad messages can fail fewer times than this within a minute."""
_FAILED_SHARE: Final = 0.3
"""Transient errors stay far below this share, even in a short step."""
_SPIKE_HABIT_SECONDS_MIN: Final = 1_800
"""In a shorter span, the spike itself sets the mean of a minute."""

_GROWTH_BEGINS: Final = 0.05
_GROWTH_ENDS: Final = 0.9
"""Growth lasts between these shares of the whole rise. Below and above them, the count only wavers."""
_NORMAL_STEPS_MIN: Final = 5
"""Fewer steps can lie wholly in one clump of arrivals, or between two."""
_LOG_ODDS_MIN: Final = 7
"""By chance, one timeline of steady errors in a hundred seems to change by this much."""


class Episode(NamedTuple):
    """A time with many late messages. `periods` are its worst times in which waits missed the SLO."""

    stretch: Stretch
    late: int = 0
    is_ongoing: bool = False
    periods: tuple[BadPeriod, ...] = ()


def needs_no_consumer(totals: Totals) -> bool:
    """Whether this is the unused default subscription of a queue with `retain="log"`, whose backlog is no problem.

    Every such queue has a default subscription, even one that is only read by offset, as that of job results is.
    """
    return totals.is_unconsumed_log and totals.subscription == DEFAULT_SUBSCRIPTION and not totals.attempts


def episodes_of(totals: Totals, details: Details, slo_seconds: float) -> list[Episode]:
    """The episodes of the worst bad periods, and then those with the most late messages."""
    if needs_no_consumer(totals):
        return []
    pieces = [
        Episode(Stretch(period.start, period.stop), is_ongoing=period.is_ongoing, periods=(period,))
        for period in details.periods
    ]
    pieces += _unusual_minutes(totals, details, minute_seconds(slo_seconds))
    episodes: list[Episode] = []
    for piece in sorted(pieces, key=lambda each: each.stretch):
        if episodes and piece.stretch.start <= episodes[-1].stretch.stop + slo_seconds:
            episodes[-1] = _joined(episodes[-1], piece)
        else:
            episodes.append(piece)
    episodes = [each for each in episodes if each.periods or each.late >= _LATE_MIN]
    return sorted(episodes, key=lambda each: (not each.periods, -each.late))[:EPISODES_MAX]


def narrowed(episode: Episode, close_up: CloseUp) -> Episode | None:
    """Trim an episode to begin where its late messages become dense, overall or in one task or key.

    Returns None if they never do and no wait missed the SLO. That is how transient errors look if the backoff
    exceeds the SLO.
    """
    stretch = episode.stretch
    starts = [period.start for period in episode.periods]
    for timeline in (close_up.timeline, *close_up.tasks.values(), *close_up.keys.values()):
        start = _dense_from(stretch.of(timeline))
        if start is not None:
            starts.append(max(start, stretch.start))
    return episode._replace(stretch=Stretch(min(starts), stretch.stop)) if starts else None


def _dense_from(buckets: Sequence[Bucket]) -> float | None:
    excess = 0.0
    start = None
    for bucket in buckets:
        if not excess:
            start = bucket.start
        excess = max(excess + bucket.late - _DENSE_SHARE * bucket.arrived, 0)
        if excess >= _DENSE_EXCESS_MIN:
            return start
    return None


def _joined(earlier: Episode, later: Episode) -> Episode:
    return Episode(
        Stretch(earlier.stretch.start, max(earlier.stretch.stop, later.stretch.stop)),
        late=earlier.late + later.late,
        is_ongoing=earlier.is_ongoing or later.is_ongoing,
        periods=earlier.periods + later.periods,
    )


def _unusual_minutes(totals: Totals, details: Details, step_seconds: int) -> Iterator[Episode]:
    by_task = defaultdict(list)
    for minute in details.late_minutes:
        by_task[minute.task].append(minute)
    tasks = {task.name: task for task in totals.tasks}
    for name, minutes in by_task.items():
        span = Stretch(details.timeline[0].start, details.timeline[-1].stop)
        task = tasks.get(name, totals)
        usual = _usually_late(minutes, span) if span.seconds >= _HABIT_SECONDS_MIN else 0
        tolerated = _STRAY_SHARE * task.messages + _UNUSUAL_FACTOR * usual
        for minute in minutes:
            if usual > _ROUTINE_SHARE * task.messages:
                # A long job is always late. It counts only when it takes much longer than it usually does.
                longest = minute.stop - minute.start - step_seconds
                is_unusual = longest > _UNUSUAL_FACTOR * (task.completion.p50 or 0)
            else:
                is_unusual = minute.late > tolerated * min(step_seconds / span.seconds, 1)
            if is_unusual:
                stretch = Stretch(max(minute.start, span.start), max(minute.stop, span.start))
                yield Episode(stretch, minute.late, minute.is_ongoing)


def _usually_late(minutes: Sequence[LateMinute], span: Stretch) -> int:
    """How many of a task's messages would have been late in the span without any incident."""
    parts = [0] * _PARTS
    for minute in minutes:
        part = int(_PARTS * (minute.start - span.start) / span.seconds)
        parts[min(max(part, 0), _PARTS - 1)] += minute.late
    return _PARTS * sorted(parts)[1]  # All parts but the quietest have at least this many.


class FailureSpike(NamedTuple):
    """A spike: the indexes of its buckets in a detailed timeline, and how many attempts failed in them.

    Retries can hide a spike from the SLO, and a long analyzed span hides it from the totals. Counts by the minute
    say where to look (`suspects_of`). They also rise with the traffic, so a detailed timeline decides (`spike_in`).
    `findings` reports the result.
    """

    failed: int
    steps: range


def suspects_of(totals: Totals, details: Details) -> list[Stretch]:
    """The time ranges that may contain a spike, beginning with the one that has the worst minute."""
    span_seconds = sum(bucket.seconds for bucket in details.timeline)
    tasks = {task.name: task for task in totals.tasks}
    runs: list[list[FailedMinute]] = []
    for minute in details.failed_minutes:
        mean = tasks.get(minute.task, totals).failed * FAILED_MINUTE_SECONDS / span_seconds
        if span_seconds >= _SPIKE_HABIT_SECONDS_MIN and minute.failed <= _UNUSUAL_FACTOR * mean:
            continue
        if not runs or minute.start > runs[-1][-1].stop + FAILED_MINUTE_SECONDS:
            runs.append([])
        runs[-1].append(minute)
    runs = [run for run in runs if sum(minute.failed for minute in run) >= _FAILED_MIN]
    runs.sort(key=lambda run: -max(minute.failed for minute in run))
    return [Stretch(run[0].start, max(each.stop for each in run)) for run in runs[:_SUSPECTS_MAX]]


def spike_in(suspect: Stretch, close_up: CloseUp) -> FailureSpike | None:
    """The largest spike among all attempts, or among those of one job function."""
    spikes = []
    for timeline in (close_up.timeline, *close_up.tasks.values()):
        steps = _worst_steps(timeline, suspect)
        inside = timeline[steps.start : steps.stop]
        outside = [*timeline[: steps.start], *timeline[steps.stop :]]
        failed = sum(bucket.failed for bucket in inside)
        # By chance, steady errors come in clumps too.
        tolerated = _UNUSUAL_FACTOR * _spike_failed_share(outside) * sum(map(_ended, inside))
        if failed >= _FAILED_MIN + tolerated:
            spikes.append(FailureSpike(failed, steps))
    return max(spikes, key=lambda spike: spike.failed, default=None)


def _ended(bucket: Bucket) -> int:
    return bucket.acked + bucket.failed


def _spike_failed_share(buckets: Sequence[Bucket]) -> float:
    return sum(each.failed for each in buckets) / max(sum(map(_ended, buckets)), 1)


def _worst_steps(timeline: Sequence[Bucket], suspect: Stretch) -> range:
    """The consecutive steps whose failures exceed `_FAILED_SHARE` by the most. There may be none."""
    worst = range(0)
    worst_excess = 0.0
    first = 0
    excess = 0.0
    for step, bucket in enumerate(timeline):
        if bucket.stop <= suspect.start or bucket.start > suspect.stop:
            continue
        if not excess:
            first = step
        excess = max(excess + bucket.failed - _FAILED_SHARE * _ended(bucket), 0)
        if excess > worst_excess:
            worst = range(first, step + 1)
            worst_excess = excess
    return worst


class EpisodePhases(NamedTuple):
    r"""The steps of each phase of an incident. Only `normal` can be empty.

        unfinished         peak
        messages          /    \
        _________________/      \______
        |--- normal ---|-growth-|

    The time just before the trouble is the baseline (`normal`). Against a month's mean, every incident in the daily
    rush hour would look like a rise in arrivals. A phase is a run of steps (indexes of time buckets), so that it
    applies to each task's timeline too.
    """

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
