"""The `LogSource` of a log archive. Each task reads one interval, less any entries that the cluster has lost.

A task carries the names of its interval's files. Of the entries, it carries only the newest few, which a running
archiver has not stored as files yet.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Final

from raftq.broker.queue.commands import layout
from raftq.broker.queue.machine import QueueMachine
from raftq.client.reading.absent import NOTHING_ABSENT
from raftq.errors import Corrupted
from raftq.log.raft.entry import commands
from raftq.spark.archived_logs.copies import find_archived_copies, imports_in
from raftq.spark.archived_logs.events import replays_of
from raftq.spark.archived_logs.names import names_for_tasks
from raftq.spark.archived_logs.parts import IntervalPart, PartKey, with_indexed_offsets
from raftq.spark.archived_logs.selection import ArchivedLogs, with_batches_of
from raftq.spark.logs.events import EventScan
from raftq.spark.logs.plan import ArchivedChunk
from raftq.spark.logs.skipped import AbsentInLogs, jumps_in
from raftq.spark.logs.source import BatchCopies, BatchPortion, TableTask
from raftq.spark.time_span import TimeSpan

_DROP: Final = bytes([layout.DROP])


class ArchiveSource:
    """What an archive has of some queues in a span of time, and the `gaps` in that. None selects all."""

    def __init__(
        self,
        logs: ArchivedLogs,
        queues: frozenset[int] | None,
        span: TimeSpan,
        *,
        groups: Collection[int] | None = None,
        partitions: Collection[int] | None = None,
    ) -> None:
        self.logs = logs
        self.catalog = logs.catalog
        self.queues = queues
        self._span = span
        self._partitions = partitions
        self._selected, self.gaps = logs.select(queues, span, groups)

    @cached_property
    def copies(self) -> BatchCopies:
        return find_archived_copies(self.logs, self._selected.keys(), self.queues, self._span)

    @cached_property
    def parts_with_batches(self) -> dict[int, list[IntervalPart]]:
        """By group, the parts that may have selected batches.

        A copy has the time of its original, so a part after the span can hold messages of the span.
        """
        by_group = {}
        for group, selected in self._selected.items():
            keys = {part.key for part in selected}
            parts = [
                part
                for part in self.logs.parts.get(group, ())
                if part.key in keys or imports_in(part, self.copies).passed_over
            ]
            by_group[group] = with_batches_of(parts, self.queues, self._partitions)
        return by_group

    def jumps(self, queues: Collection[int]) -> AbsentInLogs:
        """The jumps of these queues, as of the archive's end or of their last batches before a deletion."""
        found: AbsentInLogs = {}
        for group, parts in self.logs.parts.items():
            hosted = {queue for queue in queues if group in self.catalog.groups_of(queue)}
            partitions = [(queue, n) for queue in hosted for n in range(len(self.catalog.queues[queue].groups))]
            wanted = {part.key for part in parts[-2:] if hosted}  # The newest may be damaged.
            if deleted := hosted & self.catalog.deleted_at.keys():
                wanted |= _with_last_batches(parts, deleted)
            for part in (part for part in parts if part.key in wanted):
                for key, absent in jumps_in(_states(part), partitions).items():
                    found[key] = absent | found.get(key, NOTHING_ABSENT)
        return found

    def parts_from_start(self, group: int) -> list[IntervalPart]:
        """A group's parts from the start of the span to the archive's end."""
        since = self._span.since or 0
        return [part for part in self.logs.parts.get(group, ()) if part.interval.end.log_time >= since]

    def names(self) -> Mapping[int, str]:
        return names_for_tasks(self.logs.repository, self.catalog.names, self.queues)

    def intervals(self) -> dict[int, list[IntervalPart]]:
        return self._selected

    def event_tasks(self, scan: EventScan) -> Iterator[TableTask]:
        for group, selected in self._selected.items():
            keys = {part.key for part in selected}
            for replay in replays_of(self.logs.parts.get(group, []), keys):
                yield partial(replay.read, scan)

    def chunks(self, group: int) -> list[ArchivedChunk]:
        return [part.chunk() for part in self.parts_with_batches.get(group, ())]

    def portions(self) -> Iterator[BatchPortion]:
        for parts in self.parts_with_batches.values():
            for part in parts:
                choice = imports_in(part, self.copies)
                yield BatchPortion([part.chunk()], choice, self.copies.absent)


def _with_last_batches(parts: Sequence[IntervalPart], queues: Collection[int]) -> set[PartKey]:
    """The parts that have the last batch of one of these queues' partitions, as far as they are indexed."""
    last = {
        (stored.queue, stored.partition): part.key
        for part, ranges in with_indexed_offsets(parts)
        for stored in ranges or ()
        if stored.queue in queues
    }
    return set(last.values())


def _states(part: IntervalPart) -> Iterator[QueueMachine]:
    """Yield the state before each entry that deletes a partition, and the last. The object is reused."""
    with suppress(Corrupted):  # The read that follows reports the damage.
        replay = part.begin_replay()
        for entry in part.entries():
            if any(header[:1] == _DROP for header, _body in commands(entry)):
                yield replay.machine
            replay.apply(entry)
        yield replay.machine
