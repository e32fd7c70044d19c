"""Tells from a partition's state which stored messages are unsettled, and which no consumer was given.

Tools that copy a queue to another cluster by republishing its messages, such as mirrors, call the operation `unsettled`
to learn what to copy, and `undelivered` to check the copy. Each response is one page of offset ranges.

A duplicate or a cancelled message is stored like any other, and only the state knows it. That record is kept while
the message is needed or within the audit retention. Later it may be folded, and the message's kind is unknown.
Nodes answer `message_kinds` and `complete_from` with this, and Spark applies it to replayed and saved states.

Nothing here may decide the outcome of a command.
"""

from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from itertools import islice
from typing import Any, Final, NamedTuple

from raftq.base import last_release
from raftq.base.endings import (
    CANCELLED,
    FAILURES,
    FILTERED,
    FOREIGN,
    FORMER_DEAD_LETTERS,
    OVERFLOW,
    REPEATED,
    SETTLED_BEFORE,
)
from raftq.base.reserved_names import READY_CANCELS_CURSOR
from raftq.broker.queue.administration.skipped_offsets import skipped
from raftq.broker.queue.config import BY_KEY, BY_TIME, DEAD_LETTER
from raftq.broker.queue.state.group import SharedState
from raftq.broker.queue.state.origins import PUBLISH_OPTIONS, publish_options
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet

_PAGE_RANGES: Final = 2_000

Ranges = list[tuple[int, int]]
_DELAY: Final = PUBLISH_OPTIONS.index("delay_us")


def is_duplicate(partition: Partition, offset: int) -> bool:
    """Whether deduplication has dropped this retained message."""
    return any(partition.annulled_for(REPEATED, offset, offset + 1))


def recorded_from(partition: Partition) -> int:
    """The offset from which `Partition.annulled_for` is complete."""
    starts = [
        max([each.start, *(stop for _, stop in each.discarded_ranges.get(SETTLED_BEFORE, ()))])
        for each in partition.subscriptions.values()
    ]
    first = min([*starts, partition.origins.since])
    return max(first, partition.origins.folded_below)


def _cancelled(partition: Partition, start: int, stop: int) -> Iterator[tuple[int, int]]:
    """The cancellations on record, with those that are kept only for mirrors. They ascend, and may overlap."""
    held = partition.held_changes.cancelled if partition.held_changes else ()
    return merge(partition.annulled_for(CANCELLED, start, stop), *(each.covered(start, stop) for each in held))


def _annulled_in_log(partition: Partition, start: int, stop: int) -> Iterator[tuple[int, int]]:
    """Every message of a queue with retain="log" that no subscription can get, except dead letters.

    These count as cancelled, because below feature level 3 a log outlives the records of a cancellation.
    """
    subscriptions = partition.subscriptions.values()
    if not partition.config.is_log:
        return
    for annulled in partition.annulled_everywhere(start, stop):
        parts = [annulled]
        for each in subscriptions:
            parts = [left for part in parts for left in each.dead.missing(*part)]
        yield from parts


def _periods(partition: Partition) -> list[tuple[int, list[int] | None]]:
    """Return the publish options that applied to earlier offsets, each with the offset at which it ended.

    In an SQS queue, the current retention and FIFO delay apply to all messages. A period without retention stays
    as it is, because its messages may count as younger than they are.
    """
    config, periods = partition.config, partition.origins.periods
    if not config.is_sqs:
        return periods
    delay, ttl = config.delay_us, config.message_ttl_us
    is_fifo = config.ordering == BY_KEY
    return [
        (stop, options and [delay if is_fifo else options[0], options[1] and ttl, *options[2:]])
        for stop, options in periods
    ]


