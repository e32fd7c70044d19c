"""Checks what one copy of an interval stores, and joins the summaries of a log's intervals.

This runs `integrity`, `offsets` and the search for the suspects of `sequences`. Each applies one rule,
first to the batches of an interval and then to the summaries, so a boundary hides nothing.
"""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from raftq.errors import RaftqError
from raftq.ids import METADATA_GROUP
from raftq.past.moves import steps_in
from raftq.queue.commands.move import LOAD, VERIFY
from raftq.queue.structures.ranges import union
from raftq.raft.entry import Entry, commands
from raftq.spark.audits import integrity, offsets, sequences
from raftq.spark.audits.integrity import Decoded, ReadEntry
from raftq.spark.audits.tally import Tally
from raftq.spark.bigint import signed
from raftq.spark.logs.copies import Choice
from raftq.spark.logs.rows import KINDS


@dataclass
class StoredSummary:
    """Its size follows the number of partitions and producers, not of entries."""

    group: int
    tally: Tally = field(default_factory=Tally)
    held: list[list[int]] = field(default_factory=list)
    """The ranges of indexes whose entries could be read."""
    spans: offsets.Spans = field(default_factory=dict)
    ends: offsets.Ends = field(default_factory=dict)
    numbers: dict[sequences.Producer, sequences.Numbers] = field(default_factory=dict)
    loads: list[tuple[int, int, int, bytes]] = field(default_factory=list)
    """(queue, partition, index, chain) of the steps of moves that receipts of retries may name."""
    recoveries: list[int] = field(default_factory=list)
    """The indexes of forced recoveries."""
    messages: int = 0
    """Without the copies that moves made."""
    copies: int = 0

    def append(self, later: "StoredSummary") -> None:
        """Check the boundary with a later interval, and include that. After a gap, clear `spans`."""
        group, tally = self.group, self.tally
        tally.merge(later.tally)
        for series, span in later.spans.items():
            offsets.extend(group, self.spans, series, span, tally)
        offsets.raise_ends(self.ends, later.ends.items())
        for producer, numbers in later.numbers.items():
            sequences.extend(self.numbers, producer, numbers)
        self.held = list(map(list, union(self.held + later.held)))
        self.loads += later.loads
        self.recoveries += later.recoveries
        self.messages += later.messages
        self.copies += later.copies

    def plain(self) -> dict[str, Any]:
        return vars(self) | {"tally": self.tally.plain()}

    @classmethod
    def from_plain(cls, values: dict[str, Any]) -> "StoredSummary":
        return replace(cls(**values), tally=Tally.from_plain(values["tally"]))


class StoredCheck:
    """Takes the entries of an interval in order."""

    def __init__(self, group: int, choice: Choice, *, has_moves: bool = True) -> None:
        self._summary = StoredSummary(group)
        self._choice = choice
        self._has_moves = has_moves and group != METADATA_GROUP
        self._batches = self._numbered = self._numbered_messages = 0

    def add(self, read: ReadEntry) -> list[Decoded]:
        """Returns the entry's batches."""
        summary = self._summary
        batches = integrity.decode(summary.group, read, summary.tally)
        if read.entry is not None:
            self._add_entry(read.entry)
        for each in batches:
            self._add_batch(read, each)
        return batches

    def _add_entry(self, entry: Entry) -> None:
        held = self._summary.held
        if held and held[-1][1] == entry.index:
            held[-1][1] += 1
        else:
            held.append([entry.index, entry.index + 1])
        is_membership = KINDS[entry.kind] == "membership"
        if is_membership or self._has_moves:
            with suppress(RaftqError):  # `integrity` or the replay reports it.
                if is_membership and len(commands(entry)) > 1:
                    self._summary.recoveries.append(entry.index)
                for step, index, chain in steps_in(entry):
                    if step.action in (LOAD, VERIFY):
                        self._summary.loads.append((step.queue, step.partition, index, chain))

    def _add_batch(self, read: ReadEntry, batch: Decoded) -> None:
        summary, stamp, header = self._summary, batch.stamp, batch.header
        queue, partition, offset, count = stamp[:4]
        summary.copies += count
        summary.messages += count * self._choice.includes(summary.group, stamp)
        if read.entry is not None:
            self._batches += 1
            series, end = (queue, partition, stamp.arrival, stamp.is_imported), offset + count
            span = read.index, offset, end
            offsets.extend(summary.group, summary.spans, series, span, summary.tally)
            offsets.raise_ends(summary.ends, [((queue, partition), end)])
        if batch.is_compacted:
            summary.tally.count(integrity.NAME, 0, bodies_released=1)
            for audit in sequences.NAMES:
                summary.tally.count(audit, 0, without_body=count)
        elif header is not None and header.producer:
            self._numbered += 1
            self._numbered_messages += count
            producer = queue, partition, stamp.arrival, signed(header.producer)
            epoch, sequence = header.epoch, header.sequence
            numbers = epoch, sequence, epoch, sequence, sequence + count, 0
            sequences.extend(summary.numbers, producer, numbers)

    def finish(self) -> StoredSummary:
        summary, tally = self._summary, self._summary.tally
        tally.count(integrity.NAME, sum(stop - start for start, stop in summary.held))
        tally.count(offsets.NAME, self._batches)
        for audit in sequences.NAMES:
            tally.count(audit, self._numbered, messages=self._numbered_messages)
        return summary
