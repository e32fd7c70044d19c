"""Implements the `overflow` option: a full queue discards or dead-letters its oldest messages to accept new ones.

Admission uses `unevictable_bounds` to decide whether a batch can fit, and `publish` calls `make_room` afterwards.

Rules:
1. Only ready messages are evicted, never those in flight or delayed.
2. Limits are exact: no more messages are evicted than the new ones need.
3. Admission accepts a batch only if enough messages can certainly be evicted when it is applied.
4. From feature level 3, a publish evicts what it needs itself, and one step of the excess over a lowered limit.
   Ticks evict the rest.
"""

from collections.abc import Iterator
from heapq import merge
from typing import Final

from raftq.base import levels
from raftq.base.endings import OVERFLOW
from raftq.broker.queue.config import DEAD_LETTER, REJECT
from raftq.broker.queue.consuming.requeueing import dead_letter
from raftq.broker.queue.effects import Effect
from raftq.broker.queue.state import operation_progress
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.queue.structures.spans import MessageSpan, joined

_FEW_RETRIES: Final = 64
"""With more retries than this, it is cheaper to start the search at the oldest ready message."""
EVICTED_SPANS = 200
"""The runs of adjacent messages, over all subscriptions, that one step visits."""
NO_EXCESS: Final = (0, 0)
"""An excess is a number of messages and a number of bytes."""


def is_over(partition: Partition) -> bool:
    """Whether a partition with an overflow policy exceeds its limits."""
    return partition.config.overflow != REJECT and excess(partition) != NO_EXCESS


def excess(partition: Partition, allowed: tuple[int, int] = NO_EXCESS) -> tuple[int, int]:
    """Messages and bytes beyond the limits, less those `allowed`."""
    allowed_messages, allowed_bytes = allowed
    messages_max = partition.config.messages_share(partition.number)
    bytes_max = partition.config.bytes_share(partition.number)
    return (
        max(partition.backlog.messages - messages_max - allowed_messages, 0) if messages_max else 0,
        max(partition.backlog.message_bytes - bytes_max - allowed_bytes, 0) if bytes_max else 0,
    )


def _in_flight(partition: Partition) -> RangeSet:
    """Return the offsets in flight, except those of compressed deliveries, which have an index by offset."""
    subscriptions = partition.subscriptions.values()
    flights = (flight for each in subscriptions for _, flight in each.in_flight.loose())
    return union((span.start, span.stop) for flight in flights for span in flight.held)


def _oldest_ready(partition: Partition) -> int:
    """The lowest offset that is ready in any subscription, or else the partition's end."""
    oldest = [each.ready_queue.oldest() for each in partition.subscriptions.values()]
    return min([offset for offset in oldest if offset is not None], default=partition.next_offset)


def _evictable(partition: Partition, start: int, in_flight: RangeSet) -> Iterator[tuple[int, int]]:
    """The ranges from `start` on that count against the limits and are neither in flight nor delayed.

    They ascend, may be adjacent, and are found on demand.
    """
    subscriptions = partition.subscriptions.values()
    end = partition.next_offset
    start = partition.bounds.skip_unneeded(start)
    if any(each.delayed_messages > _FEW_RETRIES or each.in_flight.stored for each in subscriptions):
        start = max(start, _oldest_ready(partition))
    stores = [each.in_flight.stored for each in subscriptions]
    stored = [store.ranges(start, end) for store in stores if store]
    scheduled = partition.timers.scheduled.waiting.covered(start, end)
    excluded = merge(in_flight.covered(start, end), *stored, scheduled)
    yield from _without(_not_retrying(partition, start), excluded, end)


