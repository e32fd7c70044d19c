"""What a skip or a redelivery can do with one message. The state machine, the wire and the clients share these."""

from typing import Final, Literal, get_args

MessageOutcome = Literal[
    "skipped",
    "redelivered",
    "after_delivery",
    "dead",
    "finished",
    "waiting",
    "forwarding",
    "not_retained",
    "removed",
    "cancelled",
    "duplicate",
    "expired",
    "filtered",
    "foreign",
    "unknown",
]
OUTCOMES: Final[tuple[MessageOutcome, ...]] = get_args(MessageOutcome)
"""Snapshots store an outcome as its position here, so a new one is declared last."""

CHANGES: Final = frozenset({"skipped", "redelivered", "after_delivery"})
"""The outcomes with which the call has changed the message."""
SUCCESSES: Final = CHANGES | {"dead", "waiting"}
"""Those with which the message is as the caller wants it."""

EXPLANATIONS: Final[dict[MessageOutcome, str]] = {
    "skipped": "it is a dead letter",
    "redelivered": "it will be delivered again",
    "after_delivery": "it is in flight, so this takes effect when a consumer settles it, stops or times out",
    "dead": "it was a dead letter already",
    "finished": "the subscription has already acknowledged or discarded it, or began after it",
    "waiting": "it was waiting for its delivery already",
    "forwarding": "it is on its way to the dead-letter queue",
    "not_retained": 'the queue does not retain it; only one with retain="log" does, until its retention ends',
    "removed": "keep_last or delete_key has removed it",
    "cancelled": "it was cancelled",
    "duplicate": "it is a duplicate of another message",
    "expired": "its time to live has passed",
    "filtered": "it does not match the subscription's filter",
    "foreign": "it is a dead letter that has returned to another subscription",
    "unknown": "the queue has no such message",
}