def unsettled(partition: Partition, start: int, shared: SharedState) -> dict[str, Any]:
    """The response to the `unsettled` operation: one page of ranges from offset `start` on."""
    end, subscriptions = partition.next_offset, partition.subscriptions.values()
    needed = merge(
        *(each.finished.missing(min(max(start, each.start), end), end) for each in subscriptions),
        *(((max(low, start), high) for low, high in each.dead.ranges(start, end)) for each in subscriptions),
    )
    ranges: list[list[int]] = []
    for low, high in islice(needed, _PAGE_RANGES):
        if ranges and low <= ranges[-1][1]:
            ranges[-1][1] = max(ranges[-1][1], high)
        else:
            ranges.append([low, high])
    rows = _subscription_rows(partition, start)
    start = min(start, end)
    cancelled = merge(_cancelled(partition, start, end), _annulled_in_log(partition, start, end))
    holds = [[name, *hold] for name, hold in partition.holds.items()]
    expiry = partition.timers.next_expiry()
    page = {
        "ranges": ranges,
        "more": next(needed, None) is not None,
        "end": end,
        "earliest": partition.bounds.earliest,
        "discarded": list(islice(partition.annulled_everywhere(start, end), _PAGE_RANGES)),
        "cancelled": list(islice(cancelled, _PAGE_RANGES)),
        "repeated": list(islice(partition.annulled_for(REPEATED, start, end), _PAGE_RANGES)),
        "recorded_from": recorded_from(partition),
        "options": publish_options(partition.config),
        "earlier_options": _periods(partition),
        "lead": list(shared.lead),
        "next_expiry": None if expiry is None else expiry[0],
        "holds": holds,
        "starts": [[each.name, each.start] for each in subscriptions],
        "subscriptions": rows,
    }
    if partition.held_changes and partition.held_changes.has_deleted_keys:
        page["has_deleted_keys"] = True
    return page | _folded(partition, start) | _withdrawn(partition, start) | _unreadable(partition, start)


def _unreadable(partition: Partition, start: int) -> dict[str, Any]:
    """The first dead letter or spared message below the floor. It stays, but no reader gets it."""
    floor = partition.bounds.floor
    if floor <= start or not last_release.TOOL_REPUBLISHES:
        return {}
    firsts = []
    for each in partition.subscriptions.values():
        unfinished_from = min(each.finished.first_missing(max(start, each.start)), floor)
        spared = each.spared.covered(unfinished_from, floor)
        redriven = (part for whole in spared for part in each.finished.missing(*whole))
        for ranges in (each.dead.ranges(start, floor), redriven):
            firsts += [max(low, start) for low, _ in islice(ranges, 1)]
        aged = each.first_unfinished(max(start, partition.bounds.trimmed))
        if aged < floor and each is not partition.unasked_default:
            firsts.append(aged)
    return {"unreadable": min(firsts)} if firsts else {}


def _subscription_rows(partition: Partition, start: int) -> list[list[Any]]:
    """List each subscription's lowest needed offset and spec. A page that starts beyond the end has no filters.

    Mirrors request that page. They copy no subscriptions.
    """
    rows = []
    for subscription in partition.subscriptions.values():
        spec = subscription.spec.without_policy()._replace(revision=0)
        if start > partition.next_offset:
            spec = spec._replace(filter="")
        rows.append([subscription.lowest_needed(), *spec.row()])
    return rows


def _withdrawn(partition: Partition, start: int) -> dict[str, Any]:
    """The cancellations on record, without the expired messages that "cancelled" lists for a log."""
    end = partition.next_offset
    if READY_CANCELS_CURSOR not in partition.cursors or not any(_cancelled(partition, 0, end)):
        return {}
    return {"withdrawn": list(islice(_cancelled(partition, start, end), _PAGE_RANGES))}


def _folded(partition: Partition, start: int) -> dict[str, Any]:
    """List the ranges of finished messages of which only outcome totals remain (`folding`)."""
    stop = partition.origins.folded_below
    ranges = list(islice(partition.bounds.folded.covered(start, stop), _PAGE_RANGES))
    return {"folded": ranges, "folded_below": stop} if ranges else {}


