"""Gives a forwarded dead letter of a queue with semantics="sqs" the headers and times that SQS would.

`forwarder.py` calls it while it builds a batch for the dead-letter queue.
"""

from collections.abc import Sequence
from typing import Any

from raftq.base.batch import KEEPS_AGE
from raftq.base.limits import DELAY_US_MAX
from raftq.base.queue_options import LABEL_PREFIX
from raftq.base.reserved_names import DEAD_HEADER_PREFIX, SQS_CREATED_LABEL
from raftq.broker.metadata import Queue
from raftq.broker.queue.commands import NO_SESSION
from raftq.broker.queue.config import BY_KEY, DISCARD, SQS
from raftq.broker.queue.consuming.requeueing import NACKED


def _is_sqs(queue: Queue) -> bool:
    return queue.config.get("semantics") == SQS


def origin(source: Queue, letter: dict[str, Any]) -> dict[str, str | int]:
    """Return more headers on the origin, without their prefix. They span a chain of dead-letter queues.

    `first-position` is what the gateway derives the message's id from.
    """
    if not _is_sqs(source):
        return {}
    headers, history = letter["headers"], letter["history"]
    earlier = headers.get(DEAD_HEADER_PREFIX + "total-deliveries")
    if not (type(earlier) is int and 0 < earlier < 1 << 32):
        earlier = 0
    # A lease is nacked only if its caller has gone, so nobody has received the message.
    unseen = sum(each.outcome == NACKED and each.session == NO_SESSION for each in history)
    fields: dict[str, str | int] = {"total-deliveries": earlier + letter["delivery_count"] - unseen}
    if DEAD_HEADER_PREFIX + "first-position" not in headers:
        created = source.config.get(LABEL_PREFIX + SQS_CREATED_LABEL, "")
        fields["first-position"] = f"{source.name} {source.queue} {created} {letter['partition']} {letter['offset']}"
        if history:
            fields["first-delivered"] = history[0].handed_out_at
    return fields


def times(source: Queue, target: Queue, letters: Sequence[dict[str, Any]], now: int) -> dict[str, Any]:
    """The arguments of `batch.encode` that concern time.

    Between SQS queues, a standard message keeps its age and a FIFO message is sent anew.
    """
    sent = {"times": [letter["timestamp"] for letter in letters]}
    if not (_is_sqs(source) and _is_sqs(target)):
        return sent
    if target.config.get("ordering") == BY_KEY:
        return {"times": now}
    if source.config.get("message_ttl_us") and source.config.get("on_expiry") != DISCARD:
        return sent  # Messages that are dead-lettered for their age would expire again at once.
    arrivals = [max(min(letter["arrived_at"], now), DELAY_US_MAX + 1) for letter in letters]
    return {**sent, "ttl_us": KEEPS_AGE, "due": arrivals}
