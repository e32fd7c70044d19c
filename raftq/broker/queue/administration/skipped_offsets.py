"""Finds the offsets that were skipped when a standby queue was promoted in a failover.

Those are the batches that were copied after the standby's last checkpoint. They may still be stored, but they are
no part of the queue, so readers and copies must leave them out.

A promotion discards those offsets in every subscription, with the reason "failover". That record ends with the
subscription, so the leader copies it into a marker: a cursor whose name has the range. A cursor travels with
its partition in moves, backups and standbys, and needs no feature level.

Nothing here may decide the outcome of a command, because released versions apply the same log without it.
"""

import re
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from raftq.base.batch import EXPIRE, Header
from raftq.base.endings import FAILOVER, SETTLED_BEFORE
from raftq.base.reserved_names import SKIPPED_CURSOR_PREFIX
from raftq.broker.queue.state.origins import PUBLISH_OPTIONS
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet, union

_MARKER: Final = re.compile(rf"{SKIPPED_CURSOR_PREFIX}(\d{{1,19}})-(\d{{1,19}})")
_TTL_POSITION: Final = PUBLISH_OPTIONS.index("message_ttl_us")
_ANNULLED_RANGES_MAX: Final = 10_000
"""Bounds one search among the duplicates and cancellations of a long log."""
_EXAMINED_RANGES: Final = 64
"""The most ranges whose batches are read. A log with more has messages with their own time to live."""


def marker(start: int, stop: int) -> str:
    """The name of the cursor that records this range."""
    return f"{SKIPPED_CURSOR_PREFIX}{start}-{stop}"


def range_of(cursor: str) -> tuple[int, int] | None:
    """The range that a marker records; None for any other cursor."""
    match = _MARKER.fullmatch(cursor)
    if match is None:
        return None
    start, stop = int(match[1]), int(match[2])
    return (start, stop) if start < stop else None


def markers(partition: Partition) -> list[tuple[int, int]]:
    """The ranges that have a marker, ascending."""
    return sorted(filter(None, map(range_of, partition.cursors.starting_with(SKIPPED_CURSOR_PREFIX))))


def skipped(partition: Partition) -> RangeSet:
    """Return the skipped offsets that subscriptions and markers record.

    A promoted partition, and each copy of it, was imported, so one that never moved (`arrival` is 0) has none.
    """
    if not partition.arrival:
        return RangeSet()
    ranges = markers(partition)
    for subscription in partition.subscriptions.values():
        ranges += subscription.discarded_ranges.get(FAILOVER, ())
    return union(ranges)


def unexplained(partition: Partition, start: int) -> Iterator[tuple[int, int]]:
    """The undeliverable (`annulled`) messages of a log from `start` on, for which no reason is on record.

    Each was skipped, or has expired by its own time to live; only its batch can tell. Skipped offsets
    lose their record if all subscriptions are replaced under a leader that writes no markers.
    """
    if partition.config.message_ttl_us:
        return  # Any message may have expired, and its batch would not show that.
    # Below `origins.since`, duplicates and cancelled messages are undeliverable without a record too.
    start = max(start, partition.origins.since, _end_of_ttls(partition))
    yield from _without_reason(partition, start)


def without_size(partition: Partition) -> Iterator[tuple[int, int]]:
    """The undeliverable messages of a log that have no reason on record, and count as zero bytes.

    Each is empty, or was skipped, whatever its time to live: a promotion counts no bytes for what it skips.
    The partition forgets that when it merges the sizes of old batches, a thousand or more batches later.
    """
    for start, stop in _without_reason(partition, 0):
        yield from partition.sizes.empty_within(start, stop)


def revealed_by_batches(
    partition: Partition, batch_at: Callable[[int], tuple[int, Header] | None]
) -> list[tuple[int, int]]:
    """The skipped ranges that `skipped` does not list, as far as their batches tell.

    `batch_at` returns the base offset and header of the batch that has an offset, if there is one.
    """

    def may_expire(offset: int) -> bool:
        found = batch_at(offset)
        if found is None:
            return False
        _, header = found
        return bool(header.ttl or header.flags & EXPIRE)

    def has_bytes(start: int, stop: int) -> bool:
        found = batch_at(stop - 1)
        if found is None:
            return False
        base_offset, header = found
        # The bytes of a batch that reaches beyond the range may all belong to its other messages.
        is_inside = start <= base_offset and base_offset + header.count <= stop
        return is_inside and header.body_bytes + header.key_bytes > 0

    never_expiring = [
        (start, stop)
        for start, stop in islice(unexplained(partition, 0), _EXAMINED_RANGES)
        if not may_expire(start) and not may_expire(stop - 1)
    ]
    # A published message counts with its size. So if one has bytes that were not counted, it was skipped.
    never_counted = [
        (start, stop) for start, stop in islice(without_size(partition), _EXAMINED_RANGES) if has_bytes(start, stop)
    ]
    return list(union((*never_expiring, *never_counted)))


def may_lack_record(partition: Partition) -> bool:
    """Whether a promotion may have skipped offsets that `skipped` does not list."""
    return any(_without_reason(partition, 0))


def _without_reason(partition: Partition, start: int) -> Iterator[tuple[int, int]]:
    """The retained, undeliverable messages from `start` on that neither a subscription nor the partition explains."""
    if not partition.arrival or not partition.bounds.annulled:
        return
    undeliverable = (
        part
        for unseen in _unseen_by_all(partition, max(start, partition.bounds.keep_from))
        for part in partition.bounds.annulled.covered(*unseen)
    )
    explanations = (skipped(partition), partition.bounds.lost, *partition.origins.annulled.values())
    for candidate in islice(undeliverable, _ANNULLED_RANGES_MAX):
        remaining = [candidate]
        for explained in explanations:
            remaining = [rest for part in remaining for rest in explained.missing(*part)]
        yield from remaining


def _unseen_by_all(partition: Partition, start: int) -> list[tuple[int, int]]:
    """The offsets from `start` on whose fate was decided before any present subscription began.

    A subscription that has seen a message become undeliverable has the reason on record.
    """
    if start >= partition.next_offset:
        return []
    unseen = [(start, partition.next_offset)]
    for subscription in partition.subscriptions.values():
        unseen = [part for each in unseen for part in _unseen_by(subscription, *each)]
    return unseen


def _end_of_ttls(partition: Partition) -> int:
    """The offset after the last message that may have been published under a `message_ttl`."""
    periods = partition.origins.periods
    ends = [stop for stop, options in periods if options is None or options[_TTL_POSITION]]
    return max(ends, default=0)


def _unseen_by(subscription: Subscription, start: int, stop: int) -> Iterator[tuple[int, int]]:
    """The parts of [start, stop) whose fate was decided before the subscription began."""
    if start < subscription.start:
        yield start, min(stop, subscription.start)
    if ended_earlier := subscription.discarded_ranges.get(SETTLED_BEFORE):
        yield from ended_earlier.covered(start, stop)
