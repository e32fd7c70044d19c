"""Traffic, redeliveries and time in queue, per queue and hour, in a form that tasks can merge."""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Mapping
from datetime import UTC, datetime
from itertools import accumulate
from typing import Any, Final

from raftq.limits import SECOND
from raftq.past.events import KINDS, LogEvent

_HOUR_SECONDS: Final = 3600
_PERCENTILES: Final = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "max": 1.0}
_SIGNIFICANT_BITS: Final = 8
"""Times are rounded down to this precision, which is within 1%."""


class Activity:
    """Time in queue runs from a message's publish to its first delivery in a subscription."""

    def __init__(self) -> None:
        self.counts = defaultdict[tuple[int, int], Counter[str]](Counter)
        self.waits = defaultdict[tuple[int, int], Counter[int]](Counter)

    def add(self, event: LogEvent) -> None:
        if event.event not in KINDS:
            return
        key = event.queue, event.log_time // (_HOUR_SECONDS * SECOND)
        self.counts[key][event.event] += event.count
        if event.event != "delivered":
            return
        if event.delivery_count != 1:
            self.counts[key]["redelivered"] += event.count
        elif event.published_at is not None:
            wait = max(event.log_time - event.published_at, 0)
            dropped = max(wait.bit_length() - _SIGNIFICANT_BITS, 0)
            self.waits[key][wait >> dropped << dropped] += event.count

    def merge(self, other: "Activity") -> None:
        for key, counts in other.counts.items():
            self.counts[key].update(counts)
            self.waits[key].update(other.waits[key])

    def rows(self, names: Mapping[int, str]) -> tuple[dict[str, Any], ...]:
        """One row of plain values for each queue and hour that had an event."""
        return tuple(
            {
                "queue": queue,
                "queue_name": names.get(queue),
                "hour": f"{datetime.fromtimestamp(hour * _HOUR_SECONDS, UTC):%Y-%m-%dT%H:%MZ}",
                **{kind: counts[kind] for kind in (*sorted(KINDS), "redelivered")},
                "time_in_queue_ms": _percentiles_ms(self.waits[queue, hour]),
            }
            for (queue, hour), counts in sorted(self.counts.items())
        )


def _percentiles_ms(waits: Counter[int]) -> dict[str, float] | None:
    if not waits:
        return None
    values = sorted(waits)
    ranks = list(accumulate(waits[value] for value in values))
    return {
        name: values[bisect_left(ranks, share * ranks[-1])] / 1000
        for name, share in _PERCENTILES.items()
    }
