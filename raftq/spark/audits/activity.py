"""Counts traffic, redeliveries and time in queue, per queue and hour, for the report of `raftq audit`.

A message's time in queue, or wait, runs from its publish to its first delivery in a subscription. Each task
sees one interval of a Raft group's log, so the two may be seen by different tasks:

    interval 1:  publish ............ |                        `publishes` keeps it for later intervals
    interval 2:                       | ........ delivery      `unpaired` keeps it until `merge`

Such a wait is at least as long as the distance of either event from the boundary. So neighbouring ranges of
offsets share one time if theirs differ by less than 1% of that distance, and a backlog takes little memory.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Mapping
from datetime import UTC, datetime
from itertools import accumulate
from operator import attrgetter
from typing import Any, Final, NamedTuple

from raftq.base.endings import FILTERED
from raftq.base.limits import SECOND
from raftq.past.log_events import IMPORTED, KINDS, LogEvent

_HOUR_SECONDS: Final = 3600
_HOUR: Final = _HOUR_SECONDS * SECOND
_PERCENTILES: Final = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "max": 1.0}
_SIGNIFICANT_BITS: Final = 8
"""Times are rounded down to this precision, which is within 1%."""
_COARSEN_EVERY_RANGES: Final = 8192
"""A partition's publishes are coarsened whenever their number passes a multiple of this."""

_start_of: Final = attrgetter("start")
_stop_of: Final = attrgetter("stop")


class _TimedRange(NamedTuple):
    """The offsets [start, stop), and the log time at which they were published or delivered."""

    start: int
    stop: int
    time: int


