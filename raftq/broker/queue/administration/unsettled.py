"""Builds the responses to the `unsettled` and `undelivered` operations from a partition's state.

Tools that copy a queue to another cluster by republishing its messages, such as mirrors, use the first to learn
what to copy, and the second to check the copy. Each response is one page of offset ranges.
"""

from collections.abc import Iterator
from heapq import merge
from itertools import islice
from typing import Any, Final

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
from raftq.broker.queue.config import BY_KEY, BY_TIME, DEAD_LETTER
from raftq.broker.queue.state.group import SharedState
from raftq.broker.queue.state.origins import publish_options
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet

_PAGE_RANGES: Final = 2_000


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
    cancelled = merge(partition.annulled_for(CANCELLED, start, end), _annulled_in_log(partition, start, end))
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
    if READY_CANCELS_CURSOR not in partition.cursors or not any(partition.annulled_for(CANCELLED, 0, end)):
        return {}
    return {"withdrawn": list(islice(partition.annulled_for(CANCELLED, start, end), _PAGE_RANGES))}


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
