"""Decides what needs an operator's attention in one subscription. A healthy one has no findings.

`analysis_report` calls `verdict_on` for each subscription. An episode, a time with unusually many late messages,
becomes a finding if its harm is large enough, however long the analyzed span is. Harm counts each late message as 1,
plus 1 for each doubling of its time beyond the SLO. Spikes of failures and outages become findings too.

`causes_of` diagnoses an episode by trying the rules of `causes` in order. What the log records, such as a pause, comes
before what is inferred, such as an overload.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import median_low
from typing import Final, NamedTuple

from raftq.jobs.calls.log_names import holds_flows
from raftq.spark.analysis import number_formats
from raftq.spark.analysis.aggregates import (
    BadPeriod,
    Bucket,
    CloseUp,
    Details,
    Silence,
    Stretch,
    Totals,
    endings_of,
    hull,
)
from raftq.spark.analysis.causes import capacity_causes, episode_evidence, failure_causes, halts, limits_and_keys
from raftq.spark.analysis.causes.episode_evidence import HALF, Cause, Circumstances, EpisodeEvidence
from raftq.spark.analysis.causes.failure_causes import failures_in
from raftq.spark.analysis.episodes import (
    Episode,
    FailureSpike,
    episodes_of,
    narrowed,
    needs_no_consumer,
    pick,
    spike_in,
    steps_of,
    suspects_of,
    with_baseline,
)
from raftq.spark.analysis.facts import Change, Facts, breakdown_of, facts_of_span, facts_of_steps
from raftq.spark.analysis.outages import outage_in, silences_of
from raftq.spark.analysis.problems import (
    ATTEMPTS_MIN,
    FAILURE_SPIKE,
    HARM_OF_FAILURE,
    LATE,
    OUTAGE,
    SLO_MISSED,
    SLOW_IN_FLIGHT,
    Problem,
)
from raftq.spark.analysis.span_findings import findings_on_flows, troubled_time, with_findings_on_span

_SLOW_FACTOR: Final = 5
"""Prefetching alone can multiply the time in flight by two or three."""
_HARM_MIN: Final = 12
"""Transient errors and long jobs do less harm than this at a time."""
_HARM_OF_LOAD_MIN: Final = 60
"""The peaks of ordinary, bursty traffic do less harm than this."""
_STUCK_SLOS: Final = 10
"""A wait of this many SLOs is no peak of traffic, even if only one message had it."""
_MISSED_SHARE: Final = 0.02
"""Beyond this, an SLO that was meant for 99% of the messages is clearly missed."""
_BATCH_SPAN_SECONDS_MIN: Final = 1_800
"""A shorter span cannot show that a subscription is idle between batches."""
_BATCH_SPAN_FACTOR: Final = 4
"""A subscription that spends more than a quarter of the span on one batch is not idle between batches."""

_LOG_NOTE: Final = "It is a log that nobody consumed, so it is not judged."
_FLOWS_NOTE: Final = "Flows stay in flight while they wait for their jobs, so that time is not judged."

_OF_LOAD: Final = frozenset((episode_evidence.ARRIVALS_ROSE, episode_evidence.OVERLOADED, episode_evidence.SLOTS_TAKEN))
_OF_OUTAGES: Final = frozenset((episode_evidence.CLUSTER_DOWN, episode_evidence.STALLED))
_OF_HALTS: Final = frozenset(
    (
        *_OF_OUTAGES,
        episode_evidence.CONSUMERS_GONE,
        episode_evidence.PAUSED,
        episode_evidence.JOBS_HELD,
        episode_evidence.CONSUMERS_BUSY,
    )
)


def causes_of(evidence: EpisodeEvidence) -> list[Cause]:
    """The causes of an episode's late messages, with the main one first. There may be none."""
    halt = halts.pause(evidence) or halts.outage(evidence) or halts.stall(evidence)
    if halt:
        return [halt]
    if key := limits_and_keys.blocked_key(evidence):
        return [key]
    crash_or_hang = failure_causes.crash_or_hang(evidence)
    limit = limits_and_keys.limit(evidence)
    capacity_loss = capacity_causes.capacity_loss(evidence)
    if not crash_or_hang and not limit and (key := limits_and_keys.hot_key(evidence, has_weakness=bool(capacity_loss))):
        return [key]
    burst = capacity_causes.burst(evidence)
    # A burst fills a shared worker, so the other queues' messages are then in flight for longer too.
    busy = None if burst else capacity_causes.busy_elsewhere(evidence)
    unfinished = crash_or_hang or failure_causes.failures(evidence) or failure_causes.postponements(evidence)
    trouble = unfinished or busy or halts.absence(evidence)
    if not trouble and limit:
        trouble = capacity_causes.slowdown(evidence) if limits_and_keys.depends_on_time_in_flight(evidence) else None
    elif not trouble:
        trouble = capacity_loss or limits_and_keys.slow_key(evidence)
    if not trouble and not limit and not (burst and burst.task):
        trouble = capacity_causes.slots_taken(evidence)
    causes = [cause for cause in (trouble, limit, burst, capacity_causes.retries(evidence)) if cause]
    overload = None if causes else capacity_causes.overload(evidence)
    return [overload] if overload else causes


