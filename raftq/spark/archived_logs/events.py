"""Replays one part of a log archive into events (sends, deliveries, acks and so on), for the table `events`.

A part is a snapshot of a Raft group and the entries after it, and is one Spark task. All parts together give
each event of the log once. A replay begins with the deliveries that are open in its snapshot. An earlier part
has shown those already, so they are left out, unless they were made before the archive's beginning or in a gap.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import pyarrow as pa

from raftq.archive.reader import read_chain
from raftq.errors import Corrupted
from raftq.past.events import LogEvent
from raftq.spark.archived_logs.parts import IntervalPart, PartKey, parts_of
from raftq.spark.archived_logs.publish_times import EarlierPublishes
from raftq.spark.logs.events import EventScan

_PARTS_CARRIED: Final = 2
"""A task that looks further back reads the archive's metadata. If each carried all earlier parts, the size
of the plan would grow with the square of their number."""


class PartReplay(NamedTuple):
    """The work of one task. It is picklable."""

    part: IntervalPart
    preceding: Sequence[IntervalPart]
    """The parts just before it, oldest first."""
    has_older_parts: bool
    continues: bool
    """Whether another task reads the entries up to this part's start."""

    def read(self, scan: EventScan) -> Iterator[pa.RecordBatch]:
        """The rows of the part's events.

        Raises: Corrupted if the scan fails on errors; InvalidArgument if this process cannot see the archive.
        """
        return scan.convert(self._events(scan), group=self.part.group, mark=self.part.last)

    def _events(self, scan: EventScan) -> Iterator[LogEvent]:
        try:
            yield from self._with_publish_times(scan, self._own_events(scan))
        except Corrupted as error:
            raise self.part.as_gap(error) from error

    def _own_events(self, scan: EventScan) -> Iterator[LogEvent]:
        """The events that no other task gives."""
        start_index = self.part.start.index
        for event in scan.events_of(*self.part.replay()):
            is_from_snapshot = event.index == start_index
            if is_from_snapshot and self.continues:
                continue
            if not (is_from_snapshot and self._was_shown_before_gap(event)):
                yield event

    def _with_publish_times(self, scan: EventScan, events: Iterable[LogEvent]) -> Iterable[LogEvent]:
        publishes = EarlierPublishes(self._earlier_parts(), scan.queues)
        # A range ends where the time of publish changes, even if that column is not read.
        if scan.ranges or "published_at" in scan.schema.names:
            return publishes.date_all(events)
        return events

    def _was_shown_before_gap(self, event: LogEvent) -> bool:
        """Whether an event from the part's snapshot is a delivery that an earlier part has."""
        if event.event != "delivered" or not self.preceding:
            return False
        return event.log_time <= self.preceding[-1].interval.end.log_time

    def _earlier_parts(self) -> Iterator[IntervalPart]:
        """All the group's parts before this one, newest first."""
        yield from reversed(self.preceding)
        if not self.has_older_parts:
            return
        repository = self.part.repository
        log = read_chain(repository).contents().logs.get(self.part.interval.group)
        if log is None:
            return
        # A fork of the log, as by a restore, that was archived after the planning must not cut these parts.
        own_number = self.part.interval.number
        intervals = [interval for interval in log.intervals if interval.number <= own_number]
        oldest_carried = self.preceding[0].interval.number
        for part in reversed(parts_of(repository, intervals)):
            if part.interval.number < oldest_carried and not part.is_lost:
                yield part


def replays_of(parts: Sequence[IntervalPart], selected: Collection[PartKey]) -> Iterator[PartReplay]:
    """The tasks for the selected ones of a group's parts."""
    for position, part in enumerate(parts):
        if part.key not in selected:
            continue
        first_carried = max(position - _PARTS_CARRIED, 0)
        preceding = parts[first_carried:position]
        previous = preceding[-1] if preceding else None
        continues = previous is not None and previous.key in selected and previous.last == part.start.index
        has_entries = part.last > part.start.index
        if has_entries or not continues:
            yield PartReplay(part, preceding, has_older_parts=first_carried > 0, continues=continues)
