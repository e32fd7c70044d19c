"""Infers from a subscription's detailed timeline which of its queue's rate and concurrency limits were reached.

Findings use this for their facts and causes. A step is the index of a bucket in the timeline.

The log has the limits and the deliveries, but not the receives that a limit held back. So a limit counts as
reached where messages were due throughout, and the deliveries were at the limit.
"""

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from raftq.spark.analysis import figures
from raftq.spark.analysis.aggregates import Bucket, CloseUp
from raftq.spark.analysis.queue_limits import LimitsChange, QueueLimits

RATES: Final = ("delivery_rate", "delivery_rate_per_key")
_LEVELS: Final = ("max_in_flight", "max_in_flight_per_key")

_NEAR: Final = 0.9
"""A limit is never used in full, because a slot or a token is idle until the next delivery is committed."""
_DELIVERIES_MIN: Final = 5
"""A rate is measured over this many deliveries, so that one more or less does not decide."""


class ReachedLimit(NamedTuple):
    """A queue option that limited deliveries. `value` is text for people, or None if the log does not have it."""

    option: str
    value: str | None = None

    def __str__(self) -> str:
        return self.option if self.value is None else f"{self.option} ({self.value})"


class LimitedBacklog(NamedTuple):
    """A limit on deliveries, and the backlog behind it in each step in which it was reached."""

    limit: ReachedLimit
    key: bytes | None
    backlogs: dict[int, float]


def limits_at(changes: Sequence[LimitsChange], time: float) -> QueueLimits:
    return next((each.limits for each in reversed(changes) if each.since <= time), QueueLimits())


def held_back_in(close_up: CloseUp, steps: Sequence[int], changes: Sequence[LimitsChange]) -> list[LimitedBacklog]:
    """The limits on deliveries that were reached in these consecutive steps, each key's on its own."""
    limits = {step: limits_at(changes, close_up.timeline[step].stop) for step in steps}
    found = []
    for option in (*RATES, *_LEVELS):
        values = {step: getattr(limits[step], option) for step in steps}
        timelines: dict[bytes | None, Sequence[Bucket]] = {None: close_up.timeline}
        if option.endswith("_per_key"):
            timelines = dict(close_up.keys.items())
        for value in sorted(set(values.values()) - {0}):
            own_steps = [step for step in steps if values[step] == value]
            text = figures.rates(value)[0] if option in RATES else f"{value:,}"
            for key, timeline in timelines.items():
                find = _steps_at_rate if option in RATES else _steps_at_level
                backlogs = {step: timeline[step].backlog for step in find(timeline, own_steps, value)}
                if backlogs:
                    found.append(LimitedBacklog(ReachedLimit(option, text), key, backlogs))
    return found


def full_queue_in(buckets: Sequence[Bucket], changes: Sequence[LimitsChange]) -> list[ReachedLimit]:
    """Report `max_messages` if the unfinished messages reached it. A send that it refuses is not in the log."""
    for bucket in buckets:
        limit = limits_at(changes, bucket.stop).max_messages
        if 0 < limit <= bucket.backlog_at_end + bucket.in_flight_at_end + bucket.backing_off:
            return [ReachedLimit("max_messages", f"{limit:,}")]
    return []


def _has_standing_backlog(timeline: Sequence[Bucket], step: int) -> bool:
    return timeline[step].backlog_at_end > 0 and timeline[max(step - 1, 0)].backlog_at_end > 0


def _steps_at_level(timeline: Sequence[Bucket], steps: Sequence[int], limit: float) -> Iterator[int]:
    for step in steps:
        if _has_standing_backlog(timeline, step) and timeline[step].in_flight >= _NEAR * limit:
            yield step


def _steps_at_rate(timeline: Sequence[Bucket], steps: Sequence[int], rate: float) -> Iterator[int]:
    allowed_in_step = rate * timeline[0].seconds
    length = int(_DELIVERIES_MIN / allowed_in_step) + 1
    for is_standing, run in groupby(steps, key=lambda step: _has_standing_backlog(timeline, step)):
        if not is_standing:
            continue
        standing = list(run)
        for first in range(0, len(standing), length):
            part = standing[first : first + length]
            # The last part can be short. The delivery that used up the burst precedes the first.
            measured = range(max(part[-1] - length, standing[0] - 1, 0), part[-1] + 1)
            delivered = sum(timeline[step].delivered for step in measured)
            if delivered >= max(_NEAR * allowed_in_step * len(measured) - 1, 1):
                yield from part
