"""Reads a subscription's message counts and oldest messages, for metrics and alerts.

Unlike `queries.describe_partition`, these functions visit few deliveries and no keys, so they are cheap.
"""

from itertools import islice
from typing import Final, NamedTuple

from raftq.broker.queue.administration.queries import first_ready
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


class Unfinished(NamedTuple):
    """Messages that somebody has yet to finish."""

    oldest: int
    """The lowest of their offsets."""
    messages: int


def counts(subscription: Subscription) -> MessageCounts:
    return MessageCounts(
        subscription.ready_queue.messages,
        subscription.in_flight_messages,
        subscription.delayed_messages,
        subscription.settled,
        subscription.dead.messages,
        sum(subscription.discarded.values()),
    )


def due(partition: Partition, subscription: Subscription) -> Unfinished | None:
    """The unfinished messages, without those that are scheduled for later."""
    messages = subscription.unfinished - subscription.scheduled_messages
    if not messages:
        return None
    unfinished = subscription.finished.missing(subscription.start, partition.next_offset)
    for start, stop in islice(unfinished, _RANGES_SEARCHED):
        for offset, _ in partition.timers.scheduled.waiting.missing(start, stop):
            return Unfinished(offset, messages)
    # So many scheduled messages come first that each state is asked for its oldest instead.
    offsets = [span.start for span in islice(subscription.in_flight.spans(), _RANGES_SEARCHED)]
    offsets += [span.start for _, span in islice(subscription.delayed, 1)]
    if (ready := first_ready(partition, subscription)) is not None:
        offsets.append(ready)
    return Unfinished(min(offsets), messages) if offsets else None


def untaken(subscription: Subscription) -> Unfinished | None:
    """The messages that are ready, or that wait for a retry after their consumer reported an error."""
    delayed = (span for _, span in islice(subscription.delayed, _RANGES_SEARCHED))
    failed = [span for span in delayed if span.history and span.history[-1].error]
    offsets = [span.start for span in failed]
    if subscription.ready_queue.messages and (ready := subscription.ready_queue.oldest()) is not None:
        offsets.append(ready)
    messages = subscription.ready_queue.messages + sum(span.stop - span.start for span in failed)
    return Unfinished(min(offsets), messages) if offsets else None
