"""Checks the entries and batches in one interval of a Raft log, and joins the summaries of successive intervals.

An interval is a range of consecutive entries. This module runs the audits `integrity` and `offsets`, and
finds the producers that `sequence_audit` must read again. Each applies one rule, first to the batches of an
interval and then to the summaries of successive intervals, so a boundary hides nothing.
"""

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from raftq.base.ids import METADATA_GROUP
from raftq.broker.queue.commands.move_commands import LOAD, VERIFY
from raftq.broker.queue.structures.ranges import union
from raftq.errors import RaftqError
from raftq.log.raft.entry import Entry, commands
from raftq.past.partition_routes import steps_in
from raftq.spark.audit_report import Scope
from raftq.spark.audits import integrity, offset_audit, sequence_audit
from raftq.spark.audits.integrity import DecodedBatch, ReadEntry
from raftq.spark.audits.tally import FindingTally
from raftq.spark.batch_arrays import signed
from raftq.spark.logs.batch_copies import CopyChoice
from raftq.spark.logs.log_rows import KINDS


class StateLoad(NamedTuple):
    """An entry in which a group loaded or verified the state of a partition that moved to it.

    A send that is retried after the move is acknowledged with such an entry, which holds no batch of it.
    """

    queue: int
    partition: int
    index: int  # type: ignore[assignment]  # Shadows tuple.index.
    chain: bytes


@dataclass
class StoredSummary:
    """What one or more intervals store. Its size grows with the partitions and producers, not the entries.

    A log archive saves it under these field names.
    """

    group: int
    tally: FindingTally = field(default_factory=FindingTally)
    held: list[tuple[int, int]] = field(default_factory=list)
    """The ranges [start, stop) of the indexes whose entries could be read."""
    spans: offset_audit.Spans = field(default_factory=dict)
    """The range of offsets in each series of batches that must be consecutive."""
    floors: list[offset_audit.LoggedFloor] = field(default_factory=list)
    ends: offset_audit.Ends = field(default_factory=dict)
    """By queue and partition, the offset after the highest stored one."""
    numbers: dict[sequence_audit.PartitionProducer, sequence_audit.SequenceBounds] = field(default_factory=dict)
    """The first and last sequence numbers of each producer."""
    loads: list[StateLoad] = field(default_factory=list)
    recoveries: list[int] = field(default_factory=list)
    """The indexes of forced recoveries."""
    messages: Counter[int] = field(default_factory=Counter)
    """By queue. Each message counts once here, however many copies moves have made of it."""
    copies: Counter[int] = field(default_factory=Counter)
    """Every stored copy of a message counts here."""

    def messages_in(self, scope: Scope) -> int:
        return sum(count for queue, count in self.messages.items() if scope.has_queue(queue))

    def copies_in(self, scope: Scope) -> int:
        return sum(count for queue, count in self.copies.items() if scope.has_queue(queue))

    def append(self, later: "StoredSummary") -> None:
        """Check the boundary with a later interval, and include that interval.

        After a gap the caller must clear `spans` first, or the gap's offsets are reported as missing.
        """
        self.tally.merge(later.tally)
        self.floors += later.floors
        for series, span in later.spans.items():
            offset_audit.extend(self.group, self.spans, series, span, self.tally, floors=self.floors)
        offset_audit.raise_ends(self.ends, later.ends.items())
        for producer, numbers in later.numbers.items():
            sequence_audit.extend(self.numbers, producer, numbers)
        self.held = list(union(self.held + later.held))
        self.loads += later.loads
        self.recoveries += later.recoveries
        self.messages.update(later.messages)
        self.copies.update(later.copies)

    def plain(self) -> dict[str, Any]:
        """The summary as values that CBOR can encode."""
        return vars(self) | {"tally": self.tally.plain()}

    @classmethod
    def from_plain(cls, values: dict[str, Any]) -> "StoredSummary":
        records: dict[str, Any] = {
            "tally": FindingTally.from_plain(values["tally"]),
            "held": [(start, stop) for start, stop in values["held"]],
            "spans": {
                offset_audit.OffsetSeries._make(series): offset_audit.BatchSpan._make(span)
                for series, span in values["spans"].items()
            },
            "floors": [
                offset_audit.LoggedFloor(entry, floor, partition and tuple(partition))
                for entry, floor, partition in values["floors"]
            ],
            "numbers": {
                sequence_audit.PartitionProducer._make(producer): sequence_audit.SequenceBounds._make(numbers)
                for producer, numbers in values["numbers"].items()
            },
            "loads": [StateLoad._make(load) for load in values["loads"]],
            "messages": Counter(values["messages"]),
            "copies": Counter(values["copies"]),
        }
        return cls(**(values | records))