class ExplainedPeriod(NamedTuple):
    """A time in which waits missed the SLO, and the causes that were found for it."""

    period: BadPeriod
    causes: Sequence[Cause]

    @property
    def title(self) -> str:
        return _title(self.causes)

    @property
    def peak_backlog(self) -> int:
        return self.period.peak_backlog


class SubscriptionVerdict(NamedTuple):
    """The findings on one subscription. A note explains late messages that are no finding."""

    problems: Sequence[Problem] = ()
    periods: Sequence[ExplainedPeriod] = ()
    note: str | None = None


def examined_times(totals: Totals, details: Details, slo_seconds: float) -> list[Stretch]:
    """The times that get a close-up, a timeline of short steps: episodes, spikes, silences and the span's trouble."""
    return [
        *(episode.stretch for episode in episodes_of(totals, details, slo_seconds)),
        *suspects_of(totals, details),
        *(silence.stretch for silence in silences_of(totals, details, slo_seconds)),
        *([] if needs_no_consumer(totals) else troubled_time(totals, details)),
    ]


def verdict_on(totals: Totals, details: Details | None, circumstances: Circumstances) -> SubscriptionVerdict:
    slo_seconds = circumstances.slo_seconds
    close_ups = {}
    silences = circumstances.silences
    if details is not None:
        times = examined_times(totals, details, slo_seconds)
        close_ups = dict(zip(times, details.close_ups, strict=False))
        silences = silences_of(totals, details, slo_seconds)
    outages = {
        outage: close_ups.get(each.stretch)
        for each in silences
        if (outage := outage_in(each, close_ups.get(each.stretch), slo_seconds))
    }
    troubles = [*circumstances.pauses, *(each.stretch for each in outages)]
    circumstances = circumstances._replace(silences=list(outages), troubles=troubles)
    if needs_no_consumer(totals):
        verdict = SubscriptionVerdict(note=_LOG_NOTE)
    elif holds_flows(totals.name):  # Its messages are multi-step workflows.
        problems_of_flows = findings_on_flows(totals, details, circumstances.limits)
        verdict = SubscriptionVerdict(problems_of_flows, note=_FLOWS_NOTE)
    elif details is None:
        verdict = SubscriptionVerdict(with_findings_on_span([], totals, None, circumstances.limits))
    else:
        verdict = _detailed_verdict(totals, details, close_ups, circumstances)
    problems = list(verdict.problems)
    told = [each.extent for each in problems if each.extent and _OF_OUTAGES & set(each.causes)]
    periods = [each.extent for each in problems if each.extent and each.start is not None]
    circumstances = circumstances._replace(troubles=[*troubles, *periods])
    for place, problem in enumerate(problems):
        if details is not None and problem.start is None and problem.extent is not None:
            # The last close-up covers the trouble of the whole span.
            for close_up in details.close_ups[-1:]:
                breakdown = _facts_in(problem.extent, close_up, circumstances).breakdown
                problems[place] = replace(problem, facts=replace(problem.facts, breakdown=breakdown))
    for outage, own in outages.items():
        if not any(map(outage.stretch.touches, told)):
            problems.append(_outage(outage, totals, own, circumstances))
    return verdict._replace(problems=problems)


