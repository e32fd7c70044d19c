"""Tells in which order the next delivery would take a subscription's messages, without changing the state.

It takes them from a copy of the ready queue, which is built as a restore builds one. A restored replica
makes the same decisions as any other, so this holds for every ordering.
"""

from collections.abc import Iterator
from copy import copy
from typing import Final

from raftq.queue.ordering.fair import FairQueue
from raftq.queue.ordering.per_key import PerKeyQueue
from raftq.queue.ordering.ready_queue import ReadyQueue
from raftq.queue.ordering.scan_budget import ScanBudget
from raftq.queue.state.partition import Partition
from raftq.queue.state.subscription import Subscription
from raftq.queue.structures.chunks import run
from raftq.queue.structures.spans import ROWS_PER_SPAN

COPIED_ROWS_MAX: Final = 12_000
"""Copying a larger ready queue would stall the node. A backlog that is still one range has no rows."""


def next_offsets(
    partition: Partition, subscription: Subscription, *, after_acks: bool = False
) -> Iterator[int]:
    """Yield the first offsets of the next delivery, in order. Stop using it when the state changes.

    With `after_acks`, it assumes that the messages in flight are acknowledged first.
    """
    if not subscription.ready_queue.messages or subscription.is_joining:
        return
    if _rows_to_copy(subscription) > COPIED_ROWS_MAX:
        return
    ready_queue = _copy_ready_queue(partition, subscription)
    if after_acks:
        for span in subscription.in_flight.spans():
            ready_queue.end(span.start, span.stop)
    limit = partition.delivery_limit if partition.config.is_sqs else 0
    while (head := ready_queue.head()) is not None:
        if limit and head.failures >= limit:
            return  # The delivery would dead-letter it, and take another message instead.
        yield head.start
        ready_queue.take_head(head.start + 1)


def _rows_to_copy(subscription: Subscription) -> int:
    ready_queue = subscription.ready_queue
    if isinstance(ready_queue, PerKeyQueue):
        rows = ready_queue.in_fifos
    else:
        rows = ready_queue.encoding_cost * ROWS_PER_SPAN
    if isinstance(ready_queue, PerKeyQueue | FairQueue):
        rows += subscription.in_flight_messages + subscription.delayed_messages
    return rows


def _copy_ready_queue(partition: Partition, subscription: Subscription) -> ReadyQueue:
    # A ready queue only reads its partition, except that it spends the scan budget.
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
