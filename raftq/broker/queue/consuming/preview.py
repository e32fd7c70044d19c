"""Tells in which order the next delivery would take a subscription's messages, without changing the state.

Order by offset or timestamp can be read directly. For other orders, the messages are taken from a copy of the
ready queue, which is built as a restore builds one, and therefore makes the same decisions.
"""

from collections.abc import Iterator
from copy import copy
from typing import Final

from raftq.broker.queue.ordering.by_time import TimestampQueue
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.ordering.ready_queue import FifoQueue, ReadyQueue
from raftq.broker.queue.ordering.scan_budget import ScanBudget
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.chunks import run
from raftq.broker.queue.structures.spans import ROWS_PER_SPAN, MessageSpan

COPY_COST_MAX: Final = 1_100
"""The largest ready queue that is copied, in messages that are sorted by key. More would stall the node."""
_PACKED_ROWS_PER_MESSAGE: Final = 4
"""This many rows of a fair or prioritized queue cost as much to copy as one such message."""


def can_preview(subscription: Subscription) -> bool:
    """Whether `next_offsets` is quick enough for this subscription."""
    is_direct = isinstance(subscription.ready_queue, FifoQueue | TimestampQueue)
    return is_direct or _copy_cost(subscription) <= COPY_COST_MAX


def next_offsets(partition: Partition, subscription: Subscription, *, after_acks: bool = False) -> Iterator[int]:
    """Yield the first offsets of the next delivery, in order. Stop using it when the state changes.

    With `after_acks`, it assumes that the messages in flight are acknowledged first.
    """
    if not subscription.ready_queue.messages or subscription.is_joining:
        return
    limit = partition.delivery_limit if partition.config.is_sqs else 0
    for span in _next_spans(partition, subscription, after_acks=after_acks):
        if limit and span.failures >= limit:
            return  # The delivery would dead-letter it, and take another message instead.
        yield from range(span.start, span.stop)


def _next_spans(partition: Partition, subscription: Subscription, *, after_acks: bool) -> Iterator[MessageSpan]:
    original = subscription.ready_queue
    if isinstance(original, FifoQueue):
        yield from original.waiting
        yield from original.new(original.first, original.last)
    elif isinstance(original, TimestampQueue):
        yield from original.upcoming()
    else:
        copied = _copy_ready_queue(partition, subscription)
        if after_acks:
            for span in subscription.in_flight.spans():
                copied.end(span.start, span.stop)
        while (head := copied.head()) is not None:
            yield head._replace(stop=head.start + 1)
            copied.take_head(head.start + 1)


def _copy_cost(subscription: Subscription) -> int:
    ready_queue = subscription.ready_queue
    if isinstance(ready_queue, PerKeyQueue):
        cost = ready_queue.in_fifos
    else:
        cost = ready_queue.encoding_cost * ROWS_PER_SPAN // _PACKED_ROWS_PER_MESSAGE
    if isinstance(ready_queue, PerKeyQueue | FairQueue):
        cost += subscription.in_flight_messages + subscription.delayed_messages
    return cost


def _copy_ready_queue(partition: Partition, subscription: Subscription) -> ReadyQueue:
    # A ready queue only reads its partition, except that it spends the budget for sorting messages by key.
    stand_in = copy(partition)
    stand_in.traits = copy(partition.traits)
    if partition.traits.scan_budget is not None:
        stand_in.traits.scan_budget = ScanBudget()
        stand_in.traits.scan_budget.refill()
    ready_queue = stand_in.new_ready_queue(subscription)
    run(ready_queue.restore(subscription.ready_queue.encoded(), subscription.outstanding()))
    if isinstance(ready_queue, FairQueue):
        run(ready_queue.count_retries(subscription.delayed.ranges(0, partition.next_offset)))
    return ready_queue
