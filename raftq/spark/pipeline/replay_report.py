"""Defines the report of `raftq replay`, and the measurements that its tasks take and its driver merges.

Latency runs from a publish to its acknowledgement. Lag is how far a publish was behind the replay's schedule. A
slot is one simulated consumer, which handles one message at a time.
"""

import math
from collections import Counter
from dataclasses import asdict, dataclass, field
from typing import Any, Final

import numpy as np

_GROWTH: Final = 1.01
_TICK_SECONDS: Final = 0.1
_POINTS_MAX: Final = 200
_PERCENTILES: Final = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p999": 0.999, "max": 1.0}


class LatencyHistogram(Counter[int]):
    """Durations in buckets that are 1% wide."""

    def record(self, seconds: np.ndarray, weight: int = 1) -> None:
        buckets = np.ceil(np.log(np.maximum(seconds * 1e6, 1)) / math.log(_GROWTH))
        for bucket, count in zip(*np.unique(buckets, return_counts=True), strict=True):
            self[int(bucket)] += int(count) * weight

    def add(self, seconds: float) -> None:
        self[math.ceil(math.log(max(seconds * 1e6, 1), _GROWTH))] += 1

    def percentiles_seconds(self) -> dict[str, float] | None:
        percentiles = self.percentiles_ms()
        if percentiles is None:
            return None
        return {name: round(milliseconds / 1e3, 6) for name, milliseconds in percentiles.items()}

    def percentiles_ms(self) -> dict[str, float] | None:
        if not self:
            return None
        buckets = sorted(self)
        below = np.cumsum([self[bucket] for bucket in buckets])
        return {
            name: round(_GROWTH ** buckets[np.searchsorted(below, share * below[-1])] / 1e3, 3)
            for name, share in _PERCENTILES.items()
        }


@dataclass
class Measurements:
    """One task's latencies, lags and throughput. Times are seconds since 1970."""

    latency: LatencyHistogram = field(default_factory=LatencyHistogram)
    lag: LatencyHistogram = field(default_factory=LatencyHistogram)
    acknowledged: Counter[int] = field(default_factory=Counter)
    worst_lag_us: Counter[int] = field(default_factory=Counter)
    """Both by tick."""
    begun: float = math.inf
    ended: float = 0.0

    def record_lag(self, now: float, lags: np.ndarray) -> None:
        self.lag.record(lags)
        tick = int(now / _TICK_SECONDS)
        self.worst_lag_us[tick] = max(self.worst_lag_us[tick], int(lags.max() * 1e6))

    def record_ack(self, sent: float, now: float, messages: int) -> None:
        self.latency.record(np.array([now - sent]), messages)
        self.acknowledged[int(now / _TICK_SECONDS)] += messages
        self.begun, self.ended = min(self.begun, sent), max(self.ended, now)

    def merge(self, other: "Measurements") -> None:
        self.latency.update(other.latency)
        self.lag.update(other.lag)
        self.acknowledged.update(other.acknowledged)
        self.worst_lag_us |= other.worst_lag_us
        self.begun, self.ended = min(self.begun, other.begun), max(self.ended, other.ended)

    @property
    def seconds(self) -> float:
        return max(self.ended - self.begun, 0.0)

    def timeline(self) -> list[dict[str, float]]:
        """Throughput and the largest lag in equal intervals."""
        if not self.acknowledged:
            return []
        ticks = range(int(self.begun / _TICK_SECONDS), max(self.acknowledged) + 1)
        step = max(math.ceil(len(ticks) / _POINTS_MAX), 1)
        points = []
        for at in range(0, len(ticks), step):
            interval = ticks[at : at + step]
            messages = sum(self.acknowledged[tick] for tick in interval)
            points.append(
                {
                    "seconds": round(at * _TICK_SECONDS, 1),
                    "messages_per_second": round(messages / len(interval) / _TICK_SECONDS, 1),
                    "lag_ms": max(self.worst_lag_us[tick] for tick in interval) / 1e3,
                }
            )
        return points


