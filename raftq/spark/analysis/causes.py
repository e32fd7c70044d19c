"""Says why messages were late, by comparing the `phases` of a close-up.

Rules:

1. What the log records comes before what is inferred. During a pause or an outage of the cluster,
   consumers also seem to be gone, and the senders' retries afterwards look like a burst.
2. A backlog fills the consumers' prefetch buffers, so the time in flight also rises in a mere burst.
   Jobs are blamed only if fewer were handled than the consumers have shown that they can.
3. For the same reason, fewer consumers explain a longer time in flight, and not the other way round.
4. A change must exceed chance, and account for a good part of the harm. In a quiet queue, a single
   message would otherwise be a burst.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import groupby
from typing import Final, NamedTuple, TypeVar

from raftq.failures import UNKNOWN_TASK
from raftq.spark.analysis import figures
from raftq.spark.analysis.aggregates import Activity, Bucket, CloseUp, Stretch, activity_of
from raftq.spark.analysis.phases import phases_of, pick
from raftq.spark.analysis.spikes import failed_share

ARRIVALS_ROSE: Final = "arrivals_rose"
JOBS_SLOWED: Final = "jobs_slowed"
JOBS_FAILED: Final = "jobs_failed"
CONSUMERS_GONE: Final = "consumers_gone"
RETRIES_ROSE: Final = "retries_rose"
HOT_KEY: Final = "hot_key"
PAUSED: Final = "paused"
CLUSTER_DOWN: Final = "cluster_down"
STALLED: Final = "stalled"
"""Senders and consumers fell silent together, and the log does not say why."""
OVERLOADED: Final = "overloaded"
"""Consumers were at work and did not keep up, and nothing is known to have changed."""

_Label = TypeVar("_Label", str, bytes)

_RISE: Final = 1.4
_FALL: Final = 0.8
_SLOWDOWN: Final = 1.4
_CHANCE_DEVIATIONS: Final = 3
_GOOD_PART: Final = 0.25
_MOST: Final = 0.8
_SAMPLE_MIN: Final = 3
_PILE_MIN: Final = 10
_SILENCED_MIN: Final = 10
"""A silence means something only if this many messages would normally have arrived in it."""
_IDLE: Final = 0.01
"""A mean level below this counts as zero."""


class Cause(NamedTuple):
    """`evidence` is a sentence with the figures behind it. `task` and `key` are to blame, if any is."""

    kind: str
    title: str
    evidence: str
    task: str | None = None
    key: bytes | None = None


class Circumstances(NamedTuple):
    """What is known of a subscription beyond a close-up."""

    slo_seconds: float
    has_attempts: bool
    pauses: Sequence[Stretch]
    outages: Sequence[Stretch]


def causes_of(close_up: CloseUp, stretch: Stretch, circumstances: Circumstances) -> list[Cause]:
    """The causes of the late messages in `stretch`, with the main one first. There may be none."""
    evidence = _Evidence(close_up, stretch, circumstances)
    if sole := evidence.pause() or evidence.outage() or evidence.stall() or evidence.hot_key():
        return [sole]
    weakness = evidence.failures() or evidence.absence() or evidence.weakness()
    causes = list(
        filter(None, [weakness or evidence.slow_key(), evidence.burst(), evidence.retries()])
    )
    return causes or list(filter(None, [evidence.overload()]))


def failures_in(close_up: CloseUp, steps: Sequence[int], *, normal: Sequence[int]) -> Cause:
    """What failed in these steps, beyond the passing errors of the normal ones."""
    usual_share = failed_share(pick(close_up.timeline, normal))

    def excess(timeline: Sequence[Bucket]) -> float:
        return sum(each.raised - usual_share * each.handled for each in pick(timeline, steps))

    by_task = {task: excess(own) for task, own in close_up.tasks.items()}
    by_key = {key: _total(own, steps, "raised") for key, own in close_up.keys.items()}
    by_error = {error: _total(own, steps, "raised") for error, own in close_up.errors.items()}
    raised = _total(close_up.timeline, steps, "raised")
    handled = _total(close_up.timeline, steps, "handled")
    task = _with_most(by_task, excess(close_up.timeline))
    key = _with_most(by_key, raised)
    evidence = f"{raised:,} of the queue's {figures.counted(handled, 'attempt')} failed"
    evidence += f", against {figures.percentage(usual_share)} normally." if normal else "."
    if any(by_error.values()):
        error = max(by_error, key=by_error.__getitem__)
        evidence += f" {by_error[error]:,} ended with {figures.quoted(error)}."
    if key is not None:
        evidence += f" Most had the key {_quoted_key(key)}."
    title = f"{task or 'jobs'} failed"
    unknown = sum(count for error, count in by_error.items() if error.startswith(UNKNOWN_TASK))
    if unknown > _MOST * raised:
        title = f"workers did not know {task or 'some tasks'}"
        evidence += " Such jobs wait for a newer worker, which is normal during a deploy."
    return Cause(JOBS_FAILED, title, evidence, task, key)


class _Evidence:
    """One close-up. Each public method returns a cause if the close-up shows it."""

    def __init__(self, close_up: CloseUp, stretch: Stretch, circumstances: Circumstances) -> None:
        timeline = close_up.timeline
        phases = phases_of(timeline, stretch, circumstances.slo_seconds)
        self._close_up = close_up
        self._stretch = stretch
        self._circumstances = circumstances
        self._phases = phases
        self._whole = pick(timeline, phases.whole)
        self._late = sum(bucket.late for bucket in self._whole)
        self._growth = activity_of(pick(timeline, phases.growth))
        self._strain = activity_of(pick(timeline, phases.strain))
        self._normal = activity_of(pick(timeline, phases.normal)) if phases.normal else None

    def pause(self) -> Cause | None:
        pause = self._longest(self._circumstances.pauses)
        if pause is None:
            return None
        evidence = f"Deliveries were paused for {figures.duration(pause.seconds)}."
        return Cause(PAUSED, "deliveries were paused", evidence)

    def outage(self) -> Cause | None:
        """An idle group's log is silent too, so this subscription must have had work and done none."""
        outage = self._longest(list(filter(self._interrupts, self._circumstances.outages)))
        if outage is None:
            return None
        seconds = figures.duration(outage.seconds)
        evidence = f"The log has no entry for {seconds}, and goes on under a newly elected leader."
        return Cause(CLUSTER_DOWN, "the cluster was down", evidence)

    def _interrupts(self, outage: Stretch) -> bool:
        if not outage.overlap(self._stretch):
            return False
        timeline = self._close_up.timeline
        before = Stretch(outage.start - self._circumstances.slo_seconds, outage.start).of(timeline)
        was_served = any(bucket.delivered or bucket.in_flight for bucket in before)
        return was_served and all(map(_is_still, outage.of(timeline)[1:-1]))

    def stall(self) -> Cause | None:
        """Consumers that hold their messages through a silence, and go on after it, never left."""

        def is_silent(bucket: Bucket) -> bool:
            return _is_still(bucket) and not bucket.arrived and not _is_unserved(bucket)

        silence = self._longest(_runs(self._whole, is_silent))
        if silence is None or self._normal is None:
            return None
        expected = self._normal.arrival_rate * silence.seconds
        around = Stretch(silence.start - silence.seconds / 4, silence.stop + silence.seconds / 4)
        buckets = around.of(self._close_up.timeline)
        resumes = any(bucket.arrived for bucket in buckets if bucket.start > silence.start)
        if expected < _SILENCED_MIN or not resumes:
            return None
        evidence = (
            f"For {figures.duration(silence.seconds)}, nothing was sent, delivered or acknowledged, "
            f"although about {expected:,.0f} messages would normally arrive. Look at the nodes and the network."
        )
        return Cause(STALLED, "senders and consumers stood still", evidence)

    def _longest(self, halts: Sequence[Stretch]) -> Stretch | None:
        """The longest of the halts that can have made the messages late.

        One that began when most were late already cannot, such as the workers' exit at the end of a run.
        """
        slo_seconds = self._circumstances.slo_seconds
        longest_wait = max(bucket.longest_wait for bucket in self._whole)
        seconds_min = max(slo_seconds / 2, _GOOD_PART * min(longest_wait, self._stretch.seconds))

        def explains(halt: Stretch) -> bool:
            earlier = sum(each.late for each in self._whole if each.stop < halt.start - slo_seconds)
            return halt.overlap(self._stretch) >= seconds_min and earlier <= self._late / 2

        return max(filter(explains, halts), key=self._stretch.overlap, default=None)

    def hot_key(self) -> Cause | None:
        """Most late messages have one key, of which more arrived, while the others were on time."""
        key = self._culprit(self._close_up.keys, "late")
        if key is None:
            return None
        own = self._close_up.keys[key]
        late = self._count(own, "late")
        others = self._count(self._close_up.timeline, "arrived") - self._count(own, "arrived")
        others_late = self._late - late
        if others < _SAMPLE_MIN or others_late > others / 2:
            return None
        if self._count(own, "raised") > _GOOD_PART * late:
            return None
        if self._normal is not None and not self._excess(own, "arrived") and self.weakness():
            return None
        evidence = (
            f"{late:,} of the late messages had this key, whereas {others_late:,} of "
            f"{figures.counted(others, 'other message')} were late."
        )
        return self._behind(key, evidence)

    def slow_key(self) -> Cause | None:
        """A hot key takes a slot from a small fleet, so the others can be late too, but by far less."""
        timeline = self._close_up.timeline
        overtime = self._overtime(timeline)
        for key, own in self._close_up.keys.items():
            if self._count(own, "late") < _PILE_MIN or overtime <= 0:
                continue
            share = self._overtime(own) / overtime
            arrived_share = self._count(own, "arrived") / max(self._count(timeline, "arrived"), 1)
            if share > max(0.5, 2 * arrived_share):
                evidence = (
                    f"This key had {figures.percentage(arrived_share)} of the messages, "
                    f"and {figures.percentage(share)} of their time beyond the SLO."
                )
                return self._behind(key, evidence)
        return None

    def _overtime(self, timeline: Sequence[Bucket]) -> float:
        """The sum of the times by which the late messages exceeded the SLO."""
        slo_seconds = self._circumstances.slo_seconds
        buckets = pick(timeline, self._phases.whole)
        return sum(each.late_seconds - each.late * slo_seconds for each in buckets)

    def _behind(self, key: bytes, evidence: str) -> Cause:
        title = f"messages piled up behind the key {_quoted_key(key)}"
        return Cause(HOT_KEY, title, evidence, self._culprit(self._close_up.tasks, "late"), key)

    def failures(self) -> Cause | None:
        usual_share = failed_share(pick(self._close_up.timeline, self._phases.normal))
        excess = sum(each.raised - 2 * usual_share * each.handled for each in self._whole)
        # The load of the retries can make many more messages late than failed.
        matters = excess >= self._late / 2 or self.retries() is not None
        if excess < _SAMPLE_MIN or not matters:
            return None
        return failures_in(self._close_up, self._phases.whole, normal=self._phases.normal)

    def absence(self) -> Cause | None:
        if not self._circumstances.has_attempts:
            evidence = "Nothing was delivered in the whole span. Start a consumer, or unsubscribe."
            return Cause(CONSUMERS_GONE, "no consumer took any message", evidence)
        absence = self._longest(_runs(self._whole, _is_unserved))
        if absence is None:
            return None
        seconds = figures.duration(absence.seconds)
        evidence = f"For {seconds}, messages were due and no consumer took any."
        had_any = any(
            each.in_flight for each in self._close_up.timeline if each.start < absence.start
        )
        title = "consumers went away" if had_any else "no consumer was at work"
        return Cause(CONSUMERS_GONE, title, evidence)

    def weakness(self) -> Cause | None:
        """What kept the consumers from handling as much as they can, if anything did."""
        normal = self._normal
        if normal is None or normal.in_flight_seconds is None:
            return None
        strain = self._strain
        recovery_rate = self._recovery().handling_rate
        chance = math.sqrt(recovery_rate / strain.seconds)
        capacity = max(normal.handling_rate / _FALL, _FALL * recovery_rate - chance)
        is_weak = strain.handling_rate < capacity
        due, handled = figures.rates(strain.arrival_rate, strain.handling_rate)
        rates = f"Messages arrived at {due}, and were handled at {handled}."
        if is_weak and strain.sessions < _FALL * normal.sessions:
            change = f"from {normal.sessions:.3g} to {strain.sessions:.3g}"
            return Cause(
                CONSUMERS_GONE, "consumers went away", f"Consumers' sessions fell {change}. {rates}"
            )
        task = self._slow_task()
        usual, seconds = (
            self._times_in_flight(self._close_up.tasks[task]) if task else self._times_of_mix()
        )
        if task or (is_weak and seconds > _SLOWDOWN * usual):
            change = f"from {figures.duration(usual)} to {figures.duration(seconds)}"
            evidence = f"The time in flight, which includes prefetching, rose {change}. {rates}"
            return Cause(JOBS_SLOWED, f"{task or 'jobs'} slowed down", evidence, task)
        if (
            strain.handling_rate < _GOOD_PART * normal.handling_rate
            and strain.in_flight >= normal.in_flight
        ):
            held = figures.counted(round(strain.in_flight), "message")
            return Cause(
                JOBS_SLOWED, "jobs slowed down", f"Consumers held {held}, and finished few. {rates}"
            )
        if is_weak and strain.in_flight < _FALL * normal.in_flight:
            change = (
                f"from {figures.number(normal.in_flight)} to {figures.number(strain.in_flight)}"
            )
            evidence = f"Despite the backlog, the number in flight fell {change}. {rates}"
            return Cause(CONSUMERS_GONE, "consumers went away", evidence)
        return None

    def _recovery(self) -> Activity:
        """The time in which the consumers worked off the backlog, and so showed what they can handle."""
        steps = [step for step in self._phases.whole if step > self._phases.strain[-1]]
        return activity_of(pick(self._close_up.timeline, steps)) if steps else self._strain

    def _times_in_flight(self, timeline: Sequence[Bucket]) -> tuple[float, float]:
        """The means in the normal time and under the strain; 0 without deliveries."""
        normal = activity_of(pick(timeline, self._phases.normal))
        strain = activity_of(pick(timeline, self._phases.strain))
        return normal.in_flight_seconds or 0, strain.in_flight_seconds or 0

    def _times_of_mix(self) -> tuple[float, float]:
        """Likewise for the mix of tasks under the strain, so that a burst of a long task is no slowdown."""
        usual_total = 0.0
        total = 0.0
        deliveries = 0
        for own in self._close_up.tasks.values():
            usual, seconds = self._times_in_flight(own)
            count = _total(own, self._phases.strain, "timed")
            usual_total += count * (usual or seconds)
            total += count * seconds
            deliveries += count
        if deliveries <= _total(self._close_up.timeline, self._phases.strain, "timed") / 2:
            return self._times_in_flight(self._close_up.timeline)
        return usual_total / deliveries, total / deliveries

    def _slow_task(self) -> str | None:
        """A full buffer adds the same time to all tasks, and a general slowdown the same factor."""
        lost_seconds = {}
        deliveries = {}
        factors = {}
        for task, own in self._close_up.tasks.items():
            usual, seconds = self._times_in_flight(own)
            if usual and seconds:
                deliveries[task] = _total(own, self._phases.strain, "timed")
                lost_seconds[task] = (seconds - usual) * deliveries[task]
                factors[task] = seconds / usual
        if len(factors) < 2:
            return None
        slowest = max(lost_seconds, key=lost_seconds.__getitem__)
        lost = lost_seconds.pop(slowest)
        count = deliveries.pop(slowest)
        others = sum(deliveries.values())
        others_factor = sum(factors[task] * deliveries[task] for task in deliveries) / others
        stands_out = factors[slowest] > 2 * max(others_factor, 1)
        exceeds_buffering = lost / count > 2 * sum(lost_seconds.values()) / others
        matters = lost > _GOOD_PART * self._strain.in_flight * self._strain.seconds
        return slowest if stands_out and exceeds_buffering and matters else None

    def burst(self) -> Cause | None:
        excess = self._excess(self._close_up.timeline, "arrived")
        if self._normal is None or not excess:
            return None
        # Without consumers any arrivals make a backlog. They are news only if there were some before.
        if not self._normal.arrival_rate and self.absence():
            return None
        task = self._source_of(excess, self._close_up.tasks)
        evidence = (
            f"Arrivals rose {self._change(self._normal.arrival_rate, self._growth.arrival_rate)}."
        )
        title = f"arrivals of {task} rose" if task else "arrivals rose"
        key = self._source_of(excess, self._close_up.keys)
        if key is not None:
            evidence += f" Most of the rise had the key {_quoted_key(key)}."
        return Cause(ARRIVALS_ROSE, title, evidence, task, key)

    def _source_of(self, excess: float, parts: Mapping[_Label, Sequence[Bucket]]) -> _Label | None:
        excesses = {label: self._excess(own, "arrived") for label, own in parts.items()}
        return _with_most(excesses, excess)

    def retries(self) -> Cause | None:
        if self._normal is None or not self._excess(self._close_up.timeline, "retried"):
            return None
        if not any(bucket.missed for bucket in self._whole):
            return None
        evidence = f"Retries rose {self._change(self._normal.retry_rate, self._growth.retry_rate)}."
        return Cause(RETRIES_ROSE, "retries added load", evidence)

    def overload(self) -> Cause | None:
        if not any(bucket.missed for bucket in self._whole):
            return None
        due_rate = self._growth.arrival_rate + self._growth.retry_rate
        due, handled = figures.rates(due_rate, self._strain.handling_rate)
        before = "no clear change from before" if self._normal else "no calm time to compare with"
        evidence = (
            f"Messages became due at {due} and were handled at {handled}, with {before}. "
            "There may be too few consumers, or ordering or a limit may have held messages back."
        )
        return Cause(OVERLOADED, "consumers did not keep up", evidence)

    def _change(self, normal_rate: float, rate: float) -> str:
        before, after = figures.rates(normal_rate, rate)
        return f"from {before} to {after} for {figures.duration(self._growth.seconds)}"

    def _excess(self, timeline: Sequence[Bucket], field: str) -> float:
        """By how much a count was above normal during the growth; 0 unless it meets rule 4."""
        phases = self._phases
        if not phases.normal:
            return 0
        proportion = len(phases.growth) / len(phases.normal)
        expected = _total(timeline, phases.normal, field) * proportion
        excess = _total(timeline, phases.growth, field) - expected
        # Both rates are estimates, and the shorter the normal time, the less certain is its rate.
        chance = _CHANCE_DEVIATIONS * math.sqrt((expected + 1) * (1 + proportion))
        return (
            excess if excess > max((_RISE - 1) * expected, chance, _GOOD_PART * phases.rise) else 0
        )

    def _count(self, timeline: Sequence[Bucket], field: str) -> int:
        return _total(timeline, self._phases.whole, field)

    def _culprit(self, parts: Mapping[_Label, Sequence[Bucket]], field: str) -> _Label | None:
        counts = {label: self._count(own, field) for label, own in parts.items()}
        return _with_most(counts, self._count(self._close_up.timeline, field))


def _quoted_key(key: bytes) -> str:
    return figures.quoted(key.decode("utf-8", "backslashreplace"))


def _total(timeline: Sequence[Bucket], steps: Sequence[int], field: str) -> int:
    return sum(getattr(timeline[step], field) for step in steps)


def _with_most(amounts: Mapping[_Label, float], total: float) -> _Label | None:
    """The task or key that accounts for most of the total, if one does."""
    least = max(_MOST * total, _SAMPLE_MIN)
    return next((label for label, amount in amounts.items() if amount >= least), None)


def _runs(buckets: Sequence[Bucket], matches: Callable[[Bucket], bool]) -> list[Stretch]:
    runs = (list(run) for is_match, run in groupby(buckets, key=matches) if is_match)
    return [Stretch(run[0].start, run[-1].stop) for run in runs]


def _is_still(bucket: Bucket) -> bool:
    return not bucket.delivered and not bucket.handled


def _is_unserved(bucket: Bucket) -> bool:
    """Messages stay in flight with a consumer that has vanished until they expire, but its session ends."""
    is_abandoned = bucket.in_flight < _IDLE or bucket.sessions < _IDLE
    return bucket.backlog > 0 and _is_still(bucket) and is_abandoned
