"""Explains a subscription's oldest unfinished message for `raftq queue why`: what it waits for, and who holds that.

Each group's leader reports its oldest one, and the node that got the request words the oldest of those.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftq.base.ids import GroupId
from raftq.base.limits import SECOND
from raftq.base.text.display import in_quotes, start_of
from raftq.base.text.quantities import counted, rounded_duration
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.message_status import key_followers, key_holder, wait_of
from raftq.broker.queue.administration.queries import DELAYED, IN_FLIGHT, READY
from raftq.broker.queue.config import BY_KEY, QueueConfig
from raftq.broker.queue.ordering.fair import MAX_IN_FLIGHT_PER_KEY
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import MAX_IN_FLIGHT, PAUSED, Subscription
from raftq.broker.server.admin.consumer_list import SubscriptionHolders, unnamed_consumer
from raftq.broker.server.admin.fair_keys import KeyReader
from raftq.broker.server.stats import lag
from raftq.broker.server.stats.queue_samples import holding_limit
from raftq.broker.server.stats.recent_failures import error_summary
from raftq.log.host import Group

_KEY_BYTES_MAX: Final = 200

OVERTAKEN_US: Final = 5 * SECOND
"""A message that waits this long while others flow is a reason of its own."""
_NAMED_MAX: Final = 3
_SKIPPED: Final = ". It is skipped, and becomes a dead letter when that delivery ends; restart the consumer if it hangs"


def oldest_message(
    group: Group, partitions: Iterable[Partition], name: str, *, queue_name: str, holders: SubscriptionHolders
) -> ops.OldestMessage | None:
    """Describe the message that determines the lag of the subscription `name`."""
    candidates = [
        (found.lag.age_us, found.offset, partition)
        for partition in partitions
        if name in partition.subscriptions
        and (found := lag.oldest_due(group, partition, partition.subscriptions[name], queue_name))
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


class OldestWait(NamedTuple):
    """What is said of the oldest message."""

    text: str
    facts: dict[str, Any]
    is_overtaken: bool
    """Whether it waits for something that the flow of the others will not end."""


def oldest_of(
    parts: Mapping[GroupId, ops.GroupPart], reported: Mapping[tuple[int, int], str]
) -> ops.OldestMessage | None:
    """Return the oldest of the groups' messages. `reported` names the sessions that reach a leader indirectly."""
    found = [(group, part["oldest"]) for group, part in parts.items() if "oldest" in part]
    if not found:
        return None
    group, oldest = max(found, key=lambda each: each[1]["age_us"])
    for message in filter(None, (oldest["message"], oldest.get("key_holder"))):
        session = message["session"]
        unnamed = unnamed_consumer(session) if message["state"] == IN_FLIGHT else ""
        message["consumer"] = message["consumer"] or reported.get((group, session), unnamed)
    return oldest


def explain_oldest(oldest: ops.OldestMessage, config: QueueConfig, holders: Sequence[ops.NamedConsumer]) -> OldestWait:
    """`holders` are the consumers with messages in flight."""
    message = oldest["message"]
    holder = oldest.get("key_holder")
    partition = oldest["partition"]
    waits_for = _cause(oldest, config)
    key = "" if oldest["key"] is None else f", key {in_quotes(oldest['key'])}"
    text = f"the oldest message, {partition}/{message['offset']}{key}, is {_duration(oldest['age_us'])} old and "
    if waits_for in {"handler", "retry", "delay"}:
        text += _state(message)
    else:
        text += f"waits for {_awaited(waits_for, config, holders)}"
        text += _failures(message)
    if waits_for == PAUSED:
        holder = None
    if holder is not None:
        text += f": {partition}/{holder['offset']} has its key, and {_state(holder)}"
    if oldest["followers"]:
        waiting = counted(oldest["followers"], "message waits", "messages wait")
        text += f". Behind it {'at least ' * oldest['has_more']}{waiting} for that key"
    facts = {
        "partition": partition,
        "offset": message["offset"],
        "key": oldest["key"],
        "age_us": oldest["age_us"],
        "waits_for": waits_for,
        "key_held_by": None if holder is None else holder["offset"],
        "consumer": (holder or message)["consumer"] or None,
        "failures": message["failures"],
        "error": message["error"],
        "followers": oldest["followers"],
        "may_have_more_followers": oldest["has_more"],
    }
    return OldestWait(text, facts, _is_overtaken(oldest, waits_for))


def _cause(oldest: ops.OldestMessage, config: QueueConfig) -> str:
    message = oldest["message"]
    if message["state"] == IN_FLIGHT:
        return "handler"
    if message["state"] == DELAYED:
        return "retry" if message["failures"] or message["error"] else "delay"
    if oldest["limit"] != PAUSED and "key_holder" in oldest and config.ordering == BY_KEY:
        return "key"
    return oldest["limit"] or "consumer"


def _is_overtaken(oldest: ops.OldestMessage, waits_for: str) -> bool:
    """A failing message and a hot key count in every state, or the answer would depend on the moment."""
    message = oldest["message"]
    if oldest["age_us"] < OVERTAKEN_US:
        return False
    if message["failures"] or waits_for in {"retry", "key"} or message["held_us"] >= OVERTAKEN_US:
        return True
    return oldest["is_hot"] or (waits_for == "delay" and oldest["followers"] > 0)


def _awaited(waits_for: str, config: QueueConfig, holders: Sequence[ops.NamedConsumer]) -> str:
    if waits_for == "key":
        return "its key"
    if waits_for == PAUSED:
        return "the end of the pause"
    if waits_for == "consumer":
        return "a consumer" + ", after any of a higher priority" * (config.priorities > 1)
    text = f"the limit {waits_for}"
    if waits_for == MAX_IN_FLIGHT and holders:
        text += f" ({', '.join(_holding(each) for each in holders[:_NAMED_MAX])})"
    return text


def _holding(holder: ops.NamedConsumer) -> str:
    return f"{holder['consumer']} holds {holder['messages']}"


def _state(message: ops.WaitingMessage) -> str:
    remaining = _duration(message["remaining_us"])
    if message["state"] == IN_FLIGHT:
        held = _duration(message["held_us"])
        text = f"is in flight: {message['consumer']} has held it for {held}{_failures(message)}"
        return text + _SKIPPED * message["is_skipped"]
    if not message["deliveries"]:
        return f"is due in {remaining}"
    if message["failures"] or message["error"]:
        return f"waits for a retry in {remaining}{_failures(message)}"
    return f"was put off by {message['consumer'] or 'its consumer'}, for another {remaining}"


def _failures(message: ops.WaitingMessage) -> str:
    text = f", after {counted(message['failures'], 'failure')}" if message["failures"] else ""
    if text and message["consumer"] and message["state"] != IN_FLIGHT:
        text += f", the last in {message['consumer']}"
    return text + (f" ({in_quotes(message['error'])})" if message["error"] else "")


def _duration(micros: int) -> str:
    return rounded_duration(micros // SECOND)
