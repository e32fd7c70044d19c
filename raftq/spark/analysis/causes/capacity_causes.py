"""Diagnoses late messages by a lack of capacity: consumers handled less than before, or more became due.

Consumers may have been fewer, slower, or busy with other work. The load may have been a burst of arrivals, a storm of
retries, or a plain overload.

`findings.causes_of` calls each rule with the `EpisodeEvidence` of an episode, a time with many messages that exceeded
the SLO, and gets a `Cause` or None. The rules compare the normal time before the episode with the strain, the time
in which the backlog grew. A slot is a consumer's capacity for one concurrent job, a session is a consumer's
identity in a Raft group, and a task is the name of a job's function.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from raftq.base.text.quantities import rounded_number
from raftq.spark.analysis import number_formats
from raftq.spark.analysis.aggregates import Activity, Bucket, Neighbor, activity_of, endings_of
from raftq.spark.analysis.causes import halts
from raftq.spark.analysis.causes.episode_evidence import (
    ARRIVALS_ROSE,
    CONSUMERS_BUSY,
    CONSUMERS_GONE,
    FACTOR,
    FEWER_SLOTS,
    GOOD_PART,
    GROUP_SLOWED,
    HALF,
    JOBS_SLOWED,
    MOST,
    OVERLOADED,
    RETRIES_ROSE,
    SAMPLE_MIN,
    SLOTS_TAKEN,
    Cause,
    EpisodeEvidence,
    Label,
    total,
    with_most,
)
from raftq.spark.analysis.episodes import pick

_FALL: Final = 0.8
"""Losing one consumer of four falls below this, whereas a rolling deploy of a larger fleet does not."""
_STANDS_OUT: Final = 2
"""One task, consumer or queue is blamed only if it changed this many times as much as the rest."""


class _MeanTimesInFlight(NamedTuple):
    """The mean time in flight in the normal time and under the strain. Each is 0 without deliveries."""

    usual: float
    strained: float


def capacity_loss(evidence: EpisodeEvidence) -> Cause | None:
    """What kept the consumers from handling as much as they can, if anything did."""
    return _fewer_consumers(evidence) or slowdown(evidence) or _fewer_slots(evidence)


def _handles_less_than_it_can(evidence: EpisodeEvidence) -> bool:
    """Whether the consumers handled less than they have shown that they can, before or afterwards."""
    normal = evidence.normal
    if normal is None or normal.in_flight_seconds is None:
        return False
    recovery_rate = _recovery(evidence).handling_rate
    chance = math.sqrt(recovery_rate / evidence.strain.seconds)
    capacity = max(normal.handling_rate / _FALL, _FALL * recovery_rate - chance)
    return evidence.strain.handling_rate < capacity


def _recovery(evidence: EpisodeEvidence) -> Activity:
    """The time in which the consumers worked off the backlog, and so showed what they can handle."""
    phases = evidence.phases
    steps = [step for step in phases.whole if step > phases.strain[-1]]
    return activity_of(pick(evidence.timeline, steps)) if steps else evidence.strain


def _rates(evidence: EpisodeEvidence) -> str:
    due, handled = number_formats.rates(evidence.strain.arrival_rate, evidence.strain.handling_rate)
    return f"Messages arrived at {due}, and were handled at {handled}."


def _is_mostly_gated(evidence: EpisodeEvidence) -> bool:
    """Whether a limit or the order by key blocked deliveries, which makes consumers look absent or idle."""
    strain = evidence.phases.strain
    return sum(map(evidence.is_gated, strain)) >= HALF * len(strain)


def _fewer_consumers(evidence: EpisodeEvidence) -> Cause | None:
    normal = evidence.normal
    sessions = evidence.strain.sessions
    if normal is None or sessions >= _FALL * normal.sessions:
        return None
    if not _handles_less_than_it_can(evidence) or _is_mostly_gated(evidence):
        return None
    # SQS-style leases have no session, so each counts as one consumer.
    subject = "Consumers' sessions" if evidence.close_up.lives else "The leases at work"
    change = f"from {rounded_number(normal.sessions)} to {rounded_number(sessions)}"
    return Cause(CONSUMERS_GONE, "consumers went away", f"{subject} fell {change}. {_rates(evidence)}")


def _fewer_slots(evidence: EpisodeEvidence) -> Cause | None:
    normal = evidence.normal
    in_flight = evidence.strain.in_flight
    if normal is None or in_flight >= _FALL * normal.in_flight:
        return None
    has_backlog = total(evidence.timeline, evidence.phases.strain, "backlog") > 0
    if not has_backlog or not _handles_less_than_it_can(evidence) or _is_mostly_gated(evidence):
        return None
    change = f"from {rounded_number(normal.in_flight)} to {rounded_number(in_flight)}"
    text = (
        f"Despite the backlog, the number in flight fell {change}. {_rates(evidence)} "
        "Their concurrency may have been lowered, or other queues may have kept them busy."
    )
    return Cause(FEWER_SLOTS, "consumers took fewer messages at once", text, may_be_elsewhere=True)


def slowdown(evidence: EpisodeEvidence) -> Cause | None:
    """Detect that the jobs of one task took much longer than usual, or that all did and fewer were handled."""
    normal = evidence.normal
    strain = evidence.strain
    if normal is None or normal.in_flight_seconds is None:
        return None
    task = _slow_task(evidence)
    times = _times(evidence.close_up.tasks[task], evidence) if task else _times_of_mix(evidence)
    if task or (_handles_less_than_it_can(evidence) and times.strained > FACTOR * times.usual):
        change = f"from {number_formats.duration(times.usual)} to {number_formats.duration(times.strained)}"
        text = f"The time in flight, which includes prefetching, rose {change}. {_rates(evidence)}"
    elif _has_long_jobs(evidence, normal):
        held = number_formats.counted(round(strain.in_flight), "message")
        text = f"Consumers held {held}, and finished few. {_rates(evidence)}"
    else:
        return None
    if task is None and (of_group := _slow_group(evidence)):
        return of_group._replace(evidence=f"{text} {of_group.evidence}")
    title = f"{task or 'jobs'} slowed down"
    return Cause(JOBS_SLOWED, title, text, task, general_title="jobs slowed down")


def _has_long_jobs(evidence: EpisodeEvidence, normal: Activity) -> bool:
    """Whether jobs that began before the strain took most slots during it, and were no other task's."""
    strain = evidence.strain
    is_stopped = strain.handling_rate < GOOD_PART * normal.handling_rate
    steps = evidence.phases.strain
    is_slow = total(evidence.timeline, steps, "slow") >= HALF * strain.in_flight * len(steps) > 0
    return is_stopped and is_slow and strain.in_flight >= normal.in_flight and not slots_taken(evidence)