def _detailed_verdict(
    totals: Totals, details: Details, close_ups: Mapping[Stretch, CloseUp], circumstances: Circumstances
) -> SubscriptionVerdict:
    problems: list[Problem] = []
    explained = {}
    batches: list[float] = []
    episodes = [
        (_with_outages(episode, circumstances), close_ups[coarse.stretch])
        for coarse in episodes_of(totals, details, circumstances.slo_seconds)
        if (episode := narrowed(coarse, close_ups[coarse.stretch]))
    ]
    troubles = [*circumstances.troubles, *(episode.stretch for episode, _ in episodes)]
    circumstances = circumstances._replace(troubles=troubles)
    for episode, close_up in episodes:
        evidence = EpisodeEvidence(close_up, episode.stretch, circumstances)
        causes = causes_of(evidence)
        for period in episode.periods:
            explained[period] = ExplainedPeriod(replace(period, timeline=close_up.timeline), causes)
        lateness = _EpisodeLateness(episode, evidence, causes)
        if lateness.is_batch(details.timeline):
            batches.append(episode.stretch.seconds)
        elif lateness.needs_attention(totals, is_first=not problems and not batches):
            problems.append(lateness.problem(totals))
    for suspect in suspects_of(totals, details):
        if spike := spike_in(suspect, close_ups[suspect]):
            problem = _spike(spike, close_ups[suspect], circumstances, end=details.timeline[-1])
            problems = _with_spike(problems, problem)
    note = None
    if batches:
        note = f"It gets batches, which its consumers worked off in up to {number_formats.duration(max(batches))}."
    elif totals.late and not problems:
        note = (
            f"{totals.late:,} of {number_formats.counted(totals.messages, 'message')} took longer than the SLO, "
            "in no clear incident."
        )
    periods = [explained[period] for period in details.periods]
    return SubscriptionVerdict(with_findings_on_span(problems, totals, details, circumstances.limits), periods, note)


def _with_outages(episode: Episode, circumstances: Circumstances) -> Episode:
    """Begin an episode with the outage before it, or the sends that it held up would look like a burst."""
    stretches = (each.stretch for each in circumstances.silences)
    near = [each for each in stretches if each.touches(episode.stretch, circumstances.slo_seconds)]
    return episode._replace(stretch=hull([episode.stretch, *near]))


def _facts(close_up: CloseUp, baseline: Sequence[int], steps: Sequence[int], circumstances: Circumstances) -> Facts:
    label = number_formats.label(circumstances.name, circumstances.subscription)
    breakdown = breakdown_of(close_up, label=label, baseline=baseline, steps=steps)
    return replace(facts_of_steps(close_up, steps, circumstances.limits), breakdown=breakdown)


def _facts_in(stretch: Stretch, close_up: CloseUp, circumstances: Circumstances) -> Facts:
    steps = steps_of(close_up.timeline, stretch)
    return _facts(close_up, *_with_baseline(close_up, steps, circumstances), circumstances)


def _with_baseline(close_up: CloseUp, steps: range, circumstances: Circumstances) -> tuple[Sequence[int], range]:
    slo_seconds = circumstances.slo_seconds
    return with_baseline(close_up.timeline, steps, slo_seconds, circumstances.troubles)


def _outage(silence: Silence, totals: Totals, close_up: CloseUp | None, circumstances: Circumstances) -> Problem:
    """The finding on an outage that no late message shows. Its harm is that of a small episode for each SLO."""
    cause = halts.outage_cause(silence)
    stretch = silence.stretch
    facts = facts_of_span(totals, circumstances.limits)
    return Problem(
        kind=OUTAGE,
        name=totals.name,
        subscription=totals.subscription,
        title=cause.title,
        explanation=f"{cause.evidence} A message's wait leaves out the time before it was stored.",
        count=1,
        facts=facts if close_up is None else _facts_in(stretch, close_up, circumstances),
        harm=_HARM_MIN * stretch.seconds / circumstances.slo_seconds,
        main_cause=cause,
        causes=[cause.kind],
        start=stretch.start,
        stop=stretch.stop,
        timeline=close_up.timeline if close_up else (),
        extent=stretch,
    )


