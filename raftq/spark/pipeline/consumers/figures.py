"""Sums up a subscription's waits and backlog for the report of `raftq replay --consumers`.

The report compares the recorded figures with the replayed ones. Memory does not grow with the messages.
"""

import math
from collections import Counter
from typing import Final

from raftq.base.limits import SECOND
from raftq.spark.pipeline.consumers.scripts import ScriptAction, ScriptStep
from raftq.spark.pipeline.measurements import BacklogPoint, ConsumerFigures, LatencyHistogram

_FIRST_TICK_US: Final = 10_000
_TICKS_MAX: Final = 20_000
_POINTS_MAX: Final = 200


class _BacklogOverTime:
    """The number of waiting messages over time. Its ticks grow longer as it fills."""

    def __init__(self) -> None:
        self._tick_us = _FIRST_TICK_US
        self._changes = Counter[int]()

    def change(self, time_us: int, messages: int) -> None:
        self._changes[time_us // self._tick_us] += messages
        while len(self._changes) > _TICKS_MAX:
            merged = Counter[int]()
            for tick, change in self._changes.items():
                merged[tick // 2] += change
            self._changes = merged
            self._tick_us *= 2

    def points(self) -> list[BacklogPoint]:
        """The largest backlog in each of equal intervals, from the first message on."""
        ticks = sorted(self._changes, reverse=True)
        if not ticks:
            return []
        first = ticks[-1]
        last = ticks[0]
        step = math.ceil((last - first + 1) / _POINTS_MAX)
        points = []
        backlog = 0
        for start in range(first, last + 1, step):
            largest = 0 if ticks and ticks[-1] == start else backlog
            while ticks and ticks[-1] < start + step:
                backlog += self._changes[ticks.pop()]
                largest = max(largest, backlog)
            seconds = (start - first) * self._tick_us / SECOND
            points.append(BacklogPoint(seconds=seconds, messages=largest))
        return points


class _WaitStatistics:
    def __init__(self) -> None:
        self._total_us = 0
        self._histogram = LatencyHistogram()

    def add(self, wait_us: int) -> None:
        self._total_us += wait_us
        self._histogram.add(wait_us / SECOND)

    def seconds(self) -> dict[str, float] | None:
        """The percentiles and the mean."""
        waits = self._histogram.percentiles_seconds()
        if waits is not None:
            waits["mean"] = round(self._total_us / self._histogram.total() / SECOND, 6)
        return waits


class SubscriptionTally:
    """One side of the comparison: a subscription as it was recorded, or as it is replayed."""

    def __init__(self) -> None:
        self._attempts = 0
        self._dead = 0
        self._waits = _WaitStatistics()
        self._all_waits = _WaitStatistics()
        self._backlog = _BacklogOverTime()

    def add(self, step: ScriptStep, *, due: int | None, left: int | None) -> None:
        """Count an attempt that waited from `due` until `left`, or without `left` is still waiting."""
        if step.action is ScriptAction.DEAD_LETTER:
            self._dead += 1
        if step.is_recorded:
            self._attempts += 1
        if due is None:
            return
        self._backlog.change(due, 1)
        if left is None:
            return
        wait_us = max(left - due, 0)
        self._backlog.change(due + wait_us, -1)
        # Both sides must have the waits of the same attempts, or their percentiles would not compare.
        if step.is_recorded and step.due is not None:
            self._waits.add(wait_us)
        if (step.is_recorded and step.due is not None) or step.is_left_waiting:
            self._all_waits.add(wait_us)

    def all_wait_seconds(self) -> dict[str, float] | None:
        """The waits, with those of the messages that still waited at the end of the recording."""
        return self._all_waits.seconds()

    def figures(self, slots: int) -> ConsumerFigures:
        backlog = self._backlog.points()
        return ConsumerFigures(
            slots=slots,
            attempts=self._attempts,
            dead=self._dead,
            wait_seconds=self._waits.seconds(),
            backlog_max=max((point.messages for point in backlog), default=0),
            backlog=backlog,
        )
