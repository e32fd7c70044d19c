"""Describes absent offsets: readers leave them out without reporting a gap, although a node may still store them.

An absent offset is either *skipped* or *removed*. `raftq.base.endings` maps every way of hiding a message to one of
these two reasons, so that a new way changes no reader.

A standby, the copy of a queue in another cluster, may have copied batches beyond the last state of the queue
that it has copied. When it is promoted, it continues from that state, and gives new messages offsets after
those batches:

    offsets   0 ........ 90 ........ 100 ........
              the queue  | skipped   | the queue, after the promotion

Nodes may still store batches at skipped offsets. A READ returns them, but they are no part of the queue,
and no subscription delivers them. So whatever reads batches must leave them out, or it would see another history
than consumers do. It reports no gap.

Readers treat the offsets that retention by key (`keep_last`) and `delete_key` have removed in the same way, with
two differences. More can be removed at any time, and a batch can have both removed and retained messages.
The offsets of a jump (`base/jumps.py`) count as removed. From feature level 10, a promotion jumps and skips nothing.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import merge
from operator import itemgetter
from typing import Final

from raftq.base.batch import read_header
from raftq.base.jumps import NO_JUMPS, Jumps
from raftq.base.wire.read_requests import BatchesReply, MergedBatch, StoredBatch

_START: Final = itemgetter(0)
_STOP: Final = itemgetter(1)


@dataclass(frozen=True, slots=True)
class OffsetSet:
    """A set of offsets."""

    ranges: Sequence[tuple[int, int]] = ()
    """Half-open (start, stop) pairs that ascend and do not touch."""

    def __bool__(self) -> bool:
        return bool(self.ranges)

    def __contains__(self, offset: int) -> bool:
        return self.first_from(offset) > offset

    def __or__(self, other: "OffsetSet") -> "OffsetSet":
        if not other:
            return self
        if not self:
            return other
        return united(merge(self.ranges, other.ranges))

    def first_from(self, offset: int) -> int:
        """Return the lowest offset from `offset` on that is not in the set."""
        begun = bisect_right(self.ranges, offset, key=_START)
        return max(offset, _STOP(self.ranges[begun - 1])) if begun else offset

    def next_start(self, offset: int, limit: int) -> int:
        """Return the start of the first range that begins after `offset`, or `limit` if that is lower."""
        begun = bisect_right(self.ranges, offset, key=_START)
        return min(limit, _START(self.ranges[begun])) if begun < len(self.ranges) else limit

    def overlapping(self, offsets: range) -> "OffsetSet":
        """Return the whole ranges that have any of `offsets`."""
        if not offsets or not self.ranges:
            return NO_OFFSETS
        ended = bisect_right(self.ranges, offsets.start, key=_STOP)
        begun = bisect_left(self.ranges, offsets.stop, key=_START)
        return OffsetSet(self.ranges[ended:begun])

    def covered(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """Yield the ranges, cut to the offsets from `start` to just before `stop`."""
        for low, high in self.overlapping(range(start, stop)).ranges:
            yield max(low, start), min(high, stop)

    def end_before(self, end: int) -> int:
        """Return `end`, or the start of the range that holds the offset just before it."""
        for start, _ in self.overlapping(range(end - 1, end)).ranges:
            return start
        return end

    def count_in(self, offsets: range) -> int:
        """Return how many of `offsets` are in the set."""
        return len(offsets) - sum(map(len, self.around(offsets)))

    def around(self, offsets: range) -> Iterator[range]:
        """Yield the parts of `offsets` that are not in the set."""
        position = offsets.start
        for start, stop in self.overlapping(offsets).ranges:
            before = range(position, min(start, offsets.stop))
            if before:
                yield before
            position = max(position, stop)
        if position < offsets.stop:
            yield range(position, offsets.stop)


NO_OFFSETS: Final = OffsetSet()


def united(ascending: Iterable[tuple[int, int]]) -> OffsetSet:
    """Return the union of (start, stop) pairs that are sorted, but may touch or overlap."""
    ranges: list[tuple[int, int]] = []
    for start, stop in ascending:
        if ranges and start <= _STOP(ranges[-1]):
            earlier_start, earlier_stop = ranges.pop()
            ranges.append((earlier_start, max(earlier_stop, stop)))
        else:
            ranges.append((start, stop))
    return OffsetSet(ranges)


@dataclass(frozen=True, slots=True)
class AbsentOffsets:
    """The absent offsets of one partition, by reason.

    It comes from a node through `of_reply` or `QueueReads.absent`, or from a replay through
    `spark.logs.absent_offsets`.
    """

    skipped: OffsetSet = NO_OFFSETS
    """These are fixed before their queue serves clients."""
    removed: OffsetSet = NO_OFFSETS
    log_end: int = 0
    """The log's end when a node listed `removed`. Each message that has superseded one of them is below it."""
    known_from: int = 0
    """A replayed state machine retains nothing below this offset, and cannot tell what was deleted there."""
    jumps: Jumps = NO_JUMPS
    """Those of `removed` that are jumps, for whoever checks a stored position. `of_reply` leaves it empty."""

    @staticmethod
    def of_reply(reply: BatchesReply, skipped: OffsetSet) -> "AbsentOffsets":
        """Return what is absent from the offsets that a READ spans. Its reply does not list the `skipped` ones."""
        if not (reply.removed or reply.jumps or skipped):
            return NOTHING_ABSENT
        # A node forgets that a jump's offsets are removed once its log is truncated past them.
        removed = OffsetSet(reply.removed or ()) | united(reply.jumps)
        return AbsentOffsets(skipped, removed, reply.end_offset)

    def __bool__(self) -> bool:
        return bool(self.skipped or self.removed)

    def __or__(self, other: "AbsentOffsets") -> "AbsentOffsets":
        if other is NOTHING_ABSENT:
            return self
        return AbsentOffsets(
            skipped=self.skipped | other.skipped,
            removed=self.removed | other.removed,
            log_end=max(self.log_end, other.log_end),
            known_from=max(self.known_from, other.known_from),
            jumps=max(self.jumps, other.jumps, key=len),  # A partition forgets none.
        )

    def offsets(self) -> OffsetSet:
        """Return all absent offsets, whatever the reason."""
        return self.skipped | self.removed

    def around(self, offsets: range) -> Iterator[range]:
        """Yield the parts of `offsets` that are not absent. If no batch has such a part, it is a gap."""
        for part in self.skipped.around(offsets):
            yield from self.removed.around(part)

    def present_batches(self, batches: Sequence[StoredBatch]) -> Sequence[StoredBatch]:
        """Return the batches that have a message which is not absent."""
        if not self:
            return batches
        return [stored for stored in batches if not self._covers(stored)]

    def _covers(self, stored: StoredBatch) -> bool:
        _, base_offset, _, data = stored
        if isinstance(stored, MergedBatch):
            return not any(self.around(range(base_offset, base_offset + len(stored.log_times))))
        removed_until = self.removed.first_from(base_offset)
        if removed_until == base_offset and not self.skipped.ranges:
            return False  # This saves decoding the header.
        stop = base_offset + read_header(data).count
        # No stored batch crosses the edge of a skipped range. Its last message decides, because retention may
        # have cut off the start of the range.
        return removed_until >= stop or stop - 1 in self.skipped


NOTHING_ABSENT: Final = AbsentOffsets()


def may_remove(config: Mapping[str, object]) -> bool:
    """Return whether a queue with these options can have removed offsets. Others need no request."""
    return bool(config.get("index_keys"))