class _EpisodeLateness:
    """Measures the harm of one episode, and turns it into a finding."""

    def __init__(self, episode: Episode, evidence: EpisodeEvidence, causes: Sequence[Cause]) -> None:
        self._episode = episode
        self._evidence = evidence
        self._timeline = evidence.timeline
        self._causes = causes
        self._slo_seconds = evidence.slo_seconds
        self._buckets = buckets = episode.stretch.of(evidence.timeline)
        self._late = sum(bucket.late for bucket in buckets)
        # The periods also know the waits that began before the span.
        self._missed = max(sum(bucket.missed for bucket in buckets), sum(each.missed for each in episode.periods))
        waits = [each.longest_wait for each in episode.periods]
        self._longest_wait = max([0.0, *waits, *(bucket.longest_wait for bucket in buckets)])
        late_seconds = sum(bucket.late_seconds for bucket in buckets)
        self._mean_seconds = late_seconds / self._late if self._late else self._longest_wait
        doublings = math.log2(max(self._mean_seconds / self._slo_seconds, 1))
        self._harm = (self._late or self._missed) * (1 + doublings)
        self._is_only_load = all(cause.kind in _OF_LOAD for cause in causes)

    def is_batch(self, whole_timeline: Sequence[Bucket]) -> bool:
        """Whether this is a bulk load: messages came at once to an idle subscription, and waited for each other."""
        stretch = self._episode.stretch
        span_seconds = whole_timeline[-1].stop - whole_timeline[0].start
        if span_seconds < max(_BATCH_SPAN_SECONDS_MIN, _BATCH_SPAN_FACTOR * stretch.seconds):
            return False
        sending = Stretch(stretch.start - self._slo_seconds, stretch.start + HALF * stretch.seconds)
        in_batch = sum(bucket.arrived for bucket in sending.of(self._timeline))
        is_alone = in_batch == sum(bucket.arrived for bucket in self._timeline)
        is_worked_off = self._is_only_load and not self._episode.is_ongoing
        return in_batch >= ATTEMPTS_MIN and is_alone and is_worked_off

    def needs_attention(self, totals: Totals, *, is_first: bool) -> bool:
        if self._harm >= (_HARM_OF_LOAD_MIN if self._is_only_load else _HARM_MIN):
            return True
        # A quiet subscription has too few messages for much harm, however bad things are.
        is_halted = any(cause.kind in _OF_HALTS for cause in self._causes)
        is_stuck = self._longest_wait > _STUCK_SLOS * self._slo_seconds
        # Many small episodes add up, and the worst stands for them.
        missed = totals.missed if is_first else self._missed
        is_common = missed >= _MISSED_SHARE * totals.messages
        return self._missed > 0 and (is_halted or is_stuck or is_common)

    def problem(self, totals: Totals) -> Problem:
        kind, count = self._kind_and_count()
        evidence = self._evidence
        phases = evidence.phases
        facts = _facts(evidence.close_up, phases.normal, phases.whole, evidence.circumstances)
        if evidence.normal is not None:
            has_sessions = bool(evidence.close_up.lives)  # When each session was active.
            facts = replace(facts, change=Change(evidence.normal, evidence.strain, has_sessions))
        main = self._causes[0] if self._causes else None
        stretch = self._episode.stretch
        return Problem(
            kind=kind,
            name=totals.name,
            subscription=totals.subscription,
            title=_title(self._causes),
            explanation=" ".join(self._sentences(totals)),
            count=count,
            facts=facts,
            harm=self._harm,
            main_cause=main,
            causes=[cause.kind for cause in self._causes],
            task=main.task if main else None,
            key=main.key if main else None,
            is_ongoing=self._episode.is_ongoing,
            start=stretch.start,
            stop=stretch.stop,
            timeline=self._timeline,
            extent=stretch,
            sessions=_sessions(evidence.close_up, evidence.circumstances),
            needs_consumers=self._needs_consumers(),
        )

    def _needs_consumers(self) -> bool:
        if not self._causes or not self._causes[0].is_about_capacity:
            return False
        return not self._evidence.is_mostly_gated()

    def _kind_and_count(self) -> tuple[str, int]:
        """Choose the finding's kind, and count the messages that it concerns.

        Consumers that prefetch a lot take every message at once, however slow they are, so no wait misses.
        """
        if self._missed:
            return SLO_MISSED, self._missed
        # `timed` counts the deliveries that a consumer handled, or that are still in flight.
        means = [bucket.timed_seconds / bucket.timed for bucket in self._timeline if bucket.timed]
        limit = max(self._slo_seconds, _SLOW_FACTOR * median_low(means or [0]))
        slow = sum(each.timed for each in self._buckets if each.timed_seconds > limit * each.timed)
        return (SLOW_IN_FLIGHT, slow) if slow >= ATTEMPTS_MIN else (LATE, self._late)

    def _sentences(self, totals: Totals) -> Iterator[str]:
        yield from (cause.evidence for cause in self._causes)
        if not self._causes:
            yield "The log shows no clear cause."
        if self._late:
            late = number_formats.counted(self._late, "message")
            yield f"{late} took longer than the SLO, {number_formats.duration(self._mean_seconds)} on average."
        if self._missed:
            yield (
                f"{number_formats.counted(self._missed, 'wait')} missed the SLO, the longest with "
                f"{number_formats.duration(self._longest_wait)}, and the backlog reached {self._peak_backlog():,}."
            )
        if self._episode.is_ongoing:
            waiting = f", with {totals.waiting:,} still waiting" if totals.waiting else ""
            yield f"It was not over at the end{waiting}."

    def _peak_backlog(self) -> int:
        """The highest backlog at the end of a step. A missed wait makes at least 1."""
        of_periods = [period.peak_backlog for period in self._episode.periods]
        return max([1, *of_periods, *(bucket.backlog_at_end for bucket in self._buckets)])


