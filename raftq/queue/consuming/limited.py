"""Takes messages for a receive or a lease within the queue's delivery limits."""

from collections.abc import Iterable

from raftq.queue.consuming.overdue import source_for
from raftq.queue.delivery_limits import UNLIMITED
from raftq.queue.effects import Effect
from raftq.queue.ordering.fair import FairQueue
from raftq.queue.ordering.ready_queue import take_ready
from raftq.queue.state.group import State
from raftq.queue.state.partition import Partition
from raftq.queue.state.subscription import Subscription
from raftq.queue.structures.spans import BOUNDS, Span

Turn = tuple[Partition, Subscription, int]
"""Where to take messages, and at most how many."""


def turns(partitions: Iterable[Partition], name: str, messages: int) -> list[Turn]:
    """A fair queue's partitions share a receive: first the one whose next key has the fewest in flight."""
    found = [
        (each, each.subscriptions[name], UNLIMITED)
        for each in partitions
        if name in each.subscriptions
    ]
    if len(found) < 2 or not any(each.is_fair and each.limits.is_fair for each, _, _ in found):
        return found
    ready = sorted([turn for turn in found if turn[1].ready_queue.deliverable], key=_in_flight)
    shared = [(*turn[:2], -(-messages // len(ready))) for turn in ready]
    return shared + ready + [turn for turn in found if turn not in ready]


def _in_flight(turn: Turn) -> int:
    ready_queue = turn[1].ready_queue
    if isinstance(ready_queue, FairQueue):
        return ready_queue.next_in_flight()
    return turn[1].in_flight_messages


def take_messages(
    state: State,
    turn: Turn,
    now: int,
    effects: list[Effect],
    *,
    wanted: tuple[int, int],
    first: bool,
) -> tuple[list[Span], int, int]:
    """Like `take_ready` for the `wanted` messages and bytes. The caller has touched the partition."""
    partition, subscription, most = turn
    messages, message_bytes = wanted
    throttle = subscription.throttle
    is_limited = throttle is not None or partition.is_fair or most < messages
    most = min(most, messages)
    if is_limited:
        if subscription.refill_at():  # This takes the place of the timer, which would wake others.
            effects += subscription.available
        subscription.refill(now)
    if throttle is not None:
        most = min(most, throttle.room(subscription.in_flight_messages))
    source = source_for(state, partition, subscription, now, effects)
    found = take_ready(
        source, partition.sizes, messages=most, message_bytes=message_bytes, first=first
    )
    if not is_limited:
        return found
    spans, count = found[0], most - found[1]
    if throttle is not None:
        throttle.spend(count)
    state.watch_limits(partition, subscription)
    bytes_left = (
        message_bytes - partition.sizes.total(map(BOUNDS, spans)) if spans else message_bytes
    )
    return _merged(spans) if partition.is_fair else spans, messages - count, bytes_left


def _merged(spans: list[Span]) -> list[Span]:
    """Join equal neighbours, so that the result does not depend on how they were taken."""
    found = spans[:1]
    for span in spans[1:]:
        last = found[-1]
        if last.stop == span.start and last[2:] == span[2:]:
            found[-1] = Span(last.start, *span[1:])
        else:
            found.append(span)
    return found


def may_lease_again(subscription: Subscription, offset: int) -> bool:
    """Whether a message whose lease has timed out may be put in flight again without a delivery."""
    throttle, ready_queue = subscription.throttle, subscription.ready_queue
    if throttle is not None and subscription.in_flight_messages >= throttle.limits.in_flight:
        return False
    return not isinstance(ready_queue, FairQueue) or ready_queue.has_room(offset)
