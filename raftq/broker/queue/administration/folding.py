"""Replaces the per-message records of finished messages by totals. This is called *folding*.

Log truncation normally drops those records, but only up to the oldest message that is still needed. One old dead
letter or scheduled message would therefore let the state grow without bound.

Rules:
1. A message is folded only if nobody needs it (`Partition.gone`), it has left the Raft log (`passed`), and no
   mirror's retention hold covers it. Its outcome goes into the totals of truncated messages at once. Nothing
   below `needed_from` is folded, so a truncation in flight stays valid.
2. A RELEASE_PAST or CLEAN_UP starts the work for the partitions that it names, and ticks do it in steps.
3. New offsets are visited once. Older ones are then revisited cyclically, for as long as that finds something, so
   many dead letters do not make each truncation expensive.
4. Nothing is folded while a subscription reads its backlog, or while a standby cluster is too old to load the result.
5. Duplicates and cancelled messages stay on record within the audit retention, because readers still get them.
6. A removal by key folds at once those of its messages that were visited before. Behind many keys that never
   change, rule 3 would come back to them too rarely, and the state would grow with the writes.

Of the records that folding or a truncation drops, a partition remembers which messages with a dedup id have ended
unhandled, for as long as it knows their ids. The same goes for a dead letter's reason when it is forwarded or purged.
The sender of a duplicate could otherwise not tell a cancelled original from an acknowledged one. Only `find_original`
reads this record, which is about the default subscription.
"""

from bisect import bisect_left
from collections.abc import Iterable
from itertools import islice
from typing import Final

from raftq.base import levels
from raftq.base.endings import UNHANDLED
from raftq.base.reserved_names import UNFOLDED_UNTIL_CURSOR
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.state.dead_letters import DeadSpan
from raftq.broker.queue.state.group import QueueGroupState, is_unsorted
from raftq.broker.queue.state.partition import FoldProgress, Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet, union

_REMOVAL_STEP_SHARE: Final = 6
"""A log with removals folds at every truncation, so its steps are shorter by this factor. Long ones would
be frequent enough to raise the p99 of its senders."""


def note_unhandled_discards(state: QueueGroupState, partition: Partition, start: int, stop: int) -> None:
    """Take over the records of [start, stop), before they are reduced to totals."""
    subscription = partition.subscriptions.get(DEFAULT_SUBSCRIPTION)
    if partition.unhandled:
        partition.unhandled.forget_below(partition.dedup.first_offset(default=partition.next_offset))
    if subscription is not None:
        for reason, discarded in subscription.discarded_ranges.items():
            if reason in UNHANDLED:
                _note(state, partition, discarded.covered(start, stop))


def note_unhandled_dead(
    state: QueueGroupState, partition: Partition, subscription: Subscription, dead: list[DeadSpan]
) -> None:
    """Take over the reasons of dead letters that are leaving the subscription."""
    if subscription.name == DEFAULT_SUBSCRIPTION:
        _note(state, partition, sorted((span.start, span.stop) for span in dead if span.reason in UNHANDLED))


def _note(state: QueueGroupState, partition: Partition, ascending: Iterable[tuple[int, int]]) -> None:
    """Add the ranges that have a remembered id. So the record is never larger than the index of ids."""
    if not partition.dedup or not state.has(levels.UNHANDLED_ORIGINALS):
        return
    ranges = list(ascending)
    if not ranges:
        return
    originals = partition.dedup.offsets_between(ranges[0][0], ranges[-1][1])
    for start, stop in ranges:
        if bisect_left(originals, start) < bisect_left(originals, stop):
            partition.unhandled = partition.unhandled or RangeSet()
            partition.unhandled.include(start, stop)


def begin(state: QueueGroupState, partition: Partition, now: int, refold_from: int) -> None:
    """Let ticks fold the partition if anything may be foldable. They revisit offsets from `refold_from` on."""
    if partition.bounds.needed_from < _limit(partition, now):
        state.touch(partition)
        partition.folding = partition.folding._replace(is_folding=True, refold_from=refold_from)
        state.watch_folding(partition)