@dataclass(frozen=True, kw_only=True)
class BacklogPoint:
    """The most messages that waited in an interval, which starts `seconds` after the first was due."""

    seconds: float
    messages: int


@dataclass(frozen=True, kw_only=True)
class ConsumerFigures:
    """How a subscription fared, in the recording or in the replay.

    Attributes:
        slots: The slots that were played. For the recording, `recorded_consumers` or an estimate.
        attempts: Those that reached a handler in the recording.
        dead: The messages that ended as dead letters.
        wait_seconds: Percentiles and the mean of the time from being due to reaching a handler, for those
            attempts. It includes the wait in a prefetch buffer, which is an estimate for the recording.
        backlog_max: The most messages that were due and had not reached a handler.
        backlog: That number over time.
    """

    slots: int
    attempts: int
    dead: int
    wait_seconds: dict[str, float] | None
    backlog_max: int
    backlog: list[BacklogPoint]


@dataclass(frozen=True, kw_only=True)
class SubscriptionReport:
    """A subscription whose consumers were played.

    Attributes:
        queue: The queue's name in the target.
        messages: Those that the replay gave the subscription.
        assumed: Attempts without a recorded handling time, which took the subscription's mean.
        handling_seconds: Percentiles of the estimated handling times.
        estimate_is_doubtful: Whether the log also fits very different handling times, so that the waits
            on both sides may be far off. The report's `notes` say what to do.
        left_waiting: Messages that still waited at the end of the recording. Neither side's
            `wait_seconds` has their waits.
        replayed_all_wait_seconds: The replayed waits, with those of these messages.
        keys_in_turn: Whether the slots took the messages of a key one at a time.
    """

    queue: str
    subscription: str
    messages: int
    assumed: int
    handling_seconds: dict[str, float] | None
    recorded: ConsumerFigures
    replayed: ConsumerFigures
    estimate_is_doubtful: bool = False
    left_waiting: int = 0
    replayed_all_wait_seconds: dict[str, float] | None = None
    keys_in_turn: bool = False


@dataclass(frozen=True, kw_only=True)
class ReplayReport:
    """The result of a replay.

    Attributes:
        queues: Messages by target queue.
        created: The queues that the replay created.
        bytes: Of the bodies.
        skipped: Offsets that were no longer in the source.
        resumed: Messages stored by task attempts that failed; rates and percentiles leave them out.
        seconds: From the first publish to the last acknowledgement.
        latency_ms: Percentiles of the time from publish to quorum acknowledgement.
        lag_ms: Percentiles of how late messages were published; None at speed "max".
        verified: Whether the target has what the source had, and its consumers have got the
            messages or can get them; None if that was not checked.
        mismatches: What the check found.
        notes: Settings of target queues that change when, or in which order, they deliver, and
            reasons to doubt the figures.
        consumers: The slots that were played for each subscription, as they were given; None if there
            were none.
        recorded_consumers: The slots that the recording had, if they were given.
        subscriptions: The waits and the backlog of each played subscription, beside the recorded ones.

    """

    source: str
    target: str
    speed: float | str
    tasks: int
    queues: dict[str, int]
    created: list[str]
    messages: int
    bytes: int
    skipped: int
    resumed: int
    seconds: float
    cpu_seconds: float
    messages_per_second: float
    megabytes_per_second: float
    latency_ms: dict[str, float] | None
    lag_ms: dict[str, float] | None
    verified: bool | None
    mismatches: list[str]
    timeline: list[dict[str, float]]
    notes: list[str] = field(default_factory=list)
    consumers: int | str | dict[str, int | str] | None = None
    recorded_consumers: int | str | dict[str, int | str] | None = None
    subscriptions: list[SubscriptionReport] = field(default_factory=list)

    def to_map(self) -> dict[str, Any]:
        return asdict(self)
