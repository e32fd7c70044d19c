"""Adds due times and backlogs to the events of a log's replay, so that `raftq analyze` can measure waits.

`with_due_times` fills in `due_at`. An analysis also records the kinds of event that are defined here, so
that the events of one message in one subscription tell each change of its state:

    WAITING -> delivered -> nacked -> delivered -> acked
    BACKLOG -> REMOVED

BACKLOG, HELD (in flight) and the deliveries that are open at the start restate what a snapshot or a partition's
move says. They repeat an earlier event if the reader has the log before them, and stand in for it if not.

The events that `with_due_times` takes must be lazy, because it reads the state machine between them.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from raftq.base.ids import PartitionNumber, QueueId
from raftq.broker.queue.administration.queries import DELAYED, READY, standings
from raftq.broker.queue.journal import DEPARTED, REMOVED, WAITING, MessageChange
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.log.log_replay import Replay
from raftq.past.events import HELD, LogEvent, partition_event, partitions_in_service
from raftq.past.moves import state_of

BACKLOG: Final = "backlog"
"""The messages were already waiting. A state does not say since when a message has been ready."""
BEGAN: Final = "began"
"""The replay begins here, and the entries before it may be unknown. It concerns no partition."""
ENDED: Final = "ended"
"""The replay ends here. It concerns no partition."""
FILTER: Final = "filter"
"""From here on, the subscription has the filter in `reason` in this partition; "" is none. It concerns no offset."""

MARKERS: Final = frozenset((BEGAN, ENDED))
KINDS: Final = frozenset((WAITING, BACKLOG, HELD, REMOVED, DEPARTED, FILTER))
"""The kinds of event that concern a partition, and that the table `events` does not have."""

_BY_SCHEDULE: Final = frozenset(("published", "redriven"))
"""These events make messages ready at once, unless their partition's schedule delays them."""


def with_due_times(machine: QueueMachine, events: Iterable[LogEvent]) -> Iterator[LogEvent]:
    """The events with `due_at`, split where their messages are due at different times."""
    for event in events:
        if event.event in _BY_SCHEDULE:
            yield from _by_due_time(event, partition_of(machine, event))
        else:
            yield event


def opening(replay: Replay[QueueMachine]) -> Iterator[LogEvent]:
    """The events that come first in a replay that does not continue another."""
    yield marker(BEGAN, replay)
    for partition in partitions_in_service(replay.machine):
        yield from backlog(partition, index=replay.index, log_time=replay.log_time)


def partition_of(machine: QueueMachine, event: LogEvent | MessageChange) -> Partition:
    partition = state_of(machine, QueueId(event.queue), PartitionNumber(event.partition))
    assert partition is not None, "no command both makes messages wait and deletes their partition"
    return partition


def _by_due_time(event: LogEvent, partition: Partition) -> Iterator[LogEvent]:
    for start, stop, due in due_times(partition, event.offset, event.stop, event.log_time):
        yield event._replace(offset=start, count=stop - start, due_at=due)


def due_times(partition: Partition, start: int, end: int, now: int) -> Iterator[tuple[int, int, int]]:
    """Split a range of offsets by when they are ready: the start, stop and time of each piece."""
    for due, low, high in partition.timers.scheduled.overlapping(start, end):
        if start < low:
            yield start, low, now
            start = low
        stop = min(high, end)
        yield start, stop, max(due, now)
        start = stop
    if start < end:
        yield start, end, now


def backlog(partition: Partition, *, index: int, log_time: int) -> Iterator[LogEvent]:
    template = partition_event(BACKLOG, partition, index=index, log_time=log_time)
    for name, ranges in standings(partition).items():
        for standing in ranges:
            if standing.state in {READY, DELAYED}:
                yield template._replace(
                    offset=standing.start,
                    count=standing.stop - standing.start,
                    subscription=name,
                    delivery_count=standing.delivery_count or None,
                    due_at=standing.until if standing.state == DELAYED else None,
                )


def marker(kind: str, replay: Replay[QueueMachine]) -> LogEvent:
    return LogEvent(kind, queue=0, partition=0, offset=0, count=0, index=replay.index, log_time=replay.log_time)
