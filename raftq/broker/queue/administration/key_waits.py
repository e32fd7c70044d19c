"""Tells which messages wait for an earlier one of their key, in a queue with ordering="key".

It explains to an operator why a message is not delivered, and changes no state.
"""

from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Final

from raftq.broker.queue.administration.queries import DELAYED, READY, Standing
from raftq.broker.queue.config import BY_KEY
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription

_SEARCHED_TOGETHER: Final = 32_768
"""The messages in one step through a backlog that is not yet indexed by key."""


def behind_their_keys(
    partition: Partition, subscription: Subscription, messages: Iterable[Standing]
) -> Iterator[list[int]]:
    """Yield the offsets of the `messages` that an earlier one of their key blocks, or will once they are due.

    Each list is the result of one short step. Commands may be applied between the steps.
    """
    ready_queue = subscription.ready_queue
    keys = partition.traits.keys
    if partition.config.ordering != BY_KEY or keys is None:
        return
    assert isinstance(ready_queue, (PerKeyQueue, FairQueue)), "only these keep order by key"
    behind = []
    first_by_key: dict[int, int] = {}
    for message in sorted(messages, key=attrgetter("start")):
        if message.state not in {READY, DELAYED}:
            continue
        offset = message.start
        key = keys.get(offset)
        first = ready_queue.first_of_key(key)
        has_earlier = key in first_by_key or (first is not None and first < offset)
        is_outstanding = message.state == DELAYED and message.delivery_count > 0
        if has_earlier or (ready_queue.has_outstanding(key) and not is_outstanding):
            behind.append(offset)
        else:
            first_by_key[key] = offset
    unindexed = ready_queue.unindexed
    yield behind
    if unindexed is not None:
        yield from _search_backlog(subscription, keys, unindexed, first_by_key)


def _search_backlog(
    subscription: Subscription, keys: MessageColumn, start: int, offset_by_key: dict[int, int]
) -> Iterator[list[int]]:
    """Yield those of the offsets whose keys have an earlier unfinished message from `start` on."""
    wanted = dict(offset_by_key)
    while start < (end := max(wanted.values(), default=0)):
        stop = min(start + _SEARCHED_TOGETHER, end)
        behind = []
        for offset, key in enumerate(keys.values(start, stop), start):
            is_earlier = key in wanted and offset < wanted[key]
            if is_earlier and not subscription.finished.overlaps(offset, offset + 1):
                behind.append(wanted.pop(key))
        yield behind
        start = subscription.finished.first_missing(stop)
