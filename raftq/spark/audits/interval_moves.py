"""Runs the audit `moves`, which checks partitions that moved between Raft groups, on a log archive.

An archive's logs come in intervals (ranges of entries), each of which is summarized alone. A saved summary has
the commands (steps) of its interval's moves, and the offsets that they imported. It has no digests of batches,
because it cannot know which of them a later move will copy. So `MoveJoin`, which combines the summaries,
reads those intervals again that have a copied batch, whether the original or the copy.

Each group is archived by itself, so any log may go on after its last interval, as in a running cluster.
A step that is absent at the end of a log is therefore no violation.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

import msgspec

from raftq.base.batch import Stamp
from raftq.base.ids import METADATA_GROUP
from raftq.broker.queue.commands.move import ABORT, ACTIVATE, BEGIN, DEPART, FENCE, FOLLOW, UNFENCE
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.errors import RaftqError
from raftq.log.raft.entry import Entry
from raftq.past.moves import MoveStep, steps_in
from raftq.spark.audits import moves
from raftq.spark.audits.copied_batches import SplitOffsets, compare_copies, send_digests
from raftq.spark.audits.integrity import DecodedBatch
from raftq.spark.audits.move_replay import ReplayedMoves
from raftq.spark.audits.offsets import Spans
from raftq.spark.audits.tally import FindingTally
from raftq.spark.logs.copies import CopySeries, GroupCopies, StoredSeries, note
from raftq.spark.logs.rows import entry_publishes
from raftq.spark.shuffle import Shuffle, ShuffleOutput
from raftq.spark.tasks import TaskRunner

_DECISIVE: Final = frozenset((ABORT, ACTIVATE, BEGIN, DEPART, FENCE, FOLLOW, UNFENCE))
"""The steps that a summary keeps. Most others carry data, and would make it grow with the partition."""

_Entries = Callable[[], Iterable[Entry]]
_Offsets = dict[tuple[int, int], RangeSet]
"""By queue and partition."""


@dataclass
class MoveSummary:
    """The moves in an interval. A log archive saves it under these field names."""

    group: int
    replayed: ReplayedMoves = field(default_factory=ReplayedMoves)
    steps: list[MoveStep] = field(default_factory=list)
    imported: dict[CopySeries, list[tuple[int, int]]] = field(default_factory=dict)
    """The ranges [start, stop) of the imported offsets."""

    def add(self, entry: Entry, batches: Iterable[DecodedBatch]) -> None:
        if self.group == METADATA_GROUP:
            return
        with suppress(RaftqError):  # `integrity` or the replay reports it.
            self.steps += (step for step in steps_in(entry) if step.command.action in _DECISIVE)
        for batch in batches:
            if batch.stamp.is_imported:
                self._add_imported(batch.stamp)

    def _add_imported(self, stamp: Stamp) -> None:
        """Add a batch's offsets, which its stamp gives, to its series: the batches of one import."""
        ranges = self.imported.setdefault(CopySeries.of(self.group, stamp), [])
        stop = stamp.base_offset + stamp.count
        if ranges:
            last_start, last_stop = ranges[-1]
            if last_stop == stamp.base_offset:
                ranges[-1] = last_start, stop
                return
        ranges.append((stamp.base_offset, stop))

    def plain(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def from_plain(cls, data: bytes) -> "MoveSummary":
        return msgspec.msgpack.decode(data, type=cls)


class _IntervalOffsets(NamedTuple):
    group: int
    entries: _Entries
    packed_offsets: bytes
    """A queue, a partition, a start and a stop for each span of offsets that it stores. The driver holds
    these for every interval, so they are packed."""


class MoveJoin:
    """Takes the summaries of all intervals, in the order of group and index, and then checks the moves."""

    def __init__(self) -> None:
        self._logs: list[moves.MoveLog] = []
        """Each gap begins a new one, so that an import is checked only where all of it is known."""
        self._intervals: list[_IntervalOffsets] = []

    def append(self, entries: _Entries, spans: Spans, later: MoveSummary, *, follows: bool) -> None:
        """Add an interval. `follows` says that it begins where the previous one ended."""
        if not follows:
            self._logs.append(moves.MoveLog(_no_copies(later.group), ReplayedMoves()))
        log = self._logs[-1]
        log.copies.steps.extend(later.steps)
        log.replayed.append(later.replayed)
        for series, ranges in later.imported.items():
            stored = log.copies.series.setdefault(series, StoredSeries(move=0, indexes=range(0)))
            for start, stop in ranges:
                stored.whole.include(start, stop)
        offsets = [(key.queue, key.partition, span.start, span.stop) for key, span in spans.items()]
        self._intervals.append(_IntervalOffsets(later.group, entries, msgspec.msgpack.encode(offsets)))

    def check(self, tasks: TaskRunner) -> FindingTally:
        compared = compare_copies(self._send_copies, tasks)
        groups = {log.copies.group for log in self._logs}
        return moves.check_moves(self._logs, compared, unknown_ends=groups)

    def _send_copies(self, shuffle: Shuffle, split: SplitOffsets) -> list[GroupCopies]:
        steps_by_group = defaultdict[int, list[MoveStep]](list)
        for log in self._logs:
            steps_by_group[log.copies.group] += log.copies.steps
        copied = self._copied_offsets()
        work: list[Callable[[ShuffleOutput], GroupCopies]] = []
        for interval in self._intervals:
            wanted = _stored_in(interval, copied)
            if wanted:
                work.append(partial(_send_copied, interval, wanted, split, len(work)))
        # Whether an import was activated may show only in a later interval, so each gets all steps.
        return [part._replace(steps=steps_by_group[part.group]) for part in shuffle.stream(work)]

    def _copied_offsets(self) -> _Offsets:
        """The offsets that moves within this cluster have copied."""
        steps = moves.steps_by_move(log.copies for log in self._logs)
        copied: _Offsets = {}
        for log in self._logs:
            for needs in log.replayed.needs:  # What each partition needed when it was activated.
                key = needs.key
                # The originals of an import from another cluster are not here.
                if any(step.command.is_external for step in steps.get(key, {}).values()):
                    continue
                stored = log.copies.series.get(needs.series(log.copies.group, is_imported=True))
                # If the import lies in a gap or before the archive, what it needed stands in for it.
                for start, stop in needs.offsets if stored is None else stored.whole:
                    copied.setdefault((key.queue, key.partition), RangeSet()).include(start, stop)
        return copied


def _no_copies(group: int) -> GroupCopies:
    return GroupCopies(group=group, series={}, steps=[], moved=None)


def _stored_in(interval: _IntervalOffsets, copied: _Offsets) -> _Offsets:
    """The items of `copied` of which the interval stores some offsets."""
    wanted: _Offsets = {}
    for queue, partition, start, stop in msgspec.msgpack.decode(interval.packed_offsets):
        offsets = copied.get((queue, partition))
        if offsets and offsets.overlaps(start, stop):
            wanted[queue, partition] = offsets
    return wanted


def _send_copied(
    interval: _IntervalOffsets, wanted: _Offsets, split: SplitOffsets, log_number: int, output: ShuffleOutput
) -> GroupCopies:
    """Send the digests of an interval's batches at the `wanted` offsets, and return their series."""

    def is_wanted(stamp: Stamp) -> bool:
        offsets = wanted.get((stamp.queue, stamp.partition))
        stop = stamp.base_offset + stamp.count
        return offsets is not None and offsets.overlaps(stamp.base_offset, stop)

    copies = _no_copies(interval.group)
    for entry in interval.entries():
        with suppress(RaftqError):  # `integrity` reports it.
            batches = [
                (stamp, body, is_compacted) for stamp, body, is_compacted in entry_publishes(entry) if is_wanted(stamp)
            ]
            if batches:
                note(copies, entry.index, entry, batches)
                send_digests(log_number, interval.group, batches, split, output)
    return copies
