"""Decides what needs an operator's attention. A healthy subscription has no findings.

Whether an episode is a finding depends on its own harm, and not on the length of the span.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median_low
from typing import Final, NamedTuple

from raftq.spark.analysis import figures
from raftq.spark.analysis.aggregates import BadPeriod, Bucket, CloseUp, Details, Stretch, Totals
from raftq.spark.analysis.causes import (
    ARRIVALS_ROSE,
    CLUSTER_DOWN,
    CONSUMERS_GONE,
    JOBS_FAILED,
    OVERLOADED,
    PAUSED,
    Cause,
    Circumstances,
    causes_of,
    failures_in,
)
from raftq.spark.analysis.episodes import Episode, episodes_of, narrowed, needs_no_consumer
from raftq.spark.analysis.spikes import spike_in, suspects_of

SLO_MISSED: Final = "slo_missed"
LATE: Final = "late"
REMOVED: Final = "removed"
DEAD_LETTERS: Final = "dead_letters"
FAILURES: Final = "failures"
FAILURE_SPIKE: Final = "failure_spike"
SLOW_IN_FLIGHT: Final = "slow_in_flight"

_FAILED_SHARE: Final = 0.1
"""Fewer failed attempts than this are what retries are for."""
_ATTEMPTS_MIN: Final = 10
"""A finding about a share or a mean needs this many attempts."""
_SLOW_FACTOR: Final = 5

_HARM_OF_LOSS: Final = 10
_HARM_OF_FAILURE: Final = 0.1
_HARM_MIN: Final = 12
"""Passing errors and long jobs do less harm than this at a time."""
_HARM_OF_LOAD_MIN: Final = 60
"""The peaks of ordinary, bursty traffic do less harm than this."""
_STUCK_SLOS: Final = 10
_MISSED_SHARE: Final = 0.02
_BATCH_SPAN_SECONDS_MIN: Final = 1_800
"""A shorter span cannot show that a subscription is idle between batches."""


class ExplainedPeriod(NamedTuple):
    """A bad period and the causes of its episode."""

    period: BadPeriod
    causes: Sequence[Cause]

    @property
    def title(self) -> str:
        return _title(self.causes)

    @property
    def peak_backlog(self) -> int:
        return self.period.peak_backlog


@dataclass(frozen=True, kw_only=True)
class Problem:
    """One finding: something in a subscription that needs attention."""

    kind: str
    name: str
    subscription: str
    title: str
    text: str
    count: int
    """How many messages or attempts it concerns."""
    harm: float = 0.0
    """A message that is just late counts 1, and 1 more for each doubling of its time."""
    causes: Sequence[str] = ()
    task: str | None = None
    key: bytes | None = None
    is_ongoing: bool = False
    start: float | None = None
    stop: float | None = None
    timeline: Sequence[Bucket] = ()


class Verdict(NamedTuple):
    """What is to be said of one subscription. A note explains late messages that are no finding."""

    problems: Sequence[Problem] = ()
    periods: Sequence[ExplainedPeriod] = ()
    note: str | None = None


def most_harmful_first(problems: Sequence[Problem]) -> list[Problem]:
    """What is not over counts double, because its harm still grows."""
    return sorted(problems, key=lambda problem: -problem.harm * (2 if problem.is_ongoing else 1))


def verdict_on(
    totals: Totals, details: Details | None, *, slo_seconds: float, outages: Sequence[Stretch]
) -> Verdict:
    if needs_no_consumer(totals):
        return Verdict(note="It is a log that nobody consumed, so it is not judged.")
    if details is None:
        return Verdict([*_unexplained(totals), *_losses(totals, Details())])
    circumstances = Circumstances(slo_seconds, totals.attempts > 0, details.pauses, outages)
    problems: list[Problem] = []
    explained = {}
    batches: list[float] = []
    episodes = episodes_of(totals, details, slo_seconds)
    for coarse, close_up in zip(episodes, details.close_ups[: len(episodes)], strict=True):
        episode = narrowed(coarse, close_up)
        if episode is None:
            continue
        causes = causes_of(close_up, episode.stretch, circumstances)
        for period in episode.periods:
            explained[period] = ExplainedPeriod(replace(period, timeline=close_up.timeline), causes)
        lateness = _Lateness(episode, close_up, causes, slo_seconds)
        if lateness.is_batch(details.timeline):
            batches.append(episode.stretch.seconds)
        elif lateness.needs_attention(totals, is_first=not problems and not batches):
            problems.append(lateness.problem(totals))
    suspects = suspects_of(totals, details)
    for suspect, close_up in zip(suspects, details.close_ups[len(episodes) :], strict=True):
        if spike := _spike(totals, suspect, close_up, known=problems, end=details.timeline[-1]):
            problems.append(spike)
    note = None
    if batches:
        note = f"It gets batches, which its consumers worked off in up to {figures.duration(max(batches))}."
    elif totals.late and not problems:
        note = f"{totals.late:,} of {figures.counted(totals.messages, 'message')} took longer than the SLO, in no clear incident."
    periods = [explained[period] for period in details.periods]
    return Verdict([*problems, *_losses(totals, details)], periods, note)


class _Lateness:
    """The figures of one episode."""

    def __init__(
        self, episode: Episode, close_up: CloseUp, causes: Sequence[Cause], slo_seconds: float
    ) -> None:
        self._episode = episode
        self._timeline = close_up.timeline
        self._causes = causes
        self._slo_seconds = slo_seconds
        self._buckets = buckets = episode.stretch.of(close_up.timeline)
        self._late = sum(bucket.late for bucket in buckets)
        # The periods also know the waits that began before the span.
        self._missed = max(
            sum(bucket.missed for bucket in buckets), sum(each.missed for each in episode.periods)
        )
        waits = [each.longest_wait for each in episode.periods]
        self._longest_wait = max(waits or [bucket.longest_wait for bucket in buckets], default=0)
        late_seconds = sum(bucket.late_seconds for bucket in buckets)
        self._mean_seconds = late_seconds / self._late if self._late else self._longest_wait
        doublings = math.log2(max(self._mean_seconds / slo_seconds, 1))
        self._harm = (self._late or self._missed) * (1 + doublings)
        self._is_only_load = all(cause.kind in {ARRIVALS_ROSE, OVERLOADED} for cause in causes)

    def is_batch(self, whole_timeline: Sequence[Bucket]) -> bool:
        """Whether messages came at once to an idle subscription, and waited only for each other."""
        stretch = self._episode.stretch
        span_seconds = whole_timeline[-1].stop - whole_timeline[0].start
        if span_seconds < max(_BATCH_SPAN_SECONDS_MIN, 4 * stretch.seconds):
            return False
        sending = Stretch(stretch.start - self._slo_seconds, stretch.start + stretch.seconds / 2)
        in_batch = sum(bucket.arrived for bucket in sending.of(self._timeline))
        is_alone = in_batch == sum(bucket.arrived for bucket in self._timeline)
        is_worked_off = self._is_only_load and not self._episode.is_ongoing
        return in_batch >= _ATTEMPTS_MIN and is_alone and is_worked_off

    def needs_attention(self, totals: Totals, *, is_first: bool) -> bool:
        if self._harm >= (_HARM_OF_LOAD_MIN if self._is_only_load else _HARM_MIN):
            return True
        # A quiet subscription has too few messages for much harm, however bad things are.
        is_halted = any(
            cause.kind in {CONSUMERS_GONE, PAUSED, CLUSTER_DOWN} for cause in self._causes
        )
        is_stuck = self._longest_wait > _STUCK_SLOS * self._slo_seconds
        # Many small episodes add up, and the worst stands for them.
        missed = totals.missed if is_first else self._missed
        is_common = missed >= _MISSED_SHARE * totals.messages
        return self._missed > 0 and (is_halted or is_stuck or is_common)

    def problem(self, totals: Totals) -> Problem:
        kind, count = self._kind_and_count()
        main = self._causes[0] if self._causes else None
        return Problem(
            kind=kind,
            name=totals.name,
            subscription=totals.subscription,
            title=_title(self._causes),
            text=" ".join(self._sentences(totals)),
            count=count,
            harm=self._harm,
            causes=[cause.kind for cause in self._causes],
            task=main.task if main else None,
            key=main.key if main else None,
            is_ongoing=self._episode.is_ongoing,
            start=self._episode.stretch.start,
            stop=self._episode.stretch.stop,
            timeline=self._timeline,
        )

    def _kind_and_count(self) -> tuple[str, int]:
        """Consumers that prefetch a lot take every message at once, however slow they are, so no wait misses."""
        if self._missed:
            return SLO_MISSED, self._missed
        means = [bucket.timed_seconds / bucket.timed for bucket in self._timeline if bucket.timed]
        limit = max(self._slo_seconds, _SLOW_FACTOR * median_low(means or [0]))
        slow = sum(each.timed for each in self._buckets if each.timed_seconds > limit * each.timed)
        return (SLOW_IN_FLIGHT, slow) if slow >= _ATTEMPTS_MIN else (LATE, self._late)

    def _sentences(self, totals: Totals) -> Iterator[str]:
        yield from (cause.evidence for cause in self._causes)
        if self._late:
            late = figures.counted(self._late, "message")
            yield f"{late} took longer than the SLO, {figures.duration(self._mean_seconds)} on average."
        if self._missed:
            yield (
                f"{figures.counted(self._missed, 'wait')} missed the SLO, the longest with "
                f"{figures.duration(self._longest_wait)}, and the backlog reached {_peak_backlog(self._buckets, self._episode):,}."
            )
        if not self._causes:
            yield "The log shows no clear cause."
        if self._episode.is_ongoing:
            waiting = f", with {totals.waiting:,} still waiting" if totals.waiting else ""
            yield f"It was not over at the end{waiting}."


def _spike(
    totals: Totals, suspect: Stretch, close_up: CloseUp, *, known: Sequence[Problem], end: Bucket
) -> Problem | None:
    """The finding on a spike of failures, unless a known one blames it. `end` is the span's last step."""
    spike = spike_in(suspect, close_up)
    if spike is None:
        return None
    timeline = close_up.timeline
    stretch = Stretch(timeline[spike.steps[0]].start, timeline[spike.steps[-1]].stop)
    blamed_on_failures = [each for each in known if JOBS_FAILED in each.causes]
    if any(
        stretch.overlap(Stretch(each.start or 0, each.stop or 0)) for each in blamed_on_failures
    ):
        return None
    cause = failures_in(close_up, spike.steps, normal=range(spike.steps.start))
    afterwards = close_up.tasks.get(cause.task or "", timeline)[spike.steps.stop :]
    has_recovered = any(bucket.handled for bucket in afterwards)
    return Problem(
        kind=FAILURE_SPIKE,
        name=totals.name,
        subscription=totals.subscription,
        title=cause.title,
        text=cause.evidence,
        count=spike.failed,
        harm=spike.failed * _HARM_OF_FAILURE,
        causes=[cause.kind],
        task=cause.task,
        key=cause.key,
        is_ongoing=timeline[-1].stop >= end.start and not has_recovered,
        start=stretch.start,
        stop=stretch.stop,
        timeline=timeline,
    )


