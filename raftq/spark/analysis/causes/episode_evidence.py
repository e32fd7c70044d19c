"""Defines the input and the result of the rules that diagnose late messages: `EpisodeEvidence` and `Cause`.

An episode is a time in which unusually many of a subscription's messages exceeded the SLO. The evidence is
its detailed timeline (`CloseUp`), divided into the normal time, the growth of the backlog and so on; see
`analysis.episodes`. A step is the index of a bucket in that timeline.

The thresholds that rules share are here too. docs/reference/analysis.md gives the evidence for each cause.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import groupby, pairwise
from typing import Final, NamedTuple, TypeVar

from raftq.spark.analysis import number_formats
from raftq.spark.analysis.aggregates import (
    Bucket,
    CloseUp,
    Crash,
    Crasher,
    LimitsChange,
    Silence,
    Stretch,
    activity_of,
    endings_of,
)
from raftq.spark.analysis.episodes import phases_of, pick
from raftq.spark.analysis.facts import held_back_in, limits_at

Label = TypeVar("Label", str, bytes, int)

GOOD_PART: Final = 0.25
"""A cause that accounts for less of the harm is one of several, and removing it would not be noticed."""
HALF: Final = 0.5
"""What accounts for this much outweighs everything else together."""
MOST: Final = 0.8
"""A culprit has this share. With less, it may just be the largest of several tasks or keys."""
SAMPLE_MIN: Final = 3
"""One or two of anything can be a coincidence."""
FACTOR: Final = 1.4
"""Rates and times of ordinary traffic vary by about a third from one minute to the next."""
IDLE: Final = 0.01
"""A mean count below this is a rounding error, or a delivery that ended just inside the step."""

_ONE_DEATH_SECONDS: Final = 2
"""The leaders of all groups lose a dead worker's connections at once, and each acts on that at a tick."""
_CHANCE_DEVIATIONS: Final = 3
"""Random arrivals exceed their mean by this many standard deviations in about one episode of a thousand."""

PAUSED: Final = "paused"
CLUSTER_DOWN: Final = "cluster_down"
STALLED: Final = "stalled"
CONSUMERS_GONE: Final = "consumers_gone"
JOB_CRASHED: Final = "job_crashed"
WORKERS_CRASHED: Final = "workers_crashed"
TIMED_OUT: Final = "timed_out"
JOBS_HELD: Final = "jobs_held"
JOBS_FAILED: Final = "jobs_failed"
JOBS_POSTPONED: Final = "jobs_postponed"
LIMIT_REACHED: Final = "limit_reached"
KEY_BLOCKED: Final = "key_blocked"
HOT_KEY: Final = "hot_key"
CONSUMERS_BUSY: Final = "consumers_busy"
FEWER_SLOTS: Final = "fewer_slots"
GROUP_SLOWED: Final = "group_slowed"
JOBS_SLOWED: Final = "jobs_slowed"
SLOTS_TAKEN: Final = "slots_taken"
ARRIVALS_ROSE: Final = "arrivals_rose"
RETRIES_ROSE: Final = "retries_rose"
OVERLOADED: Final = "overloaded"

_OF_CAPACITY: Final = frozenset((CONSUMERS_GONE, FEWER_SLOTS, JOBS_SLOWED, SLOTS_TAKEN, ARRIVALS_ROSE, OVERLOADED))
OF_FAILURE: Final = frozenset((JOB_CRASHED, WORKERS_CRASHED, TIMED_OUT, JOBS_FAILED, KEY_BLOCKED))
"""These account for the failed attempts of their period."""


class Circumstances(NamedTuple):
    """What is known of a subscription besides the detailed timeline: pauses, outages, limits and poison messages."""

    name: str
    subscription: str
    slo_seconds: float
    has_attempts: bool
    pauses: Sequence[Stretch] = ()
    outages: Sequence[Stretch] = ()
    limits: Sequence[LimitsChange] = ()
    crashers: Sequence[Crasher] = ()
    groups: Mapping[str, frozenset[int]] = {}
    """By the name of any queue, the Raft groups that served it."""
    silences: Sequence[Silence] = ()
    troubles: Sequence[Stretch] = ()
    """The times of its incidents."""

    @property
    def own_groups(self) -> frozenset[int]:
        return self.groups.get(self.name, frozenset())

    def deaths(self, crashes: Sequence[Crash]) -> int:
        """How many workers must have died for these crashes, which are in the order of time.

        A `Crash` is the loss of one session, and a worker has a session in each of the queue's Raft groups.
        """
        gaps = (later.time - earlier.time for earlier, later in pairwise(crashes))
        distinct_times = 1 + sum(gap > _ONE_DEATH_SECONDS for gap in gaps) if crashes else 0
        return max(distinct_times, math.ceil(len(crashes) / max(len(self.own_groups), 1)))


