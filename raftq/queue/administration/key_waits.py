"""Tells which messages wait for an earlier one of their key. It changes no state."""

from collections.abc import Iterable
from typing import Final

from raftq.queue.administration.queries import DELAYED, READY, Standing
from raftq.queue.config import BY_KEY
from raftq.queue.ordering.fair import FairQueue
from raftq.queue.ordering.per_key import PerKeyQueue
from raftq.queue.ordering.traits import Column
from raftq.queue.state.partition import Partition
from raftq.queue.state.subscription import Subscription

_SEARCHED_MAX: Final = 131_072
"""The most messages that are searched of a backlog that is not yet indexed by key. More would stall the node."""


def behind_their_keys(
    partition: Partition, subscription: Subscription, messages: Iterable[Standing]
) -> list[int]:
    """The offsets of those of these single messages that their keys hold back, or will once they are due."""
    ready_queue = subscription.ready_queue
    keys = partition.traits.keys
    waiting = [each for each in messages if each.state in {READY, DELAYED}]
    if partition.config.ordering != BY_KEY or keys is None or not waiting:
        return []
    assert isinstance(ready_queue, PerKeyQueue | FairQueue), "only these keep order by key"
    last = max(each.start for each in waiting)
    unindexed = ready_queue.unindexed
    start = last if unindexed is None else max(unindexed, last - _SEARCHED_MAX)
    wanted = {keys.get(each.start) for each in waiting}
    first_unindexed = _first_offsets(subscription, keys, range(start, last), wanted)
    behind = []
    for message in waiting:
        offset = message.start
        key = keys.get(offset)
        first = ready_queue.first_of_key(key)
        if first is None:
            first = first_unindexed.get(key, offset)
        is_outstanding = message.state == DELAYED and message.delivery_count > 0
        if first < offset or (ready_queue.has_outstanding(key) and not is_outstanding):
            behind.append(offset)
    return behind


def _first_offsets(
    subscription: Subscription, keys: Column, offsets: range, wanted: set[int]
) -> dict[int, int]:
    """The first unfinished offset of each wanted key."""
    firsts: dict[int, int] = {}
    values = keys.values(offsets.start, offsets.stop) if offsets else []
    for offset, key in zip(offsets, values, strict=True):
        is_new = key in wanted and key not in firsts
        if is_new and not subscription.finished.overlaps(offset, offset + 1):
            firsts[key] = offset
    return firsts