class StoredCheck:
    """Takes the entries of an interval in order, and makes their summary.

    A partition's move to another group copies its batches, and `choice` says which copy counts. Without
    `has_moves`, the entries are not searched for the commands of moves, which saves time.
    """

    def __init__(self, group: int, choice: CopyChoice, *, has_moves: bool = True) -> None:
        self._summary = StoredSummary(group)
        self._choice = choice
        self._has_moves = has_moves and group != METADATA_GROUP
        self._batches = 0
        self._numbered_batches = 0
        self._numbered_messages = 0

    def add(self, read: ReadEntry) -> list[DecodedBatch]:
        """Check an entry, and return its batches."""
        summary = self._summary
        batches = integrity.decode(summary.group, read, summary.tally)
        if read.entry is not None:
            self._add_index(read.entry.index)
            self._add_commands(read.entry)
        for batch in batches:
            self._add_batch(read, batch)
        return batches

    def _add_index(self, index: int) -> None:
        held = self._summary.held
        if held:
            start, stop = held[-1]
            if stop == index:
                held[-1] = start, index + 1
                return
        held.append((index, index + 1))

    def _add_commands(self, entry: Entry) -> None:
        if self._summary.group != METADATA_GROUP:
            with suppress(RaftqError):  # The replay reports it.
                self._summary.floors += offset_audit.floors_in(entry)
        is_membership = KINDS[entry.kind] == "membership"
        if not is_membership and not self._has_moves:
            return
        with suppress(RaftqError):  # `integrity` or the replay reports it.
            # Only a forced recovery adds a second command to a membership entry.
            if is_membership and len(commands(entry)) > 1:
                self._summary.recoveries.append(entry.index)
            for step in steps_in(entry):
                command = step.command
                if command.action in (LOAD, VERIFY):
                    load = StateLoad(
                        queue=command.queue, partition=command.partition, index=step.index, chain=step.chain
                    )
                    self._summary.loads.append(load)

    def _add_batch(self, read: ReadEntry, batch: DecodedBatch) -> None:
        # This runs for every batch, so it builds its records without keywords, and avoids calls.
        summary = self._summary
        stamp = batch.stamp  # The batch's partition and offsets.
        header = batch.header
        queue = stamp.queue
        partition = stamp.partition
        count = stamp.count
        arrival = stamp.arrival  # It rises each time that the partition moves into the group.
        summary.copies[queue] += count
        if self._choice.includes(summary.group, stamp):
            if batch.is_compacted:  # One-message copies in another log may stand for some messages.
                supplied = self._choice.supplied_by(summary.group, stamp)
                summary.messages[queue] += sum(stop - start for start, stop in supplied)
            else:
                summary.messages[queue] += count
        if read.entry is not None:  # Batches that outlived their entries have gaps by design.
            self._batches += 1
            stop = stamp.base_offset + count
            series = offset_audit.OffsetSeries(queue, partition, arrival, stamp.is_imported)
            span = offset_audit.BatchSpan(read.index, stamp.base_offset, stop, read.index)
            offset_audit.extend(summary.group, summary.spans, series, span, summary.tally, floors=summary.floors)
            if stop >= summary.ends.get((queue, partition), 0):
                summary.ends[queue, partition] = stop
        if batch.is_compacted:
            summary.tally.count(integrity.NAME, 0, bodies_released=1)
            for audit in sequence_audit.NAMES:
                summary.tally.count(audit, 0, without_body=count)
        elif header is not None and header.producer:
            self._numbered_batches += 1
            self._numbered_messages += count
            producer_id = signed(header.producer)
            producer = sequence_audit.PartitionProducer(queue, partition, arrival, producer_id)
            sequence_audit.extend(summary.numbers, producer, sequence_audit.numbers_of(header, count))

    def finish(self) -> StoredSummary:
        summary = self._summary
        tally = summary.tally
        tally.count(integrity.NAME, sum(stop - start for start, stop in summary.held))
        tally.count(offset_audit.NAME, self._batches)
        for audit in sequence_audit.NAMES:
            tally.count(audit, self._numbered_batches, messages=self._numbered_messages)
        return summary
