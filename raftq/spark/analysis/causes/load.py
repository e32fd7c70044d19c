"""Diagnoses late messages by their load: a burst of arrivals, a storm of retries, or a plain overload.

`explain` calls each rule with the `EpisodeEvidence` of an episode, a time in which many messages exceeded the
SLO. The rules compare the normal time before it with the time in which the backlog grew (`growth`, `strain`).
"""

from collections.abc import Mapping, Sequence

from raftq.base.text.durations import rounded_number
from raftq.spark.analysis import figures
from raftq.spark.analysis.aggregates import Bucket, endings_of
from raftq.spark.analysis.causes import halts
from raftq.spark.analysis.causes.evidence import HALF, MOST, EpisodeEvidence, Label, total, with_most
from raftq.spark.analysis.causes.kinds import ARRIVALS_ROSE, OVERLOADED, RETRIES_ROSE, Cause


def burst(evidence: EpisodeEvidence) -> Cause | None:
    excess = evidence.excess(evidence.timeline, "arrived")
    normal = evidence.normal
    if normal is None or not excess:
        return None
    # Without consumers any arrivals make a backlog. Blame them only if there were some before to compare.
    if not normal.arrival_rate and halts.absence(evidence):
        return None
    task = _source_of(excess, evidence.close_up.tasks, evidence)
    key = _source_of(excess, evidence.close_up.keys, evidence)
    text = f"Arrivals rose {_change(normal.arrival_rate, evidence.growth.arrival_rate, evidence)}."
    if total(evidence.timeline, evidence.phases.growth, "scheduled") >= MOST * excess:
        text += " Most had been sent earlier, and were scheduled for this time."
    title = f"arrivals of {task} rose" if task else "arrivals rose"
    return Cause(ARRIVALS_ROSE, title, text, task, key, general_title="arrivals rose")


def _source_of(excess: float, parts: Mapping[Label, Sequence[Bucket]], evidence: EpisodeEvidence) -> Label | None:
    excesses = {label: evidence.excess(own, "arrived") for label, own in parts.items()}
    return with_most(excesses, excess)


def retries(evidence: EpisodeEvidence) -> Cause | None:
    normal = evidence.normal
    if normal is None or not evidence.excess(evidence.timeline, "retried"):
        return None
    if not evidence.count(evidence.timeline, "missed"):
        return None
    text = f"Retries rose {_change(normal.retry_rate, evidence.growth.retry_rate, evidence)}."
    return Cause(RETRIES_ROSE, "retries added load", text)


def _change(normal_rate: float, rate: float, evidence: EpisodeEvidence) -> str:
    before, after = figures.rates(normal_rate, rate)
    return f"from {before} to {after} for {figures.duration(evidence.growth.seconds)}"


def overload(evidence: EpisodeEvidence) -> Cause | None:
    """Detect that waits missed the SLO while the consumers were fully busy, and succeeded at what they took."""
    timeline = evidence.timeline
    steps = [step for step in evidence.phases.whole if timeline[step].backlog >= 1]
    if not steps or not evidence.count(timeline, "missed"):
        return None
    # Prefetching makes the number in flight vary, so full consumers need not be at its peak.
    full_level = HALF * max(bucket.in_flight for bucket in timeline)
    full = [step for step in steps if timeline[step].in_flight > full_level]
    free = [step for step in full if not evidence.is_gated(step)]
    endings = endings_of(evidence.whole)
    if len(free) < MOST * len(steps) or endings.acked <= MOST * (endings.ended + endings.postponed):
        return None
    in_flight = total(timeline, steps, "in_flight") / len(steps)
    due_rate = evidence.growth.arrival_rate + evidence.growth.retry_rate
    due, handled = figures.rates(due_rate, evidence.strain.handling_rate)
    text = (
        f"Messages became due at {due} for {figures.duration(evidence.growth.seconds)}, and were handled at {handled}. "
        f"While they waited, consumers were at work on {rounded_number(in_flight)} at a time."
    )
    return Cause(OVERLOADED, "consumers did not keep up", text)
