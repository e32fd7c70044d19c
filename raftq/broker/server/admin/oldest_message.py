"""Reports a subscription's oldest unfinished message in one group, for `why`. `oldest_reasons.py` words it."""

from collections.abc import Iterable
from typing import Final

from raftq.base.text.display import start_of
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.queries import READY
from raftq.broker.queue.administration.waits import key_followers, key_holder, wait_of
from raftq.broker.queue.config import BY_KEY
from raftq.broker.queue.ordering.fair import MAX_IN_FLIGHT_PER_KEY
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.server.admin.holders import SubscriptionHolders
from raftq.broker.server.admin.keys import KeyReader
from raftq.broker.server.stats import lag
from raftq.broker.server.stats.failures import error_summary
from raftq.broker.server.stats.limits import holding_limit
from raftq.log.host import Group

_KEY_BYTES_MAX: Final = 200


def oldest_message(
    group: Group, partitions: Iterable[Partition], name: str, *, queue_name: str, holders: SubscriptionHolders
) -> ops.OldestMessage | None:
    """Describe the message that determines the lag of the subscription `name`."""
    candidates = [
        (lag.age_us(group, partition, found.oldest), found.oldest, partition)
        for partition in partitions
        if name in partition.subscriptions
        and (found := lag.unfinished(partition, partition.subscriptions[name], queue_name))
    ]
    if not candidates:
        return None
    age_us, offset, partition = max(candidates, key=lambda each: each[0])
    subscription = partition.subscriptions[name]
    key = KeyReader(group).read(partition, offset)
    followers = key_followers(partition, subscription, offset)
    oldest: ops.OldestMessage = {
        "partition": partition.number,
        "age_us": age_us,
        "key": None if key is None else start_of(key, _KEY_BYTES_MAX),
        "message": _wait(group, partition, subscription, offset, holders),
        "limit": holding_limit(subscription, group.raft.log_time()),
        "followers": followers.messages,
        "has_more": followers.has_more,
        "is_hot": followers.is_hot,
    }
    can_wait_for_key = partition.config.ordering == BY_KEY or oldest["limit"] == MAX_IN_FLIGHT_PER_KEY
    if oldest["message"]["state"] == READY and can_wait_for_key:
        holder = key_holder(partition, subscription, offset)
        if holder is not None:
            oldest["key_holder"] = _wait(group, partition, subscription, holder, holders)
    return oldest


def _wait(
    group: Group, partition: Partition, subscription: Subscription, offset: int, holders: SubscriptionHolders
) -> ops.WaitingMessage:
    detail, session, since = wait_of(partition, subscription, offset)
    now = group.raft.log_time()
    return {
        "offset": offset,
        "state": detail.state,
        "deliveries": detail.delivery_count,
        "failures": detail.failures,
        "error": error_summary(detail.error),
        "session": session,
        "consumer": holders.name_of(partition, offset, session),
        "held_us": max(now - since, 0) if since else 0,
        "remaining_us": max(detail.until - now, 0),
        "is_skipped": subscription.marks.skipped.overlaps(offset, offset + 1),
    }
