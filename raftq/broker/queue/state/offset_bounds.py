"""Records which of a partition's messages are still stored and deliverable, for all subscriptions alike.

Retention, log truncation, readers and new subscriptions all consult it. A message is finished in a subscription
once it is acknowledged, discarded or dead. "A log" here is a queue with retain="log". Offsets fall into four zones:

    0          released        needed_from            keep_from                 end
    |-------------|-----------------|---------------------|---------------------|
       truncated:    finished by all;  needed while some     retained by a log,
       only totals   stored only for   subscription has it   finished or not,
       remain        audits, mirrors   unfinished or dead    unless removed

In a log, `keep_from` is the higher of `log_start` and `floor`. In any other queue it is `end`.
Subscriptions keep their unfinished messages below the floor too, down to `trimmed`.

Two more boundaries say where the bodies are, and move independently of those above. The Raft log can be
truncated past messages that are still needed, which each replica first copies to "kept files" beside it:

    0               audit_from                passed                            end
    |-------------------|-----------------------|-------------------------------|
       in kept files,      in kept files,          in the Raft log
       if still needed     also for audits

Five sets have the exceptions: `annulled`, `lost`, `folded`, `removed` and `deleted_in_use`. They may overlap.
The offsets of `jumps` have no messages at all. They are in `removed` too, but unlike it are never forgotten.
What each subscription has finished is not known here. `Partition.gone` combines the two.

Other code may pass a boundary on, compare an offset with it, or look into one set. Only this class changes a
field, computes with a boundary or combines sets. A rule that was copied elsewhere would miss the next new set.
`broken_invariants` has the invariants, which the simulator asserts.
"""

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain, pairwise

from raftq.base.jumps import NO_JUMPS, Jump, Jumps
from raftq.broker.queue.state import empties
from raftq.broker.queue.structures.message_bytes import MessageBytes
from raftq.broker.queue.structures.ranges import RangeSet, union


