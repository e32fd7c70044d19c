"""Reads a subscription's message counts and oldest messages, for metrics and alerts.

Unlike `queries.describe_partition`, these functions visit neither deliveries nor keys, so they are cheap.
"""

from itertools import islice
from typing import Final, NamedTuple

from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription

_RANGES_SEARCHED: Final = 256


class MessageCounts(NamedTuple):
    """A subscription's messages by state."""

    ready: int
    in_flight: int
    delayed: int
    settled: int
    dead: int
    discarded: int


def counts(subscription: Subscription) -> MessageCounts:
    return MessageCounts(
        subscription.ready_queue.messages,
        subscription.in_flight_messages,
        subscription.delayed_messages,
        subscription.settled,
        subscription.dead.messages,
        sum(subscription.discarded.values()),
    )


def oldest_offset(partition: Partition, subscription: Subscription) -> int | None:
    """The first unacknowledged message that is not scheduled for later.

    After `_RANGES_SEARCHED` scheduled ranges, only ready messages are considered.
    """
    if not (subscription.ready_queue.messages or subscription.in_flight_messages or subscription.delayed):
        return None
    unfinished = subscription.finished.missing(subscription.start, partition.next_offset)
    for start, stop in islice(unfinished, _RANGES_SEARCHED):
        for offset, _ in partition.timers.scheduled.waiting.missing(start, stop):
            return offset
    return subscription.ready_queue.oldest()


def oldest_untaken_offset(subscription: Subscription) -> int | None:
    """Return the first message that is ready, or that waits for a retry after its consumer reported an error."""
    delayed = (span for _, span in islice(subscription.delayed, _RANGES_SEARCHED))
    offsets = [span.start for span in delayed if span.history and span.history[-1].error]
    if (ready := subscription.ready_queue.oldest()) is not None:
        offsets.append(ready)
    return min(offsets, default=None)