def undelivered(partition: Partition, start: int) -> dict[str, Any]:
    """The response to the `undelivered` operation: one page of ranges from offset `start` on."""
    subscriptions, stop = partition.subscriptions.values(), partition.next_offset
    for each in subscriptions:
        stop = each.dead.reach(start, stop, _PAGE_RANGES)
        for gone in each.discarded_ranges.values():
            stop, _ = next(islice(gone.covered(start, stop), _PAGE_RANGES, None), (stop, stop))
    parts = [(start, stop)] if subscriptions else []
    for subscription in subscriptions:
        missed = _missed(partition, subscription, start, stop)
        parts = [left for part in parts for left in missed.covered(*part)]
    if partition.has_filtered:
        parts = [left for part in parts for left in _unwanted(partition, *part).missing(*part)]
    overflows = {each: each.discarded.get(OVERFLOW, 0) for each in subscriptions}
    # A filtered subscription counts only the dropped messages that it wanted.
    unfiltered = [count for each, count in overflows.items() if not each.filter]
    dropped = min(unfiltered, default=max(overflows.values(), default=0))
    page = {"ranges": _page_of(parts, partition, stop), "dropped": dropped}
    if partition.has_filtered:
        unreceived = _unreceived(partition, start, stop)
        page["unreceived"] = _page_of(list(unreceived), partition, stop)
        forgotten_below = max((each.filtered_from for each in subscriptions), default=0)
        if start < forgotten_below:
            lost = _lost(partition, start, stop)
            possible = [part for each in lost for part in unreceived.covered(*each)]
            page["possible"] = _page_of(possible, partition, stop)
            page["forgotten_below"] = forgotten_below
    return page


def _page_of(parts: list[tuple[int, int]], partition: Partition, stop: int) -> list[tuple[int, int]]:
    """Cut the ranges that were found below `stop` to one page."""
    if not parts and stop < partition.next_offset:
        return [(stop, stop)]  # The caller continues after the last range.
    return parts[:_PAGE_RANGES]


def _unreceived(partition: Partition, start: int, stop: int) -> RangeSet:
    """The messages in [start, stop) that no subscription is known to get.

    Below its `filtered_from`, a subscription cannot tell whether it acknowledged or filtered a message.
    """
    unreceived = RangeSet()
    if start < stop:
        unreceived.add(start, stop)
    for subscription in partition.subscriptions.values():
        for low, high in _missed(partition, subscription, start, stop).missing(start, stop):
            known_from = min(max(low, subscription.filtered_from), high)
            for part in subscription.finished.missing(low, known_from):
                unreceived.take(*part)
            if known_from < high:
                unreceived.take(known_from, high)
    return unreceived


def _lost(partition: Partition, start: int, stop: int) -> RangeSet:
    """The messages in [start, stop) that the queue has dropped from a subscription that wanted them."""
    lost = RangeSet()
    for subscription in partition.subscriptions.values():
        missed = _missed(partition, subscription, start, stop)
        for reason in FILTERED, FOREIGN, SETTLED_BEFORE:
            for part in subscription.discarded_ranges.get(reason, RangeSet()).covered(start, stop):
                missed.take(*part)
        for part in missed.covered(max(start, subscription.start), stop):
            lost.include(*part)
    return lost


def _unwanted(partition: Partition, start: int, stop: int) -> RangeSet:
    """The messages in [start, stop) that a subscription has filtered, and that no other wanted."""
    unwanted = RangeSet()
    wanted: list[tuple[int, int]] = []
    for subscription in partition.subscriptions.values():
        filtered = subscription.discarded_ranges.get(FILTERED, RangeSet())
        for part in filtered.covered(start, stop):
            unwanted.include(*part)
        wanted += filtered.missing(max(start, subscription.start), stop)
    for part in wanted:
        unwanted.take(*part)
    return unwanted