class OffsetBounds:
    """The boundaries and sets that say what became of a partition's messages.

    An empty set may be `empties.RANGES`, so it is replaced before anything is added.
    """

    __slots__ = (
        "_sizes",
        "aged",
        "annulled",
        "audit_from",
        "deleted_in_use",
        "floor",
        "folded",
        "is_folded",
        "jumps",
        "log_start",
        "lost",
        "needed_from",
        "passed",
        "released",
        "removed",
        "removed_bytes",
    )

    def __init__(self, sizes: MessageBytes, *, is_log: bool) -> None:
        """Start without messages at the end of `sizes`, which the partition extends."""
        self._sizes = sizes
        self.released = sizes.end_offset
        """The truncation point. Of the messages below this offset, only the totals of their outcomes remain."""
        self.needed_from = sizes.end_offset
        """No subscription needs a message below this offset, and no log retains one."""
        self.log_start = sizes.end_offset if is_log else None
        """The offset at which retain="log" took effect; None if the partition is not a log."""
        self.floor = 0
        """Retention has expired the messages below this offset. Below feature level 9, `end_log` resets it."""
        self.aged = 0
        """How many offsets just below the floor have expired only for readers, by their age. See `trimmed`."""
        self.passed = 0
        """A RELEASE_PAST has taken the messages below this offset out of this group's Raft log."""
        self.audit_from = 0
        """Kept files need not store messages below this offset for audits. Apply does not cap it."""
        self.annulled = empties.RANGES
        """The messages that must not be delivered: expired, cancelled, duplicate, lost, or skipped in a failover.

        A message that expires in flight is ended when it is requeued. Members below `needed_from` are dropped
        whenever that rises. A subscription that has redriven a member still delivers it (`Subscription.spared`).
        """
        self.lost = empties.RANGES
        """The messages that a forced recovery has given up. Their bodies are absent, even where a log retains them."""
        self.folded = empties.RANGES
        """The finished messages whose outcomes are kept only as totals; see `administration.folding`."""
        self.is_folded = False
        """Whether records were ever folded, or messages lost. The state then needs `levels.KEPT_FILES`."""
        self.jumps = NO_JUMPS
        """The offsets that were skipped when history went back; see `administration.jumping`."""
        self.removed = empties.RANGES
        """The messages that `keep_last` or `delete_key` has removed (`administration.removal`), and the jumps."""
        self.removed_bytes = 0
        """The size of the removed messages from `keep_from` on."""
        self.deleted_in_use = empties.RANGES
        """The messages that were in flight or dead when `delete_key` removed them. A requeue needs the reason."""

    def broken_invariants(self) -> Iterator[str]:
        """Describe each invariant that does not hold. Between two commands, all of them must."""
        if not self.released <= self.needed_from <= self.keep_from <= self.end:
            yield "released, needed_from, keep_from and end are out of order"
        if not 0 <= self.aged <= self.floor:
            yield "trimmed and floor are out of order"
        if self.passed > self.end:
            yield "passed and end are out of order"
        for ranges in self.annulled, self.lost, self.folded, self.removed, self.deleted_in_use:
            if ranges.end > self.end:
                yield "a set has an offset that a later message will get"
        for ranges in self.folded, self.removed, self.deleted_in_use:
            if ranges and ranges.count_below(self.released):
                yield "a truncated message still has a record"
        if any(self.removed.first_missing(low) < high for low, high in self.jumps.covered(self.keep_from, self.end)):
            yield "a log retains offsets of a jump"
        if (self.folded or self.lost) and not self.is_folded:
            yield "is_folded is unset, so a node that cannot load the state could be sent it"
        if self.removed_bytes != self._removed_bytes_in(0, self.end):
            yield "removed_bytes is not the size of the removed messages"

    # Questions about the boundaries.

    @property
    def is_log(self) -> bool:
        return self.log_start is not None

    @property
    def has_lasting_floor(self) -> bool:
        """Whether the floor has outlasted its log, which needs `levels.LASTING_FLOORS`."""
        return self.floor > 0 and not self.is_log

    @property
    def end(self) -> int:
        return self._sizes.end_offset

    @property
    def keep_from(self) -> int:
        """The offset from which messages stay readable after they are finished."""
        return self._sizes.end_offset if self.log_start is None else max(self.log_start, self.floor)

    @property
    def earliest(self) -> int:
        """The lowest offset at which a new subscription can start."""
        return max(self.floor, self.needed_from)

    @property
    def trimmed(self) -> int:
        """Subscriptions lose the messages below this offset. Below feature level 10, it is the floor."""
        return self.floor - self.aged

    @property
    def deliverable_from(self) -> int:
        """The lowest offset that a subscription may still have, apart from dead letters and redriven messages."""
        return max(self.trimmed, self.needed_from)

    @property
    def readable_from(self) -> int:
        """The lowest offset that is neither truncated nor expired by a log's retention."""
        return max(self.floor, self.released)

    @property
    def removals_known_from(self) -> int:
        """The offset below which `removed` may have forgotten members."""
        return max(self.released, min(self.floor, self.audit_from))

    @property
    def logged_from(self) -> int:
        """The lowest offset whose batch may still be in the group's log."""
        return max(self.passed, self.released)

    @property
    def foldable_below(self) -> int:
        """The offset below which finished messages may be folded. From `keep_from` on, only removed ones may."""
        return self.passed if self.removed else min(self.passed, self.keep_from)

    def records_whole_from(self, folded_below: int) -> int:
        """The offset from which no record of an outcome is truncated or folded."""
        return max(self.released, folded_below)

    def may_lack_below(self, written: int) -> int:
        """The offset below which a gap in a replica's storage, which ends at `written`, need not be a loss."""
        return min(max(written, self.passed), self.keep_from)

    def removed_or_lost(self) -> Iterator[tuple[int, int]]:
        """The ranges of both sets, in no order."""
        return chain(self.removed, self.lost)

    def without_records(
        self, start: int, stop: int, *, unrecorded_below: int, folded_below: int
    ) -> Iterator[tuple[int, int]]:
        """The finished messages, other than removed ones, whose outcomes are unknown. The ranges may overlap."""
        truncated = [(start, min(stop, self.released))]
        # Below `needed_from`, not even `annulled` shows an old discard.
        unrecorded = [(start, min(stop, self.needed_from, unrecorded_below))]
        folded = self.folded.covered(start, max(start, min(stop, folded_below)))
        for low, high in merge(truncated, unrecorded, folded):
            if low < high:
                yield from self.removed.missing(low, high)

    @property
    def has_passed_needed(self) -> bool:
        """Whether a truncation has passed a message that may still be needed."""
        return self.needed_from < self.passed

    @property
    def truncatable(self) -> int:
        """The number of messages that a truncation up to `needed_from` would drop."""
        return self.jumps.messages_between(self.released, self.needed_from)

    @property
    def deleted_end(self) -> int:
        """The offset after the newest expired or removed message that is not truncated, or else 0."""
        end = max(self.jumps.skip_back(self.floor), self._last_removal_end())
        return end if end > self.released else 0

    def _last_removal_end(self) -> int:
        """The offset after the newest removed message, or else 0. It searches only while a jump is newer."""
        end = self.removed.end
        if not self.jumps.covers(end - 1):
            return end
        parts = (part for each in self.jumps.missing(0, end) for part in self.removed.covered(*each))
        return max((stop for _, stop in parts), default=0)

    def skip_unneeded(self, start: int) -> int:
        return max(start, self.needed_from)

    def skip_truncated(self, start: int) -> int:
        return max(start, self.released)

    def truncated_end(self, stop: int) -> int:
        """The end of the truncated offsets below `stop`."""
        return min(self.released, stop)

    def skip_expired(self, start: int) -> int:
        return max(start, self.floor)

    def expired_end(self, stop: int) -> int:
        """The end of the offsets below `stop` that are below the floor."""
        return min(self.floor, stop)

    def skip_trimmed(self, start: int, stop: int) -> int:
        """The first offset of [start, stop) that is not below `trimmed`, or else `stop`."""
        return min(stop, max(start, self.trimmed))

    # Questions about the sets.

    def first_retained(self, start: int) -> int:
        """The lowest offset from `start` on whose message stays readable when it is finished."""
        return self.removed.first_missing(max(start, self.keep_from))

    def retains_all(self, start: int, stop: int) -> bool:
        """Whether a log retains every message in this non-empty range. After any loss, it returns False."""
        return start >= self.keep_from and not self.lost and not self.removed.overlaps(start, stop)

    def skip_bodiless(self, start: int) -> int:
        """Pass over removed offsets, and then lost ones. The result may be a removed one again."""
        return self.lost.first_missing(self.removed.first_missing(start))

    @property
    def bodiless(self) -> tuple[RangeSet, ...]:
        """The sets of messages that no replica serves, even where a log retains the others."""
        return self.removed, self.lost

    @property
    def budgeted_ranges(self) -> int:
        """The number of ranges that count against the state budget. Only a recovery adds to `lost`."""
        return len(self.annulled) + len(self.folded) + len(self.removed) + len(self.deleted_in_use)

    def receivable(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The parts of [start, stop) that a new subscription may receive, if they are not gone."""
        for part in self.annulled.missing(start, stop):
            yield from self.removed.missing(*part)

    @property
    def undeliverable(self) -> tuple[RangeSet, ...]:
        """The sets that `receivable` leaves out."""
        return self.annulled, self.removed

    def skip_undeliverable(self, start: int) -> int:
        """Pass over annulled offsets, and then bodiless ones. The result may be an annulled one again."""
        return self.skip_bodiless(self.annulled.first_missing(start))

    def stored_until(self, start: int, stop: int) -> int:
        """The first offset of [start, stop) whose batch a recovery or a promotion may have given up, or else `stop`."""
        for ranges in self.annulled, self.lost:
            stop, _ = next(ranges.covered(start, stop), (stop, stop))
        return stop

    @property
    def retained_bytes(self) -> int:
        """The size of the messages that a log retains."""
        return self.bytes_from(self.keep_from)

    def bytes_from(self, start: int) -> int:
        """The size of the messages from `start` on, less `removed_bytes`. `start` must not exceed `keep_from`."""
        return self._sizes.between(start, self.end) - self.removed_bytes if start < self.end else 0

    def unremoved_from(self, start: int) -> tuple[int, int]:
        """The number of messages from `start` on that are not removed, and a bound on their size."""
        messages = self.end - start - self.count_removed_from(start)
        size = self._sizes.between(start, self.end)
        if start <= self.keep_from:
            return messages, size - self.removed_bytes
        return messages, min(size, self.retained_bytes)

    @property
    def removed_messages(self) -> int:
        """The number of removed messages from `earliest` on."""
        return self.count_removed_from(self.earliest) - self.jumps.skipped_between(self.earliest, self.end)

    @property
    def retained_messages(self) -> int:
        """The number of messages from `earliest` on that are not removed."""
        return self.end - self.earliest - self.count_removed_from(self.earliest)

    def count_removed_from(self, start: int) -> int:
        """The number of offsets from `start` on that are removed, or in a jump."""
        return self.removed.count() - self.removed.count_below(start)

    def _removed_bytes_in(self, start: int, stop: int) -> int:
        """The share of [start, stop) in `removed_bytes`."""
        return self._sizes.total(self.removed.covered(max(start, self.keep_from), stop))

    # Changes of the boundaries.

    def begin_log(self) -> None:
        """Retain messages from the end on. Earlier ones that are settled may have left the disk."""
        self.log_start = self.end

    def end_log(self, *, keeps_floor: bool) -> None:
        """Stop retaining settled messages. Without `keeps_floor`, an expired dead letter is readable again."""
        self.log_start = None
        if not keeps_floor:
            self.floor = 0
        self.removed_bytes = 0

    def raise_floor(self, floor: int, *, trimmed: int, in_flight_from: int) -> None:
        """Expire a log's messages below `floor`. The caller discards those that wait below `trimmed`.

        From `in_flight_from` on, a requeue still needs to know which messages are removed.
        """
        self.removed_bytes -= self._removed_bytes_in(0, floor)
        self.floor = floor
        self.spare_from(trimmed)
        # Behind an old dead letter nothing is truncated, so these records would otherwise pile up.
        self.removed.forget_below(min(floor, self.audit_from, in_flight_from))

    def spare_from(self, trimmed: int) -> None:
        self.aged = self.floor - trimmed

    def raise_needed_from(self, lowest: int) -> bool:
        """Note the lowest offset that a subscription needs; return whether `needed_from` rose."""
        if self.log_start is not None:
            lowest = min(lowest, self.keep_from)
        if lowest <= self.needed_from:
            return False
        self.needed_from = lowest
        self._sizes.forget_below(lowest)
        if self.annulled is not empties.RANGES:
            self.annulled.forget_below(lowest)
        return True

    def truncate_below(self, bound: int) -> None:
        for ranges in self.folded, self.lost, self.removed, self.deleted_in_use:
            ranges.forget_below(bound)
        self.released = bound

    def note_passed(self, passed: int, audit_from: int) -> None:
        self.passed = max(passed, self.passed)
        self.audit_from = audit_from

    def change_group(self, passed: int) -> None:
        """Reset the two boundaries that refer to one group's Raft log, as the partition leaves or arrives."""
        self.passed = passed
        self.audit_from = 0

    # Changes of the sets.

    def annul(self, start: int, stop: int) -> None:
        """Prevent these messages from being delivered, even to a later subscription."""
        if self.annulled is empties.RANGES:
            self.annulled = RangeSet()
        self.annulled.include(start, stop)

    def reinstate(self, start: int, stop: int) -> None:
        """Undo `annul`."""
        self.annulled.take(start, stop)

    def note_lost(self, ranges: Iterable[tuple[int, int]]) -> None:
        self.is_folded = True
        self.lost = union((*self.lost, *ranges))

    def note_removed(self, start: int, stop: int) -> None:
        """Record a range that was not removed before."""
        self.removed = self.removed or RangeSet()
        self.removed.add(start, stop)
        first_retained = max(start, self.keep_from)
        if first_retained < stop:
            self.removed_bytes += self._sizes.between(first_retained, stop)

    def note_jump(self, start: int, stop: int) -> None:
        self.jumps = Jumps((*self.jumps, Jump(start, stop)))
        self.note_removed(start, stop)

    def note_deleted_in_use(self, start: int, stop: int) -> None:
        self.deleted_in_use = self.deleted_in_use or RangeSet()
        self.deleted_in_use.include(start, stop)

    def drop_records(self, start: int, stop: int) -> int:
        """Forget why messages that are gone were undeliverable; return the number of ranges dropped."""
        return len(self.annulled.take(start, stop)) + len(self.deleted_in_use.take(start, stop))

    def note_folded(self, start: int, stop: int) -> tuple[int, int]:
        """Record folded messages; return the whole folded range around them, from `needed_from` on."""
        self.is_folded = True
        self.folded = self.folded or RangeSet()
        self.folded.include(start, stop)
        start, stop = self.folded.range_of(start)
        return max(start, self.needed_from), stop

    # Coarsening `MessageBytes` changes the estimated size of a range, which `removed_bytes` must follow.

    def thin_sizes(self, start: int, stop: int) -> None:
        self.removed_bytes -= self._removed_bytes_in(start, stop)
        # A jump keeps the marks at its ends, or it would take the bytes of the messages beside it.
        edges = dict.fromkeys((start, *chain.from_iterable(self.jumps.covered(start, stop)), stop))
        for part in pairwise(edges):
            self._sizes.thin(*part)
        self.removed_bytes += self._removed_bytes_in(start, stop)

    def fold_sizes(self, ranges: list[tuple[int, int]]) -> None:
        """Drop the details of message sizes inside these folded ranges, which ascend."""
        # Only positions inside the ranges change. That matters if the floor has risen into one.
        first = self.keep_from
        stop = self.removed.first_missing(first)
        self.removed_bytes -= self._removed_bytes_in(first, stop)
        self._sizes.fold(ranges)
        self.removed_bytes += self._removed_bytes_in(first, stop)