def _not_retrying(partition: Partition, start: int) -> Iterator[tuple[int, int]]:
    """The ranges from `start` on that count against the limits and wait for no retry.

    What lies between them is remembered, or every publish to a full queue would scan it again.
    """
    subscriptions = partition.subscriptions.values()
    end = partition.next_offset
    known = partition.backlog.unevictable
    while (start := known.first_missing(start)) < end:
        stop, _ = next(known.covered(start, end), (end, end))
        counted = [each.finished.missing(max(start, each.start), stop) for each in subscriptions]
        retries = [each.delayed.ranges(start, stop) for each in subscriptions]
        for low, high in _without(merge(*counted), merge(*retries), stop):
            if start < low:
                known.add(start, low)
            yield low, high
            start = high
        if start < stop:
            known.add(start, stop)
        start = stop


def _without(
    ranges: Iterator[tuple[int, int]], excluded: Iterator[tuple[int, int]], end: int
) -> Iterator[tuple[int, int]]:
    """The parts of `ranges` that are not `excluded`. Both are sorted and may overlap; `ranges` stop by `end`."""
    start = 0
    excluded_start, excluded_stop = next(excluded, (end, end))
    for low, high in ranges:
        start = max(start, low)
        while start < high:
            if start < excluded_start:
                yield start, min(high, excluded_start)
                start = min(high, excluded_start)
            else:
                start = max(start, excluded_stop)
                excluded_start, excluded_stop = next(excluded, (end, end))


def evictable(partition: Partition) -> Iterator[tuple[int, int]]:
    """The ranges that could be evicted now, ascending."""
    return _evictable(partition, 0, _in_flight(partition))


def step_end(partition: Partition, start: int) -> int:
    """The offset up to which one step from `start` may evict."""
    subscriptions = partition.subscriptions.values()
    stop = partition.next_offset
    start = max(start, _oldest_ready(partition))
    most = EVICTED_SPANS // (len(subscriptions) or 1) or 1
    for each in subscriptions:
        stop = each.reach(start, stop, partition.timers.scheduled.waiting, most)
    return stop


def evict(
    state: QueueGroupState, partition: Partition, now: int, below: int, allowed: tuple[int, int] = NO_EXCESS
) -> list[Effect]:
    """Evict the oldest ready messages below an offset, until no more than the `allowed` excess is left."""
    effects: list[Effect] = []
    subscriptions = list(partition.subscriptions.values())
    if len(subscriptions) == 1 and not subscriptions[0].delayed_messages:
        # Every message that is not in flight is ready, and the ready queue knows the oldest.
        while (over := excess(partition, allowed)) != NO_EXCESS:
            oldest = subscriptions[0].ready_queue.oldest()
            if oldest is None or oldest >= below:
                break
            end = _enough(partition, oldest, below, *over)
            effects += _drop(state, partition, oldest, end, now)
        partition.trim()
        return effects
    if partition.has_filtered:
        chosen = _oldest(partition, below, *excess(partition, allowed))
        return _drop_scattered(state, partition, chosen, now)
    in_flight = _in_flight(partition)
    stop = 0
    while (over := excess(partition, allowed)) != NO_EXCESS:
        parts = _evictable(partition, stop, in_flight)
        start, stop = next(parts, (below, below))
        if start >= below:
            break
        end = _enough(partition, start, below, *over)
        while stop < end:  # Join adjacent parts, and search no further than needed.
            next_start, next_stop = next(parts, (end, end))
            if next_start != stop:
                break
            stop = next_stop
        stop = min(stop, end)
        effects += _drop(state, partition, start, stop, now)
    partition.trim()
    return effects


def _oldest(partition: Partition, below: int, messages: int, message_bytes: int) -> RangeSet:
    """The oldest evictable messages below an offset that free this much.

    Filters leave a gap after almost every message, so a new search for each range would stall the node.
    """
    chosen = RangeSet()
    parts = evictable(partition)
    while messages or message_bytes:
        start, stop = next(parts, (below, below))
        if start >= below:
            break
        stop = _enough(partition, start, min(stop, below), messages, message_bytes)
        chosen.add(start, stop)
        messages = max(messages - (stop - start), 0)
        if message_bytes:
            message_bytes = max(message_bytes - partition.sizes.between(start, stop), 0)
    return chosen