def _spike(spike: FailureSpike, close_up: CloseUp, circumstances: Circumstances, *, end: Bucket) -> Problem:
    """The finding on a spike of failures. `end` is the span's last step."""
    timeline = close_up.timeline
    stretch = Stretch(timeline[spike.steps[0]].start, timeline[spike.steps[-1]].stop)
    baseline, steps = _with_baseline(close_up, spike.steps, circumstances)
    cause = _cause_of_spike(spike, close_up, baseline, circumstances)
    task = cause.task if cause else None
    afterwards = close_up.tasks.get(task or "", timeline)[spike.steps.stop :]
    has_recovered = any(bucket.acked for bucket in afterwards)
    return Problem(
        kind=FAILURE_SPIKE,
        name=circumstances.name,
        subscription=circumstances.subscription,
        title=cause.title if cause else "deliveries ended without an ack",
        explanation=cause.evidence if cause else "The log shows no clear cause.",
        count=spike.failed,
        facts=_facts(close_up, baseline, steps, circumstances),
        harm=spike.failed * HARM_OF_FAILURE,
        main_cause=cause,
        causes=[cause.kind] if cause else [],
        task=task,
        key=cause.key if cause else None,
        is_ongoing=timeline[-1].stop >= end.start and not has_recovered,
        start=stretch.start,
        stop=stretch.stop,
        timeline=timeline,
        extent=stretch,
        sessions=_sessions(close_up, circumstances),
    )


def _cause_of_spike(
    spike: FailureSpike, close_up: CloseUp, baseline: Sequence[int], circumstances: Circumstances
) -> Cause | None:
    """Diagnose a spike by the rule for its most frequent kind of failure: errors, timeouts or crashes."""
    # How the deliveries ended: `raised` is a handler's error, and `lost` a consumer that vanished.
    endings = endings_of(pick(close_up.timeline, spike.steps))
    if endings.raised >= max(endings.timed_out, endings.lost):
        return failures_in(close_up, spike.steps, normal=baseline)
    if endings.timed_out >= endings.lost:
        return failure_causes.timeouts_in(close_up, spike.steps)
    return failure_causes.crashes_in(close_up, spike.steps, circumstances)


def _with_spike(problems: Sequence[Problem], spike: Problem) -> list[Problem]:
    """Add a spike to the findings. One that overlaps an episode is merged into that finding."""
    assert spike.extent is not None, "it is about a period"
    for place, known in enumerate(problems):
        if known.extent is None or not known.extent.touches(spike.extent):
            continue
        # Its table has the spike's errors already.
        is_new = episode_evidence.JOBS_FAILED in spike.causes and not episode_evidence.OF_FAILURE & set(known.causes)
        merged = replace(known, harm=known.harm + spike.harm * is_new)
        return [*problems[:place], merged, *problems[place + 1 :]]
    return [*problems, spike]


def _sessions(close_up: CloseUp, circumstances: Circumstances) -> list[tuple[int, int]]:
    groups = circumstances.own_groups
    return sorted((group, session) for group in groups for session in close_up.lives)


def _title(causes: Sequence[Cause]) -> str:
    return " and ".join(cause.title for cause in causes[:2]) or "messages were late"