class HourlyActivity:
    """The activity in one interval of a group's log, or in several that were merged."""

    def __init__(self) -> None:
        self.counts = defaultdict[tuple[int, int], Counter[str]](Counter)
        """By queue and hour, the number of messages for each kind of event."""
        self.waits = defaultdict[tuple[int, int], Counter[int]](Counter)
        """By queue and hour of delivery, the number of messages for each rounded wait in microseconds."""
        self.since = 0
        """The log time (an entry's timestamp, in microseconds) at which the interval begins."""
        self.publishes = defaultdict[tuple[int, int], list[_TimedRange]](list)
        """By queue and partition, in the order of offsets."""
        self.waiting: Mapping[tuple[int, int], int] = {}
        """By queue and partition, the first offset that may still be delivered."""
        self.unpaired = defaultdict[tuple[int, int, str | None], list[_TimedRange]](list)
        """By queue, partition and subscription, the first deliveries of messages from before `since`."""

    def add(self, event: LogEvent) -> None:
        kind = event.event
        if kind == IMPORTED and event.published_at:
            # The partition has moved here, and the message has waited since its publish in the other group.
            publishes = self.publishes[event.queue, event.partition]
            _remove_from(publishes, event.offset)
            _extend(publishes, _TimedRange(event.offset, event.stop, event.published_at))
        # A subscription filter's normal work would hide the discards that matter.
        if kind not in KINDS or (kind == "discarded" and event.reason == FILTERED):
            return
        counts = self.counts[event.queue, event.log_time // _HOUR]
        counts[kind] += event.count
        if kind == "published":
            self._add_publish(event)
        elif kind == "delivered" and event.delivery_count == 1:
            self._add_first_delivery(event)
        elif kind == "delivered":
            counts["redelivered"] += event.count

    def _add_publish(self, event: LogEvent) -> None:
        # This is `_extend` with no `least_wait`. It runs for every batch, so it builds only one record.
        publishes = self.publishes[event.queue, event.partition]
        start = event.offset
        stop = start + event.count
        if publishes and publishes[-1].stop == start and publishes[-1].time == event.log_time:
            start = publishes.pop().start
        publishes.append(_TimedRange(start, stop, event.log_time))

    def _add_first_delivery(self, event: LogEvent) -> None:
        if event.published_at is not None:
            self._count_wait(event.queue, event.published_at, event.log_time, event.count)
            return
        delivered = _TimedRange(event.offset, event.stop, event.log_time)
        unpaired_stop = self._pair(event.queue, event.partition, delivered)
        if delivered.start < unpaired_stop:
            _extend(
                self.unpaired[event.queue, event.partition, event.subscription],
                _TimedRange(delivered.start, unpaired_stop, delivered.time),
                least_wait=delivered.time - self.since,
            )

    def _pair(self, queue: int, partition: int, delivered: _TimedRange) -> int:
        """Count the waits of the delivered messages whose publishes are known.

        Returns the end of the delivery's other offsets, which lie below all known publishes.
        """
        publishes = self.publishes.get((queue, partition))
        if not publishes:
            return delivered.stop
        first = bisect_right(publishes, delivered.start, key=_stop_of)
        stop = bisect_left(publishes, delivered.stop, key=_start_of)
        for published in publishes[first:stop]:
            count = min(published.stop, delivered.stop) - max(published.start, delivered.start)
            self._count_wait(queue, published.time, delivered.time, count)
        return min(publishes[0].start, delivered.stop)

    def _count_wait(self, queue: int, published_at: int, delivered_at: int, count: int) -> None:
        wait = max(delivered_at - published_at, 0)
        dropped_bits = max(wait.bit_length() - _SIGNIFICANT_BITS, 0)
        rounded = (wait >> dropped_bits) << dropped_bits
        self.waits[queue, delivered_at // _HOUR][rounded] += count

    def finish(self, until: int, waiting: Mapping[tuple[int, int], int]) -> None:
        """End an interval at the log time `until`, and keep only the publishes that a later one may need."""
        self._keep_only(waiting)
        for partition, publishes in self.publishes.items():
            self.publishes[partition] = _coarsened(publishes, until)

    def _keep_only(self, waiting: Mapping[tuple[int, int], int]) -> None:
        self.waiting = waiting
        for partition, publishes in list(self.publishes.items()):
            if partition in waiting:
                del publishes[: bisect_right(publishes, waiting[partition], key=_stop_of)]
            else:
                del self.publishes[partition]

    def merge(self, later: "HourlyActivity") -> None:
        """Include the next interval of the same group."""
        self.add_totals(later)
        for (queue, number, _), deliveries in later.unpaired.items():
            for delivered in deliveries:
                self._pair(queue, number, delivered)
        for partition, added in later.publishes.items():
            publishes = self.publishes[partition]
            if not added:
                continue
            _remove_from(publishes, added[0].start)
            # Coarsening at every merge would take quadratic time in a long backlog.
            if len(publishes) % _COARSEN_EVERY_RANGES + len(added) >= _COARSEN_EVERY_RANGES:
                publishes[:] = _coarsened(publishes, added[-1].time)
            publishes += added
        self._keep_only(later.waiting)

    def add_totals(self, other: "HourlyActivity") -> None:
        """Include the counts and waits of any other activity, such as another group's."""
        for queue_and_hour, counts in other.counts.items():
            self.counts[queue_and_hour].update(counts)
            self.waits[queue_and_hour].update(other.waits.get(queue_and_hour, {}))

    def plain(self) -> list[Any]:
        """The activity as values that CBOR can encode."""
        return [self.counts, self.waits, self.publishes, self.unpaired, self.waiting]

    @classmethod
    def from_plain(cls, values: list[Any]) -> "HourlyActivity":
        counts, waits, publishes, unpaired, waiting = values
        activity = cls()
        activity.waiting = waiting
        for key, by_kind in counts.items():
            activity.counts[key] = Counter(by_kind)
        for key, by_wait in waits.items():
            activity.waits[key] = Counter(by_wait)
        for key, ranges in publishes.items():
            activity.publishes[key] = list(map(_TimedRange._make, ranges))
        for key, ranges in unpaired.items():
            activity.unpaired[key] = list(map(_TimedRange._make, ranges))
        return activity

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


def _remove_from(publishes: list[_TimedRange], offset: int) -> None:
    """Remove the offsets from `offset` on, so that they are not counted twice.

    A partition that returns to a group, or an import that starts again, stores its offsets again.
    """
    del publishes[bisect_left(publishes, offset, key=_start_of) :]
    if publishes and publishes[-1].stop > offset:
        publishes[-1] = publishes[-1]._replace(stop=offset)


def _coarsened(publishes: list[_TimedRange], until: int) -> list[_TimedRange]:
    """The same offsets in fewer ranges, given that they wait at least until the log time `until`."""
    coarse: list[_TimedRange] = []
    for published in publishes:
        _extend(coarse, published, least_wait=until - published.time)
    return coarse


def _extend(ranges: list[_TimedRange], new: _TimedRange, least_wait: int = 0) -> None:
    """Append a range, or widen the last one if their times differ too little to change such a wait."""
    if ranges:
        last = ranges[-1]
        is_close = abs(new.time - last.time) <= least_wait >> _SIGNIFICANT_BITS
        is_same_hour = last.time // _HOUR == new.time // _HOUR
        if last.stop == new.start and is_close and is_same_hour:
            ranges[-1] = _TimedRange(last.start, new.stop, last.time)
            return
    ranges.append(new)


def _percentiles_ms(waits: Counter[int]) -> dict[str, float] | None:
    if not waits:
        return None
    ascending = sorted(waits)
    messages_up_to = list(accumulate(waits[wait] for wait in ascending))
    total = messages_up_to[-1]
    return {name: ascending[bisect_left(messages_up_to, share * total)] / 1000 for name, share in _PERCENTILES.items()}