def _title(causes: Sequence[Cause]) -> str:
    return " and ".join(cause.title for cause in causes[:2]) or "messages were late"


def _peak_backlog(buckets: Sequence[Bucket], episode: Episode) -> int:
    """The highest backlog at the end of a step. A missed wait makes at least 1."""
    of_periods = [period.peak_backlog for period in episode.periods]
    return max([1, *of_periods, *(bucket.backlog_at_end for bucket in buckets)])


def _unexplained(totals: Totals) -> Iterator[Problem]:
    if totals.missed > totals.removed:
        title = f"{figures.counted(totals.missed, 'message')} missed the SLO"
        text = "To see when and why, analyze this queue alone, with --queue."
        yield _problem(SLO_MISSED, totals, title, text, count=totals.missed, by_task={})


def _losses(totals: Totals, details: Details) -> Iterator[Problem]:
    """The findings about the whole span: lost messages and wasted attempts."""
    errors = details.errors
    if totals.removed:
        title = f"{figures.counted(totals.removed, 'message')} removed while waiting"
        text = (
            "They were due, and expired, overflowed, were purged or were removed by key before "
            "a consumer took them."
        )
        by_task = {task.name: task.removed for task in totals.tasks}
        yield _problem(REMOVED, totals, title, text, count=totals.removed, by_task=by_task)
    if totals.dead:
        text = "They are not delivered again unless they are redriven."
        deadliest = max(errors, key=lambda group: group.dead, default=None)
        if deadliest is not None and deadliest.dead:
            text = f"{deadliest.dead:,} ended with {figures.quoted(deadliest.error)}."
        title = figures.counted(totals.dead, "dead letter")
        by_task = {task.name: task.dead for task in totals.tasks}
        yield _problem(DEAD_LETTERS, totals, title, text, count=totals.dead, by_task=by_task)
    if totals.failed >= max(_ATTEMPTS_MIN, _FAILED_SHARE * totals.attempts):
        text = (
            f"{totals.failed:,} failed attempts spent {figures.duration(totals.failed_seconds)} in "
            "flight, including prefetching."
        )
        if errors:
            text += f" {errors[0].attempts:,} ended with {figures.quoted(errors[0].error)}."
        title = f"{figures.percentage(totals.failed / totals.attempts)} of attempts failed"
        by_task = {task.name: task.failed for task in totals.tasks}
        yield _problem(FAILURES, totals, title, text, count=totals.failed, by_task=by_task)


def _problem(
    kind: str, totals: Totals, title: str, text: str, *, count: int, by_task: Mapping[str, int]
) -> Problem:
    """A finding about the whole span. It names the task that has more than half of the count."""
    task = next((name for name, own in by_task.items() if name and own > count / 2), None)
    if task is not None:
        text += f" The task {task} had {by_task[task]:,}."
    harm_of_each = {SLO_MISSED: 1, FAILURES: _HARM_OF_FAILURE}.get(kind, _HARM_OF_LOSS)
    return Problem(
        kind=kind,
        name=totals.name,
        subscription=totals.subscription,
        title=title,
        text=text,
        count=count,
        harm=count * harm_of_each,
        task=task,
    )