def search(partition: Partition, start: int, now: int, most: int) -> tuple[int | None, int]:
    """Look for something to fold in about `most` records; return its offset, and where to go on (0 at the end)."""
    start, limit = partition.bounds.skip_unneeded(start), _limit(partition, now)
    if partition.folding.is_folding or start >= limit:
        return None, 0
    stop = _reach(partition, start, limit, most)
    for low, high in partition.gone(start, stop):
        if (first := partition.bounds.folded.first_missing(low)) < high:
            return first, first
        for known in partition.origins.annulled.values():
            first, _ = next(known.covered(low, high), (high, high))
            if first < high and first < partition.bounds.audit_from:
                return first, first
    return None, stop if stop < limit else 0


def step(state: QueueGroupState, partition: Partition, now: int, most: int) -> int:
    """Fold for about `most` units of work, and return the work done."""
    if partition.bounds.removed:
        _advance(state, partition, now, most // _REMOVAL_STEP_SHARE)
        return most  # Otherwise the same tick would take further steps.
    return _advance(state, partition, now, most)


def _advance(state: QueueGroupState, partition: Partition, now: int, most: int) -> int:
    state.touch(partition)
    limit, work = _limit(partition, now), 1
    is_folding, fold_from, refold_from = partition.folding
    if (start := partition.bounds.skip_unneeded(fold_from)) < limit:
        fold_from = _reach(partition, start, limit, most)
        work += _fold(state, partition, start, fold_from)
    elif (start := partition.bounds.skip_unneeded(refold_from)) < limit:
        stop, before = _reach(partition, start, limit, most), _progress(partition)
        work += _fold(state, partition, start, stop)
        refold_from = stop if stop < limit else 0
        is_folding = stop < limit and _progress(partition) != before
    else:
        refold_from, is_folding = 0, False
    partition.folding = FoldProgress(is_folding, fold_from, refold_from)
    state.watch_folding(partition)
    return max(work, most // 4)


def fold_removed(partition: Partition, ranges: list[tuple[int, int]], now: int) -> None:
    """Fold ascending ranges that were just removed (rule 6). The caller has called `state.touch`."""
    first = partition.bounds.needed_from
    limit = min(_limit(partition, now), partition.folding.fold_from)
    gone = [
        part for start, stop in ranges if start < limit for part in partition.gone(max(start, first), min(stop, limit))
    ]
    if gone:
        _fold_gone(partition, gone)


def _progress(partition: Partition) -> list[int]:
    return [each.count() for each in (partition.bounds.folded, *partition.origins.annulled.values())]


def _limit(partition: Partition, now: int) -> int:
    """Return the offset below which messages may be folded now (rules 1 and 4)."""
    if now < partition.cursors.get(UNFOLDED_UNTIL_CURSOR, 0) or any(
        each.is_joining or is_unsorted(each) for each in partition.subscriptions.values()
    ):
        return 0
    return partition.held_from(partition.bounds.foldable_below)


def _reach(partition: Partition, start: int, stop: int, most: int) -> int:
    """An end up to which the subscriptions together have about `most` records of each kind."""
    most = most // (len(partition.subscriptions) or 1) or 1
    records = [partition.bounds.folded, *partition.bounds.undeliverable]
    records += partition.origins.annulled.values()
    for each in partition.subscriptions.values():
        stop = each.dead.reach(start, stop, most)
        records += (each.finished, each.folded, each.spared, *each.discarded_ranges.values())
    for ranges in records:
        stop, _ = next(islice(ranges.covered(start, stop), most, None), (stop, stop))
    return stop


def _fold(state: QueueGroupState, partition: Partition, start: int, stop: int) -> int:
    """Fold the messages of [start, stop) that nobody needs, and return the work done."""
    gone = partition.gone(start, stop)
    for part in gone if partition.dedup else ():
        note_unhandled_discards(state, partition, *part)
    return _fold_gone(partition, gone)


def _fold_gone(partition: Partition, gone: Iterable[tuple[int, int]]) -> int:
    work, whole = 0, []
    for low, high in gone:
        work += partition.bounds.drop_records(low, high)
        work += partition.origins.fold(
            low, high, partition.subscriptions.values(), partition.bounds.audit_from, partition.bounds.removed
        )
        work += sum([1 + each.fold(low, high) for each in partition.subscriptions.values()])
        whole.append(partition.bounds.note_folded(low, high))
    folded = union(whole)
    partition.bounds.fold_sizes(list(folded))
    partition.traits.fold(folded)
    return work