def _drop_scattered(state: QueueGroupState, partition: Partition, chosen: RangeSet, now: int) -> list[Effect]:
    """Evict many ranges, of which each subscription visits only its own."""
    effects: list[Effect] = []
    ranges = list(chosen)
    if not ranges:
        return effects
    start, _ = ranges[0]
    _, stop = ranges[-1]
    for subscription in partition.subscriptions.values():
        unfinished = subscription.finished.missing(max(start, subscription.start), stop)
        own = [part for each in unfinished for part in chosen.covered(*each)]
        gone = [span for part in own for span in state.withdraw(partition, subscription, *part)]
        if partition.config.overflow == DEAD_LETTER:
            effects += _dead_letter_all(partition, subscription, gone, now)
        else:
            partition.discard_ranges(subscription, list(joined(gone)), OVERFLOW)
    partition.trim()
    return effects


def _dead_letter_all(
    partition: Partition, subscription: Subscription, spans: list[MessageSpan], now: int
) -> list[Effect]:
    effects = [dead_letter(partition, subscription, span, OVERFLOW, "", now) for span in spans]
    return [*dict.fromkeys(effects)]


def _enough(partition: Partition, start: int, stop: int, messages: int, message_bytes: int) -> int:
    """The end of the shortest range from `start` that frees this much, at most `stop`."""
    end = start + messages
    if message_bytes:
        end = max(end, partition.sizes.fitting(start, stop, message_bytes - 1) + 1)
    return min(max(end, start + 1), stop)


def _drop(state: QueueGroupState, partition: Partition, start: int, stop: int, now: int) -> list[Effect]:
    """Evict a range from every subscription, since a message counts while any of them has it."""
    effects: list[Effect] = []
    for subscription in partition.subscriptions.values():
        gone = state.withdraw(partition, subscription, start, stop)
        if partition.config.overflow == DEAD_LETTER:
            effects += _dead_letter_all(partition, subscription, gone, now)
        else:
            partition.discard_all(subscription, gone, OVERFLOW)
    return effects


def unevictable_bounds(partition: Partition) -> Iterator[tuple[int, int]]:
    """Upper bounds on the messages and bytes that count against the limits and cannot be evicted.

    The first is cheap, and the last is exact. After a long search they leave out the excess over a lowered
    limit, because by rule 4 a publish needs capacity only for itself.
    """
    subscriptions = partition.subscriptions.values()
    messages = sum(each.in_flight_messages + each.delayed_messages for each in subscriptions)
    yield messages, partition.backlog.message_bytes if messages else 0
    messages, message_bytes = partition.backlog.messages, partition.backlog.message_bytes
    yield messages, message_bytes
    for ranges, (start, stop) in enumerate(evictable(partition)):
        if ranges == EVICTED_SPANS and partition.traits.is_stepped:
            over = excess(partition)
            messages, message_bytes = messages - over[0], message_bytes - over[1]
        messages -= stop - start
        message_bytes -= partition.sizes.between(start, stop)
        yield messages, message_bytes


def make_room(state: QueueGroupState, partition: Partition, now: int, before: tuple[int, int]) -> list[Effect]:
    """Evict after a publish. `before` is the excess that the publish found."""
    end = partition.next_offset
    if before == NO_EXCESS or not state.has(levels.BACKLOGS_IN_STEPS):
        return evict(state, partition, now, end)
    subscriptions, effects = partition.subscriptions.values(), []
    if not any(each.is_running(operation_progress.EVICT) for each in subscriptions):
        cursor = step_end(partition, 0)
        effects = evict(state, partition, now, cursor)
        if cursor < end and is_over(partition):
            progress = operation_progress.SweepProgress(operation_progress.EVICT, now, end, cursor=cursor)
            next(iter(subscriptions)).start_sweep(progress)
            state.watch_sweeps(partition)
    return effects + evict(state, partition, now, end, before)
