"""Finds a subscription's episodes: the times in which unusually many of its messages were late.

A message is late if it takes longer than the SLO from being due to being finished. Each episode gets a detailed
timeline (`CloseUp`), from which `findings` explains it. Episodes come from counts by the minute, so a short one
shows in a month as it does in an hour. The span is the whole analyzed time, and a task is a job's function.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.spark.analysis.aggregates import (
    BadPeriod,
    Bucket,
    CloseUp,
    Details,
    LateMinute,
    Stretch,
    Totals,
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