def _times(timeline: Sequence[Bucket], evidence: EpisodeEvidence) -> _MeanTimesInFlight:
    normal = activity_of(pick(timeline, evidence.phases.normal))
    strain = activity_of(pick(timeline, evidence.phases.strain))
    return _MeanTimesInFlight(normal.in_flight_seconds or 0, strain.in_flight_seconds or 0)


def _times_of_mix(evidence: EpisodeEvidence) -> _MeanTimesInFlight:
    """Weight both means by the strain's mix of tasks, so that a burst of a long task is no slowdown."""
    strain = evidence.phases.strain
    usual_seconds = 0.0
    strained_seconds = 0.0
    deliveries = 0.0
    for own in evidence.close_up.tasks.values():
        times = _times(own, evidence)
        count = total(own, strain, "timed")
        usual_seconds += count * (times.usual or times.strained)
        strained_seconds += count * times.strained
        deliveries += count
    if deliveries <= HALF * total(evidence.timeline, strain, "timed"):
        return _times(evidence.timeline, evidence)
    return _MeanTimesInFlight(usual_seconds / deliveries, strained_seconds / deliveries)


def _slow_task(evidence: EpisodeEvidence) -> str | None:
    """Find a task whose jobs slowed down far more than those of the others.

    It must stand out both in seconds and as a factor, because a full prefetch buffer adds the same time to all
    tasks, and a general slowdown multiplies all by the same factor.
    """
    lost_seconds = {}
    deliveries = {}
    factors = {}
    for task, own in evidence.close_up.tasks.items():
        times = _times(own, evidence)
        if times.usual and times.strained:
            deliveries[task] = total(own, evidence.phases.strain, "timed")
            lost_seconds[task] = (times.strained - times.usual) * deliveries[task]
            factors[task] = times.strained / times.usual
    if len(factors) < 2:  # There is no other task to compare with.
        return None
    slowest = max(lost_seconds, key=lost_seconds.__getitem__)
    lost = lost_seconds.pop(slowest)
    count = deliveries.pop(slowest)
    others = sum(deliveries.values())
    others_factor = sum(factors[task] * deliveries[task] for task in deliveries) / others
    stands_out = factors[slowest] > _STANDS_OUT * max(others_factor, 1)
    exceeds_buffering = lost / count > _STANDS_OUT * sum(lost_seconds.values()) / others
    matters = lost > GOOD_PART * evidence.strain.in_flight * evidence.strain.seconds
    return slowest if stands_out and exceeds_buffering and matters else None


def slots_taken(evidence: EpisodeEvidence) -> Cause | None:
    """Detect that a task which is new, or usually takes little of the time in flight, took most of it."""
    phases = evidence.phases
    normal_level = total(evidence.timeline, phases.normal, "in_flight")
    strained_level = total(evidence.timeline, phases.strain, "in_flight")
    if not normal_level or not strained_level:
        return None
    for task, own in evidence.close_up.tasks.items():
        usual_share = total(own, phases.normal, "in_flight") / normal_level
        share = min(total(own, phases.strain, "in_flight") / strained_level, 1)
        if share <= max(HALF, _STANDS_OUT * usual_share):
            continue
        text = (
            f"It had {number_formats.percentage(share)} of the time in flight while the backlog grew, "
            f"against {number_formats.percentage(usual_share)} in the baseline."
        )
        title = f"{task} took most of the consumers' time"
        general_title = "some tasks took most of the consumers' time"
        return Cause(SLOTS_TAKEN, title, text, task, general_title=general_title)
    return None


