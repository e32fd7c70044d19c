"""Computes the status of single messages, as `client.message_status` reports it.

A status says what became of a message, while `queries.Standing` names the record that stores it. So a dead letter that
was forwarded is still dead, and an outcome of which only a total remains is unknown.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Final, NamedTuple

from raftq.base.endings import COUNTED_AS_ACKED, FORMER_DEAD_LETTERS, SETTLED_BEFORE
from raftq.broker.queue.administration import queries
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import SETTLED, Subscription


class StatusFields(NamedTuple):
    """The fields of `raftq.MessageStatus`, with `until` as a log time or 0."""

    state: str
    reason: str = ""
    error: str = ""
    delivery_count: int = 0
    until: int = 0


ACKED: Final = StatusFields("acked")
UNKNOWN: Final = StatusFields("unknown")


def statuses(partition: Partition, subscription: Subscription, offsets: list[int]) -> list[StatusFields]:
    """One status for each offset, in the same order."""
    by_offset: dict[int, StatusFields] = {}
    for standing in queries.standings_among(partition, subscription, offsets):
        known_from = standing.start
        if standing.state == SETTLED and partition.arrival:
            # A stored copy for feature level 4 or lower lists old messages as settled, whatever their outcome.
            known_from = max(known_from, partition.origins.since)
        by_offset |= dict.fromkeys(range(known_from, standing.stop), _status(standing, subscription))
    return [by_offset.get(offset, UNKNOWN) for offset in offsets]


def finished_among(partition: Partition, subscription: Subscription, offsets: list[int]) -> Iterator[list[int]]:
    """Yield those of the ascending `offsets` that are acknowledged, discarded, dead or unknown, in runs.

    A run may be empty. Each takes one step, which skips all offsets up to the next finished range.
    """
    at = bisect_left(offsets, subscription.start)
    end = bisect_left(offsets, partition.next_offset, at)
    yield offsets[:at] + offsets[end:]
    while at < end:
        finished = next(subscription.finished.covered(offsets[at], partition.next_offset), None)
        if finished is None:
            return
        start, stop = finished
        first = bisect_left(offsets, start, at)
        at = bisect_left(offsets, stop, first)
        yield offsets[first:at]


def _status(standing: queries.Standing, subscription: Subscription) -> StatusFields:
    if standing.state == queries.RELEASED:
        return UNKNOWN
    if standing.state == SETTLED:
        return ACKED
    if standing.state == queries.DISCARDED:
        return _discarded_status(standing.reason, subscription)
    errors = [standing.error, *(attempt.error for attempt in reversed(standing.attempts))]
    return StatusFields(
        state=standing.state,
        reason=standing.reason,
        error=next(filter(None, errors), ""),
        delivery_count=standing.delivery_count,
        until=standing.until,
    )


def _discarded_status(reason: str, subscription: Subscription) -> StatusFields:
    if reason in COUNTED_AS_ACKED:
        return ACKED
    if reason in FORMER_DEAD_LETTERS:
        return StatusFields(queries.DEAD, reason)
    if reason == SETTLED_BEFORE and subscription.is_joining:
        # A new subscription files its whole backlog under this reason until ticks have enqueued it.
        return UNKNOWN
    return StatusFields(queries.DISCARDED, reason)
