"""Tells what a subscription's oldest unfinished message waits for, and what waits behind it. It changes no state."""

from itertools import islice
from typing import Final, NamedTuple

from raftq.broker.queue.administration import queries
from raftq.broker.queue.administration.details import MessageDetail, detail_at
from raftq.broker.queue.config import BY_KEY
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription

_SEARCHED_SPANS: Final = 2_000
_SEARCHED_MESSAGES: Final = 32_768
_HOT_SHARE: Final = 4
"""A key is hot if one in so many of the unfinished messages is its own."""


class MessageWait(NamedTuple):
    """The state of one unfinished message."""

    detail: MessageDetail
    session: int
    """Who has it in flight, or else had it last; 0 for a lease, or if it was never delivered."""
    since: int
    """The log time of its delivery if it is in flight; else 0."""


class KeyFollowers(NamedTuple):
    """The later messages of a key, which cannot be finished before the oldest."""

    messages: int = 0
    has_more: bool = False
    """Whether the backlog is longer than the search, so that `messages` is a lower bound."""
    is_hot: bool = False
    """Whether they are so much of the backlog that more consumers would not help."""


def wait_of(partition: Partition, subscription: Subscription, offset: int) -> MessageWait:
    detail = detail_at(partition, subscription, offset)
    if detail.state == queries.IN_FLIGHT:
        standing = queries.standings_at(partition, subscription, [offset])[offset]
        return MessageWait(detail, session=standing.session, since=standing.since)
    return MessageWait(detail, session=detail.attempts[-1].session if detail.attempts else 0, since=0)


def key_holder(partition: Partition, subscription: Subscription, offset: int) -> int | None:
    """Find the message that has the key of a ready one: it is in flight, waits for a retry, or is not due yet.

    After a redrive or a seek, it can have a higher offset.
    """
    keys = partition.traits.keys
    ready_queue = subscription.ready_queue
    if keys is None or not isinstance(ready_queue, (PerKeyQueue, FairQueue)):
        return None
    key = keys.get(offset)
    if not key:
        return None
    if not ready_queue.has_outstanding(key):
        first = ready_queue.first_of_key(key)
        return first if first is not None and first < offset else None
    remaining = _SEARCHED_MESSAGES
    for span in islice(subscription.outstanding(), _SEARCHED_SPANS):
        values = keys.values(span.start, min(span.stop, span.start + remaining))
        if key in values:
            return span.start + values.index(key)
        remaining -= len(values)
    return None


def key_followers(partition: Partition, subscription: Subscription, offset: int) -> KeyFollowers:
    keys = partition.traits.keys
    if partition.config.ordering != BY_KEY or keys is None or not keys.get(offset):
        return KeyFollowers()
    key = keys.get(offset)
    searched = 0
    followers = 0
    unfinished = subscription.finished.missing(offset + 1, partition.next_offset)
    for start, stop in islice(unfinished, _SEARCHED_SPANS):
        values = keys.values(start, min(stop, start + _SEARCHED_MESSAGES - searched))
        followers += values.count(key)
        searched += len(values)
    is_hot = followers > 0 and (_HOT_SHARE * followers >= searched or not subscription.ready_queue.deliverable)
    has_more = searched == _SEARCHED_MESSAGES or next(unfinished, None) is not None
    return KeyFollowers(followers, has_more=has_more, is_hot=is_hot)