def busy_elsewhere(evidence: EpisodeEvidence) -> Cause | None:
    """Detect that this subscription's consumers spent far more time on another subscription than before."""
    own = _own(evidence)
    if own is None:
        return None
    sessions = [session for session, share in own.sessions.items() if share.before > 0]

    def level(neighbor: Neighbor, phase: str) -> float:
        shares = (neighbor.sessions[each] for each in sessions if each in neighbor.sessions)
        return sum(getattr(share, phase) for share in shares)

    near = list(_in_own_groups(evidence))
    others = [neighbor for neighbor in near if neighbor is not own]
    busiest = max(others, key=lambda neighbor: level(neighbor, "during"), default=own)
    before = level(busiest, "before")
    during = level(busiest, "during")
    of_all = sum(level(neighbor, "during") for neighbor in near)
    if busiest is own or during <= max(GOOD_PART * of_all, _STANDS_OUT * before, HALF):
        return None
    # What waits in a shared worker's buffer is in flight too, but for less time than the jobs before it.
    has_longer_jobs = busiest.during.mean_seconds > FACTOR * own.during.mean_seconds
    if not has_longer_jobs and during < MOST * of_all:
        return None
    name = number_formats.label(busiest.name, busiest.subscription)
    text = (
        f"The same consumers held {rounded_number(during)} messages of {name} on average, against "
        f"{rounded_number(before)} before, and {rounded_number(level(own, 'during'))} of this subscription."
    )
    return Cause(CONSUMERS_BUSY, f"consumers were busy with {name}", text, may_be_elsewhere=True)


def _slow_group(evidence: EpisodeEvidence) -> Cause | None:
    """Detect that every queue of the Raft group slowed down, except those whose jobs are too long to show it."""
    own = _own(evidence)
    if own is None:
        return None
    added = own.during.mean_seconds - own.before.mean_seconds
    near = list(_in_own_groups(evidence))
    telling = [each for each in near if _would_show(each, added)]
    queues = {each.name for each in telling}
    # A single queue cannot show that the cause lies in the group.
    if own not in telling or len(queues) < 2 or not all(map(_has_slowed, telling)):
        return None
    text = f"In its Raft group, all {len(queues):,} queues whose jobs could show it slowed down."
    others = [each for each in evidence.close_up.neighbors if each not in near and _would_show(each, added)]
    if all(own.sessions.keys() & each.sessions.keys() for each in telling):
        text += " They have consumers in common, so look at those, and then at the node that led it."
    elif sum(map(_has_slowed, others)) >= MOST * len(others):
        text += " Look at the node that led it and the network, or at what all their handlers use."
    else:
        text += " Queues of other groups kept their speed, so look first at the node that led it."
    return Cause(GROUP_SLOWED, "all queues of a Raft group slowed down together", text)


def _would_show(neighbor: Neighbor, added_seconds: float) -> bool:
    is_busy = min(neighbor.before.deliveries, neighbor.during.deliveries) >= SAMPLE_MIN
    return is_busy and (added_seconds > (FACTOR - 1) * neighbor.before.mean_seconds or _has_slowed(neighbor))


def _has_slowed(neighbor: Neighbor) -> bool:
    return neighbor.during.mean_seconds > FACTOR * neighbor.before.mean_seconds


def _own(evidence: EpisodeEvidence) -> Neighbor | None:
    identity = (evidence.circumstances.name, evidence.circumstances.subscription)
    neighbors = evidence.close_up.neighbors
    return next((each for each in neighbors if (each.name, each.subscription) == identity), None)


def _in_own_groups(evidence: EpisodeEvidence) -> Iterator[Neighbor]:
    """The subscriptions that share a Raft group with this one. Session ids are comparable only within a group."""
    groups = evidence.circumstances.groups
    own = evidence.circumstances.own_groups
    return (each for each in evidence.close_up.neighbors if own & groups.get(each.name, frozenset()))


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
    before, after = number_formats.rates(normal_rate, rate)
    return f"from {before} to {after} for {number_formats.duration(evidence.growth.seconds)}"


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
    due, handled = number_formats.rates(due_rate, evidence.strain.handling_rate)
    text = (
        f"Messages became due at {due} for {number_formats.duration(evidence.growth.seconds)}, "
        f"and were handled at {handled}. "
        f"While they waited, consumers were at work on {rounded_number(in_flight)} at a time."
    )
    return Cause(OVERLOADED, "consumers did not keep up", text)
