"""Works out when a batch's messages are due, expire or are late, from the batch and its queue's options.

All results are log times, which the leader stamps on each entry.
"""

from collections.abc import Iterable
from itertools import groupby
from typing import Final, NamedTuple

from raftq.base.batch import KEEPS_AGE, Buffer, Header, column
from raftq.base.limits import DELAY_US_MAX
from raftq.broker.queue.config import BY_TIME, QueueConfig
from raftq.log.machine import ClockLead

NEVER: Final = 1 << 62

TimedRun = tuple[int, int, int]
"""The positions [start, stop) in a batch, and their time."""


class StoredBatch(NamedTuple):
    """A batch, and when it was stored. `lead` is how far log time was then ahead of the wall clock."""

    header: Header
    body: Buffer
    now: int
    lead: ClockLead

    def dues(self, config: QueueConfig) -> list[TimedRun]:
        """When the messages may first be delivered; 0 is at once."""
        if config.ordering == BY_TIME:
            window = config.reorder_window_us
            return _runs(min(time, self.now + window) + window for time in self.timestamps())
        delay = self.header.delay or config.delay_us
        usual = self.now + delay if delay else 0
        dues = column(self.body, self.header, "due")
        if dues is None:
            return [(0, self.header.count, usual)]
        return _runs(self._log_time(due) or usual for due in dues)

    def late(self, config: QueueConfig) -> list[int]:
        """The positions of the messages that missed the window of a queue that is ordered by time."""
        if config.ordering != BY_TIME:
            return []
        oldest = self.now - config.reorder_window_us
        return [position for position, time in enumerate(self.timestamps()) if time < oldest]

    def own_expiries(self, config: QueueConfig) -> list[TimedRun]:
        """When the messages expire by their own time to live or their batch's; NEVER if they have none."""
        ttl = 0 if self._keeps_age(config) else self.header.ttl
        usual = self.now + ttl if ttl else NEVER
        ends = column(self.body, self.header, "expire")
        if ends is None:
            return [(0, self.header.count, usual)]
        return _runs(min(self._log_time(end) or NEVER, usual) for end in ends)

    def expiries(self, config: QueueConfig) -> list[TimedRun]:
        """When the messages expire, by their own time to live or the queue's."""
        own = self.own_expiries(config)
        ttl = config.message_ttl_us
        if not ttl:
            return own
        dues = column(self.body, self.header, "due") if self._keeps_age(config) else None
        if dues is None:
            return [(start, stop, min(time, self.now + ttl)) for start, stop, time in own]
        arrivals = [min(self._log_time(due) or self.now, self.now) for due in dues]
        return _runs(min(time, arrival + ttl) for start, stop, time in own for arrival in arrivals[start:stop])

    def _keeps_age(self, config: QueueConfig) -> bool:
        """Whether these are forwarded dead letters, whose retention in an SQS queue counts from their `due`."""
        return config.is_sqs and self.header.ttl == KEEPS_AGE

    def timestamps(self) -> list[int]:
        """The times that the producer gave the messages, in log time."""
        header = self.header
        walls = column(self.body, header, "time") or [header.base_time] * header.count
        return [self.lead.log_time_of(wall) for wall in walls]

    def _log_time(self, value: int) -> int:
        """Convert a duration or a wall time. 0 is none, and stays 0."""
        if value <= DELAY_US_MAX:
            return self.now + value if value > 0 else value
        by_producer = self.now + value - self.header.base_time
        return min(self.lead.log_time_of(value), max(by_producer, value))


def each_time(runs: Iterable[TimedRun]) -> list[int]:
    """The time of each message."""
    return [time for start, stop, time in runs for _ in range(start, stop)]


def _runs(times: Iterable[int]) -> list[TimedRun]:
    runs = []
    start = 0
    for time, equal in groupby(times):
        stop = start + len(list(equal))
        runs.append((start, stop, time))
        start = stop
    return runs
