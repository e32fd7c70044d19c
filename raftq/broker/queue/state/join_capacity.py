"""Estimates how much of `max_messages` and `max_bytes` a new subscription's backlog will take.

SUBSCRIBE and admission use this upper bound for a subscription that gets its backlog over several ticks. Only
the messages that all other subscriptions have finished, and that it can still receive, count again. Those are
dead letters, and what a queue with retain="log" retains. Measuring them exactly would visit every range in one
command.
"""

from itertools import chain, islice
from typing import Final

from raftq.broker.queue.config import REJECT
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.errors import RETRY_SOON_SECONDS, Busy

_MEASURED_SPANS: Final = 2_000
"""The most offset ranges that are looked at one by one for a quick bound."""
_MEASURED_BEFORE_REFUSAL: Final = 50_000
"""The same for a subscription that the quick bound would refuse."""


def capacity_to_join(partition: Partition, start: int) -> tuple[int, int]:
    """Return a quick bound on the messages and bytes that would count again for a subscription from `start`."""
    return _bound(partition, start, _MEASURED_SPANS)


def capacity_to_accept(partition: Partition, start: int) -> tuple[int, int]:
    """Return `capacity_to_join` if that fits, or else a closer bound, which is too slow to compute for every send."""
    quick = capacity_to_join(partition, start)
    if partition.has_room(*quick):
        return quick
    return _bound(partition, start, _MEASURED_BEFORE_REFUSAL)


def may_displace_backlog(partition: Partition, count: int, size: int) -> bool:
    """Whether this many more messages and bytes may take capacity that a joining subscription needs.

    Ticks add its backlog whatever the limits, so that capacity must stay free. An eviction frees none for certain,
    because the subscription takes back what becomes a dead letter or stays in a log.
    """
    joining = [each for each in partition.subscriptions.values() if each.is_joining]
    if not joining:
        return False
    starts = [max(each.start, each.seek.target) if each.seek else each.start for each in joining]
    start = max(min(starts), partition.bounds.earliest)
    if start >= partition.next_offset:
        return False
    matchings = [each.matching for each in joining if each.matching]
    if len(matchings) == len(joining):  # All have filters, which may want only a few of the messages.
        messages = sum(each.room_messages for each in matchings)
        message_bytes = sum(each.room_bytes for each in matchings)
        if not messages or partition.has_room(messages + count, message_bytes + size):
            return False
    may_evict = partition.config.overflow != REJECT
    # The rough bound costs less, and is enough unless the queue is nearly full.
    for bound in Partition.may_count_again, capacity_to_join:
        messages, message_bytes = bound(partition, start)
        if not (messages or may_evict) or partition.has_room(messages + count, message_bytes + size):
            return False
    return True


def room_is_reserved(partition: Partition) -> Busy:
    return Busy(
        f"queue {partition.queue}, partition {partition.number} may need its room for the "
        "backlog of a subscription that is new or seeking; retry",
        retry_after=RETRY_SOON_SECONDS,
    )


def _bound(partition: Partition, start: int, most: int) -> tuple[int, int]:
    messages_max, bytes_max = partition.may_count_again(start)
    retained_from = max(start, partition.bounds.keep_from)
    dead, dead_bytes = _dead_letters(partition, start, retained_from, most)
    retained, retained_bytes = _finished_in_log(partition, retained_from, most)
    return min(dead + retained, messages_max), min(dead_bytes + retained_bytes, bytes_max)


def _dead_letters(partition: Partition, start: int, stop: int, most: int) -> tuple[int, int]:
    """Return a bound on the messages and bytes of the receivable dead letters in [start, stop)."""
    dead = [each.dead for each in partition.subscriptions.values()]
    all_spans = chain.from_iterable(each.ranges(start, stop) for each in dead)
    spans = list(islice(all_spans, most + 1))
    if len(spans) > most:
        return sum(each.messages for each in dead), partition.sizes.between(start, stop)
    first_receivable = partition.bounds.annulled.first_missing
    ranges = []
    reached = start  # A message that is dead in several subscriptions counts once.
    for low, high in sorted(spans):
        first = first_receivable(max(low, reached))
        if first < high and first < stop:
            reached = min(high, stop)
            ranges.append((first, reached))
    return sum([high - low for low, high in ranges]), partition.sizes.total(ranges)


def _finished_in_log(partition: Partition, start: int, most: int) -> tuple[int, int]:
    """Return a bound on the receivable messages and bytes from `start` on that every subscription has finished."""
    end = partition.next_offset
    if not partition.subscriptions:
        return partition.bounds.unremoved_from(start)
    slowest = max(partition.subscriptions.values(), key=lambda each: _unfinished(each, start, end))
    annulled = partition.bounds.annulled.count_between(start, end)
    messages = end - start - _unfinished(slowest, start, end) - annulled
    if messages <= 0:
        return 0, 0
    counted = islice(slowest.finished.missing(max(start, slowest.start), end), most)
    return messages, partition.sizes.between(start, end) - partition.sizes.total(counted)


def _unfinished(subscription: Subscription, start: int, end: int) -> int:
    if start <= subscription.finished.first_missing(subscription.start):
        return subscription.unfinished
    return end - start - subscription.finished.count_between(start, end)
