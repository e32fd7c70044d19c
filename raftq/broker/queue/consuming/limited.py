"""Takes messages from a partition's ready queue within the delivery limits, for DELIVER and LEASE.

The limits are a pause, a maximum in flight and a rate. This module also decides in which order, and for how many
messages, a receive visits the partitions of a fair queue.
"""

from collections.abc import Iterable

from raftq.broker.queue.consuming.overdue import source_for
from raftq.broker.queue.delivery_limits import UNLIMITED
from raftq.broker.queue.effects import Effect
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.ready_queue import take_ready
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.spans import BOUNDS, MessageSpan, merge_equal

PartitionVisit = tuple[Partition, Subscription, int]
"""One visit of a receive: where to take messages, and at most how many."""


def partition_visits(partitions: Iterable[Partition], name: str, messages: int) -> list[PartitionVisit]:
    """The order in which a receive visits the partitions that have the subscription `name`.

    A fair queue's partitions first get equal shares, so that one partition's keys cannot fill the
    receive. A second round takes what is still missing.
    """
    found = [(each, each.subscriptions[name], UNLIMITED) for each in partitions if name in each.subscriptions]
    if len(found) < 2 or not any(each.is_fair and each.limits.is_fair for each, _, _ in found):
        return found
    ready = [(partition, each, most) for partition, each, most in found if each.ready_queue.deliverable]
    ready.sort(key=_in_flight)
    shares = [(partition, each, -(-messages // len(ready))) for partition, each, _ in ready]
    return shares + ready + [turn for turn in found if turn not in ready]


def _in_flight(turn: PartitionVisit) -> int:
    """The messages in flight of the key that the partition would serve next. The fewest go first."""
    _, subscription, _ = turn
    if isinstance(subscription.ready_queue, FairQueue):
        return subscription.ready_queue.next_in_flight()
    return subscription.in_flight_messages


def take_messages(
    state: QueueGroupState,
    turn: PartitionVisit,
    now: int,
    effects: list[Effect],
    *,
    wanted: tuple[int, int],
    first: bool,
) -> tuple[list[MessageSpan], int, int]:
    """Take up to the `wanted` messages and bytes; return their ranges, and how much of each is still wanted.

    With `first`, one message may exceed the bytes, or a large one could never be received.
    The caller has called `state.touch` on the partition.
    """
    partition, subscription, most = turn
    messages, message_bytes = wanted
    throttle = subscription.throttle
    is_limited = throttle is not None or partition.is_fair or most < messages
    most = min(most, messages)
    if is_limited:
        if subscription.refill_at():  # This replaces the timer, which would wake others.
            effects += subscription.available
        subscription.refill(now)
    if throttle is not None:
        most = min(most, throttle.room(subscription.in_flight_messages))
    source = source_for(state, partition, subscription, now, effects)
    if source is None:
        found: tuple[list[MessageSpan], int, int] = ([], most, message_bytes)
    else:
        found = take_ready(source, partition.sizes, messages=most, message_bytes=message_bytes, first=first)
    if not is_limited:
        return found
    spans, unused, _ = found
    count = most - unused
    if throttle is not None:
        throttle.spend(count)
    state.watch_limits(partition, subscription)
    if spans:
        # `take_ready` stops counting bytes once it has `most`, but the receive may want more.
        message_bytes -= partition.sizes.total(map(BOUNDS, spans))
    if partition.is_fair:
        spans = merge_equal(spans)  # The result must not depend on how they were taken.
    return spans, messages - count, message_bytes


def may_lease_again(subscription: Subscription, offset: int) -> bool:
    """Whether a message whose lease has timed out may be put in flight again without a delivery."""
    throttle, ready_queue = subscription.throttle, subscription.ready_queue
    if throttle is not None and subscription.in_flight_messages >= throttle.limits.in_flight:
        return False
    return not isinstance(ready_queue, FairQueue) or ready_queue.has_room(offset)