class EpisodeEvidence:
    """What the rules know of one episode. `normal` is None if there was no calm time to compare with."""

    def __init__(self, close_up: CloseUp, stretch: Stretch, circumstances: Circumstances) -> None:
        self.close_up = close_up
        self.timeline = timeline = close_up.timeline
        self.stretch = stretch
        self.circumstances = circumstances
        self.slo_seconds = circumstances.slo_seconds
        self.phases = phases = phases_of(timeline, stretch, self.slo_seconds, circumstances.troubles)
        self.whole = pick(timeline, phases.whole)
        self.period = Stretch(self.whole[0].start, self.whole[-1].stop)
        self.late = sum(bucket.late for bucket in self.whole)
        self.endings = endings_of(self.whole)
        self.growth = activity_of(pick(timeline, phases.growth))
        self.strain = activity_of(pick(timeline, phases.strain))
        self.normal = activity_of(pick(timeline, phases.normal)) if phases.normal else None
        self.held_back = held_back_in(close_up, phases.whole, circumstances.limits)
        self.blocked = self._blocked_backlogs()
        """For each key, its mean backlog in each step in which an earlier message of it was unfinished."""

    def _blocked_backlogs(self) -> dict[bytes, dict[int, float]]:
        if not limits_at(self.circumstances.limits, self.stretch.stop).is_ordered_by_key:
            return {}
        return {
            key: {
                step: own[step].backlog
                for step in self.phases.whole
                if own[step].in_flight + own[step].backing_off >= HALF
            }
            for key, own in self.close_up.keys.items()
        }

    def _gated_backlog(self, step: int) -> float:
        gates = [*(each.backlogs for each in self.held_back), *self.blocked.values()]
        return sum(backlogs.get(step, 0) for backlogs in gates)

    def is_gated(self, step: int) -> bool:
        """Whether a limit or the order by key blocked most of the step's backlog."""
        return 0 < self._gated_backlog(step) >= MOST * self.timeline[step].backlog

    def is_mostly_gated(self) -> bool:
        """Whether they blocked half of the episode's backlog, which no idle consumer could then have taken."""
        gated = sum(map(self._gated_backlog, self.phases.whole))
        return 0 < gated >= HALF * self.count(self.timeline, "backlog")

    def count(self, timeline: Sequence[Bucket], field: str) -> float:
        """The sum of a field over the episode."""
        return total(timeline, self.phases.whole, field)

    def culprit(self, parts: Mapping[Label, Sequence[Bucket]], field: str) -> Label | None:
        """The task, key or session that has the share `MOST` of a count, if one does."""
        counts = {label: self.count(own, field) for label, own in parts.items()}
        return with_most(counts, self.count(self.timeline, field))

    def excess(self, timeline: Sequence[Bucket], field: str) -> float:
        """By how much a count was above normal while the backlog grew.

        It is 0 unless the excess is beyond chance and accounts for a good part of the growth. In a quiet queue,
        a single message would otherwise be a burst.
        """
        phases = self.phases
        if not phases.normal:
            return 0
        proportion = len(phases.growth) / len(phases.normal)
        expected = total(timeline, phases.normal, field) * proportion
        excess = total(timeline, phases.growth, field) - expected
        # Both rates are estimates, and the shorter the normal time, the less certain is its rate.
        chance = _CHANCE_DEVIATIONS * math.sqrt((expected + 1) * (1 + proportion))
        needed = max((FACTOR - 1) * expected, chance, GOOD_PART * phases.rise)
        return excess if excess > needed else 0

    def runs(self, matches: Callable[[int], bool]) -> list[Stretch]:
        """The time ranges of the episode in which consecutive steps match."""
        runs = (list(run) for is_match, run in groupby(self.phases.whole, matches) if is_match)
        return [Stretch(self.timeline[run[0]].start, self.timeline[run[-1]].stop) for run in runs]

    def came_first(self, time: float) -> bool:
        """Whether something at this time can have made most of the late messages late.

        It cannot if those were late already, as when the workers exit at the end of a run.
        """
        earlier = sum(each.late for each in self.whole if each.stop < time - self.slo_seconds)
        return earlier <= HALF * self.late

    def longest_halt(self, halts: Sequence[Stretch]) -> Stretch | None:
        """Of some times without deliveries, the longest that can have made the messages late."""
        longest_wait = max(bucket.longest_wait for bucket in self.whole)
        seconds_min = max(HALF * self.slo_seconds, GOOD_PART * min(longest_wait, self.stretch.seconds))
        long_enough = (halt for halt in halts if halt.overlap(self.stretch) >= seconds_min)
        candidates = (halt for halt in long_enough if self.came_first(halt.start))
        return max(candidates, key=self.stretch.overlap, default=None)


def total(timeline: Sequence[Bucket], steps: Sequence[int], field: str) -> float:
    return sum(getattr(timeline[step], field) for step in steps)


def with_most(amounts: Mapping[Label, float], whole: float, least: float = SAMPLE_MIN) -> Label | None:
    """The label that accounts for most of the whole, and for at least `least`, if one does."""
    needed = max(MOST * whole, least)
    return next((label for label, amount in amounts.items() if amount >= needed), None)


def quoted_key(key: bytes) -> str:
    return number_formats.quoted(number_formats.key_text(key))


class Cause(NamedTuple):
    """One reason why messages were late or failed.

    `evidence` gives the figures behind it in whole sentences. The other fields name what is to blame.
    """

    kind: str
    title: str
    evidence: str
    task: str | None = None
    key: bytes | None = None
    partition: int | None = None
    offset: int | None = None
    general_title: str | None = None
    """A title without the task (the job's function) or key, if `title` has one."""
    may_be_elsewhere: bool = False
    """Whether consumers took less although they were there, as if other queues kept them busy."""
    is_absence: bool = False
    """Whether no consumer at all was at work."""

    @property
    def is_about_capacity(self) -> bool:
        """Whether consumers were at work on this subscription, and more of them could have been the remedy."""
        return self.kind in _OF_CAPACITY and not self.is_absence
