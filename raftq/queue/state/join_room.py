"""Bounds the room that a subscription needs under `max_messages` and `max_bytes` if it joins in steps.

It needs room only for messages that all other subscriptions have finished, and that it can still receive.
Those are dead letters, and what a log retains. Measuring them exactly would visit every range in one command.
"""

from itertools import chain, islice
from typing import Final

from raftq.queue.state.partition import Partition
from raftq.queue.state.subscription import Subscription

_MEASURED_SPANS: Final = 2_000
"""The most spans of dead letters that are looked at one by one."""


def room_to_join(partition: Partition, start: int) -> tuple[int, int]:
    """Return a bound on the messages and bytes that would count again for a subscription from `start`."""
    messages_max, bytes_max = partition.may_count_again(start)
    retained_from = max(start, partition.line.keep_from)
    messages, message_bytes = _dead_letters(partition, start, retained_from)
    if retained := _finished_in_log(partition, retained_from):
        messages += retained
        message_bytes += partition.sizes.between(retained_from, partition.next_offset)
    return min(messages, messages_max), min(message_bytes, bytes_max)


def _dead_letters(partition: Partition, start: int, stop: int) -> tuple[int, int]:
    """Return a bound on the messages and bytes of the receivable dead letters in [start, stop)."""
    dead = [each.dead for each in partition.subscriptions.values()]
    all_spans = chain.from_iterable(each.ranges(start, stop) for each in dead)
    spans = list(islice(all_spans, _MEASURED_SPANS + 1))
    if len(spans) > _MEASURED_SPANS:
        return sum(each.messages for each in dead), partition.sizes.between(start, stop)
    first_receivable = partition.line.annulled.first_missing
    ranges = [(first_receivable(max(low, start)), min(high, stop)) for low, high in spans]
    return partition.backlog.measure((low, high) for low, high in ranges if low < high)


def _finished_in_log(partition: Partition, start: int) -> int:
    """Return a bound on the receivable messages from `start` on that every subscription has finished."""
    end = partition.next_offset
    unfinished = max(_unfinished(each, start, end) for each in partition.subscriptions.values())
    annulled = partition.line.annulled.count_between(start, end)
    return max(end - start - unfinished - annulled, 0)


def _unfinished(subscription: Subscription, start: int, end: int) -> int:
    if start <= subscription.finished.first_missing(subscription.start):
        return subscription.unfinished
    return end - start - subscription.finished.count_between(start, end)
