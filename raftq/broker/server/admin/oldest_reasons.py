"""Words, for `raftq queue why`, which message is the oldest, what it waits for, and who holds that. No I/O."""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftq.base.ids import GroupId
from raftq.base.limits import SECOND
from raftq.base.text.display import in_quotes
from raftq.base.text.durations import rounded_duration
from raftq.base.text.plurals import counted
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.queries import DELAYED, IN_FLIGHT
from raftq.broker.queue.config import BY_KEY, QueueConfig
from raftq.broker.queue.state.throttle import MAX_IN_FLIGHT, PAUSED
from raftq.broker.server.admin.holders import unnamed_consumer

OVERTAKEN_US: Final = 5 * SECOND
"""A message that waits this long while others flow is a reason of its own."""
_NAMED_MAX: Final = 3
_SKIPPED: Final = ". It is skipped, and becomes a dead letter when that delivery ends; restart the consumer if it hangs"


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


def explain(oldest: ops.OldestMessage, config: QueueConfig, holders: Sequence[ops.NamedConsumer]) -> OldestWait:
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
