"""Collects from a log archive which messages were discarded as duplicates, so that `raftq replay` does too.

The archive stores each Raft group's log as intervals: a snapshot and the entries after it.

A group's state has that record only for messages whose entries are not truncated. The last state of a month
would thus know only its last hours, so earlier states are consulted too, newest first:

1. An interval whose messages a later state has covered needs nothing.
2. Otherwise the snapshot at its end is read.
3. If a truncation within the interval covers some of its messages, the interval is replayed. That is
   done only for a queue that deduplicates.

A queue whose options never changed needs a record only at the start, where the first use of a dedup id may be
unknown. After that, `raftq replay` gets the same result from the queue's `dedup_window`.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

from raftq.archive.format import OffsetRange
from raftq.broker.queue.commands import layout
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import Corrupted
from raftq.log.raft.entry import COMMANDS, Entry, commands
from raftq.past.events import partitions_in_service
from raftq.spark.archived_logs.parts import IntervalPart, with_indexed_offsets
from raftq.spark.archived_logs.selection import ArchivedLogs
from raftq.spark.pipeline.recordings.duplicate_records import DuplicateRecord, read_machine

_FORGETTING: Final = frozenset((layout.RELEASE_HISTORY, layout.RELEASE_PAST, layout.DROP, layout.MOVE))
"""The kinds of command after which a group can lack a record that it had."""

Records = dict[tuple[int, int], DuplicateRecord]
"""By queue id and partition."""


def read_duplicate_records(
    logs: ArchivedLogs, parts: Mapping[int, Sequence[IntervalPart]], queues: Collection[int]
) -> Records:
    """The records of these queues for the messages in these parts. Damage leaves some messages unknown."""
    collector = _DuplicateCollector(logs)
    for group, selected in parts.items():
        hosted = [queue for queue in queues if group in logs.catalog.groups_of(queue)]
        by_start = {int(part.start.index): part for part in logs.parts.get(group, ())}
        needed = {part.key: set(_needing_records(logs, hosted, part, selected[0])) for part in selected}
        newest_first = [part for part in reversed(selected) if needed[part.key]]
        for part, ranges in with_indexed_offsets(newest_first):
            with suppress(Corrupted):
                collector.cover(part, ranges, needed[part.key], following=by_start.get(part.last))
    return collector.records


def _needing_records(
    logs: ArchivedLogs, queues: Sequence[int], part: IntervalPart, first: IntervalPart
) -> Iterator[int]:
    for queue_id in queues:
        queue = logs.catalog.queues[queue_id]
        window_micros = queue.config.get("dedup_window_us", 0)
        is_at_start = part.interval.since <= first.interval.end.log_time + window_micros
        if queue.version > 1 or (window_micros and is_at_start):
            yield queue_id


class _DuplicateCollector:
    def __init__(self, logs: ArchivedLogs) -> None:
        self.records: Records = {}
        self._deduplicating = {
            queue_id for queue_id, queue in logs.catalog.queues.items() if queue.config.get("dedup_window_us")
        }
        """The queues that have a `dedup_window` now, or had one in a state that was read."""

    def cover(
        self,
        part: IntervalPart,
        ranges: Sequence[OffsetRange] | None,
        queues: set[int],
        *,
        following: IntervalPart | None,
    ) -> None:
        """Add the records of one part's messages. Raises: Corrupted."""
        if not self._lacking(ranges, queues):
            return
        if following is not None:
            self._add(following.begin_replay().machine, queues)
            if self._deduplicating.isdisjoint(self._lacking(ranges, queues)):
                return
        replay = part.begin_replay()
        for entry in part.entries():
            if _may_forget(entry):
                self._add(replay.machine, queues)
            replay.apply(entry)
        self._add(replay.machine, queues)

    def _lacking(self, ranges: Sequence[OffsetRange] | None, queues: set[int]) -> set[int]:
        """Those of the queues that may have messages without a record in these ranges."""
        if ranges is None:
            return queues
        return {stored.queue for stored in ranges if not self._is_known(stored)} & queues

    def _is_known(self, stored: OffsetRange) -> bool:
        record = self.records.get((stored.queue, stored.partition))
        if record is None:
            return False
        return any(start <= stored.start and stored.stop <= stop for start, stop in record.known)

    def _add(self, machine: QueueMachine, queues: set[int]) -> None:
        for partition in partitions_in_service(machine):
            if partition.queue not in queues:
                continue
            if partition.config.dedup_window_us:
                self._deduplicating.add(partition.queue)
            key = (partition.queue, partition.number)
            record = read_machine(machine, partition.queue, partition.number)
            self.records[key] = record.merged(self.records.get(key, record))


def _may_forget(entry: Entry) -> bool:
    if entry.kind != COMMANDS:
        return False
    return any(header and header[0] in _FORGETTING for header, _body in commands(entry))