def _missed(partition: Partition, subscription: Subscription, start: int, stop: int) -> RangeSet:
    """The messages around [start, stop) that this subscription lost through the queue, not through a consumer."""
    config = partition.config
    # A dead letter loses its reason when it is forwarded or purged. Unless the queue dead-letters
    # messages by itself, a consumer has caused it.
    dead_letters_itself = (
        config.overflow == DEAD_LETTER
        or config.ordering == BY_TIME
        or (config.message_ttl_us and config.on_expiry == DEAD_LETTER)
    )
    delivered = () if dead_letters_itself else FORMER_DEAD_LETTERS
    missed = RangeSet()
    for reason, ranges in subscription.discarded_ranges.items():
        for part in () if reason in delivered else ranges.covered(start, stop):
            missed.add(*part)
    for span in subscription.dead.overlapping(start, stop):
        if span.reason not in FAILURES:
            missed.add(span.start, span.stop)
    if subscription.start:
        missed.add(0, subscription.start)
    return missed


class RecordedKinds(NamedTuple):
    """What a partition knows of the offsets below `stop`. The ranges ascend, and may overlap."""

    duplicate: Ranges
    cancelled: Ranges
    unknown: Ranges
    """Settled messages whose records are gone."""
    unexplained: Ranges
    """Messages that were discarded below feature level 3, when the reason could be lost."""
    stop: int


def recorded_kinds(partition: Partition, start: int, stop: int, most: int | None = None) -> RecordedKinds:
    """The records from `start` on, up to `stop` or as far as `most` ranges of each kind reach."""
    stop = max(min(stop, partition.next_offset), start)
    found: list[Ranges] = []
    for ranges in (
        partition.annulled_for(REPEATED, start, stop),
        partition.annulled_for(CANCELLED, start, stop),
        _unknown(partition, start, stop),
        partition.annulled_everywhere(start, max(start, min(stop, _unrecorded_below(partition)))),
    ):
        found.append(page := list(islice(ranges, most)))
        if len(page) == most:
            stop = min(stop, page[-1][1])
    duplicate, cancelled, unknown, unexplained = (
        [(low, min(high, stop)) for low, high in page if low < stop] for page in found
    )
    return RecordedKinds(duplicate, cancelled, unknown, unexplained, stop)


def queue_delays(partition: Partition) -> list[tuple[int, int]]:
    """The queue's `delay` as the messages got it when they were published; see `delays_of`."""
    return delays_of(partition.origins.periods, publish_options(partition.config), partition.next_offset)


def delays_of(
    periods: Iterable[tuple[int, Sequence[int] | None]], current: Sequence[int], end: int
) -> list[tuple[int, int]]:
    """Return each delay with the offset at which it ends, ascending. An unknown one counts as the next."""
    return [(stop, options[_DELAY]) for stop, options in (*periods, (end, current)) if options]


def _unrecorded_below(partition: Partition) -> int:
    return min(partition.origins.since, recorded_from(partition))


def _unknown(partition: Partition, start: int, stop: int) -> Iterator[tuple[int, int]]:
    return partition.bounds.without_records(
        start, stop, unrecorded_below=_unrecorded_below(partition), folded_below=partition.origins.folded_below
    )


def complete_from(partition: Partition, first: int, unstored: Iterable[tuple[int, int]]) -> int:
    """The offset from which a reader meets neither a settled message that is gone, nor one of unknown kind.

    `first` is the first offset that readers get, and `unstored` are the ranges that the storage lacks or withholds.
    A missing message that is still needed, or that a recovery gave up, does not count: a reader must report a loss.
    """
    holes = RangeSet()
    for start, stop in unstored:
        for part in partition.gone(start, stop):
            holes.include(*part)
    for part in _unknown(partition, first, partition.next_offset):
        holes.include(*part)
    for absent in (partition.bounds.removed_or_lost(), partition.jumps, skipped(partition)):
        for start, stop in absent if holes else ():
            holes.take(start, stop)
    return max(first, holes.end)
