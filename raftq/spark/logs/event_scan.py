"""Computes the Spark table `events`: each send, delivery, ack and so on, from a replay of a Raft log.

The log stores only commands, so the events come from applying them to a state machine. That must happen in
order, so each interval is one task. The audits and the analysis use the same functions to replay.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np
import pyarrow as pa

from raftq.broker.queue.machine import QueueMachine
from raftq.errors import Corrupted
from raftq.log.log_replay import AppliedCommand, Replay
from raftq.log.raft.entry import Entry
from raftq.past import log_events
from raftq.past.log_events import KINDS, LogEvent, events_of_steps
from raftq.spark.logs.log_rows import entry_rows
from raftq.spark.logs.read_plan import SegmentChunk
from raftq.spark.time_span import ALL_TIME, TimeSpan

_ROWS_AT_ONCE: Final = 20_000


def steps_of(replay: Replay[QueueMachine], entries: Iterable[Entry], through: int = 0) -> Iterator[AppliedCommand]:
    """Apply entries, and yield each command with its result.

    Raises: Corrupted if an entry cannot be applied, or the entries end before the index `through`.
    """
    try:
        for entry in entries:
            yield from replay.steps(entry)
    except AssertionError as error:
        raise Corrupted(f"entry {replay.index + 1} cannot be applied: {error}") from error
    if replay.index < through:
        raise Corrupted(f"entry {replay.index + 1} is missing or damaged")


def apply(replay: Replay[QueueMachine], entry: Entry) -> None:
    """Apply one entry. Raises: Corrupted if it cannot be applied."""
    for _ in steps_of(replay, [entry]):
        pass


def intact_entries(chunks: Iterable[SegmentChunk]) -> Iterator[Entry]:
    for chunk in chunks:
        for row in entry_rows(chunk):
            if row.found is None or row.chain_ok is False:
                raise Corrupted(f"entry {row.index} on {chunk.node} is damaged")
            yield row.found.entry


@dataclass(frozen=True)
class EventScan:
    """Turns a group's events into Arrow record batches: a row per message, or per range."""

    schema: pa.Schema
    fails: bool
    """Whether damage raises. Otherwise it gives a row with an `error`."""
    ranges: bool
    queues: frozenset[int] | None
    partitions: frozenset[int] | None
    names: Mapping[int, str]
    span: TimeSpan = ALL_TIME

    def convert(self, events: Iterable[LogEvent], *, group: int, mark: int) -> Iterator[pa.RecordBatch]:
        """The rows of the selected events. `mark` is the group's highest recorded commit index.

        Raises: Corrupted, if `events` raises it and `fails` is set.
        """
        waiting: list[LogEvent] = []
        rows, problem = 0, None
        try:
            for event in self._selected(events):
                waiting.append(event)
                rows += 1 if self.ranges else event.count
                if rows >= _ROWS_AT_ONCE:
                    yield self._batch(waiting, group, mark)
                    waiting, rows = [], 0
        except Corrupted as error:
            if self.fails:
                raise Corrupted(f"group {group}: {error}") from error
            problem = {"group": group, "error": str(error)}
        if waiting:
            yield self._batch(waiting, group, mark)
        if problem:
            yield pa.RecordBatch.from_pylist([problem], self.schema)

    def events_of(self, replay: Replay[QueueMachine], steps: Iterable[AppliedCommand]) -> Iterator[LogEvent]:
        """The events that the schema needs. Only `due_at` splits a range by its due times."""
        events = events_of_steps(replay, steps)
        if "due_at" in self.schema.names:
            return log_events.with_due_times(replay.machine, events)
        return events

    def _selected(self, found: Iterable[LogEvent]) -> Iterator[LogEvent]:
        is_bounded = self.span.is_bounded
        for event in found:
            if (
                event.event not in KINDS
                or (self.queues is not None and event.queue not in self.queues)
                or (self.partitions is not None and event.partition not in self.partitions)
                or (is_bounded and not self.span.includes(event.log_time))
            ):
                continue
            if self.ranges or event.count <= _ROWS_AT_ONCE:
                yield event
            else:
                for start in range(event.offset, event.stop, _ROWS_AT_ONCE):
                    yield event._replace(offset=start, count=min(_ROWS_AT_ONCE, event.stop - start))

    def _batch(self, found: list[LogEvent], group: int, mark: int) -> pa.RecordBatch:
        values = {
            **dict(zip(LogEvent._fields, zip(*found, strict=True), strict=True)),
            "group": [group] * len(found),
            "queue_name": [self.names.get(event.queue) for event in found],
            "marked": [event.index <= mark for event in found],
            "error": [None] * len(found),
        }
        arrays = {field.name: pa.array(values[field.name], field.type) for field in self.schema}
        if not self.ranges:
            counts = np.array(values["count"])
            source = np.repeat(np.arange(len(found)), counts)
            arrays = {name: column.take(source) for name, column in arrays.items()}
            shift = np.array(values["offset"]) - (counts.cumsum() - counts)
            arrays["offset"] = pa.array(shift[source] + np.arange(len(source)))
            arrays["count"] = pa.repeat(1, len(source))
        return pa.record_batch([arrays[name] for name in self.schema.names], schema=self.schema)
