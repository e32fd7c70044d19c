"""Rewrites a dead letter for kombu as RabbitMQ would: with the header `x-death`, and its new routing key.

`relay.py` then publishes it to its queue's dead-letter exchange.
"""

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

from raftq.base.reserved_names import DEAD_ERROR_HEADER, DEAD_QUEUE_HEADER, DEAD_REASON_HEADER
from raftq.contrib.kombu.arguments import QueueSettings

MAX_LENGTH: Final = "maxlen"
"""RabbitMQ's reason, and the error text with which a publisher rejects a full queue's oldest."""


def refused_by(stored_name: str) -> dict[str, str]:
    """The headers of a dead letter that a full queue never stored."""
    return {DEAD_QUEUE_HEADER: stored_name, DEAD_REASON_HEADER: "overflow"}


def reason_in(headers: Mapping[str, Any]) -> str:
    """RabbitMQ's name for the reason of a forwarded dead letter."""
    reason = str(headers.get(DEAD_REASON_HEADER))
    is_overflow = reason == "overflow" or headers.get(DEAD_ERROR_HEADER) == MAX_LENGTH
    return MAX_LENGTH if is_overflow else reason


def dead_lettered(
    decoded: Mapping[str, Any], source: QueueSettings, reason: str, now: datetime
) -> tuple[dict[str, Any], str]:
    """Return the message to publish to the source's dead-letter exchange, and its routing key."""
    message = dict(decoded)
    origin = message.pop("delivery_info")
    exchange, key = origin.get("exchange", ""), origin.get("routing_key", "")
    headers = message["headers"] = dict(message["headers"])
    properties = message["properties"] = dict(message["properties"])
    death = {"count": 0, "reason": reason, "queue": source.name, "time": now}
    death |= {"exchange": exchange, "routing-keys": [key]}
    if (expiration := properties.pop("expiration", None)) is not None:
        death["original-expiration"] = expiration
    others = []
    for earlier in _deaths(headers):
        if (earlier.get("queue"), earlier.get("reason")) == (source.name, reason):
            death = earlier
        else:
            others.append(earlier)
    count = death.get("count")
    headers["x-death"] = [death | {"count": count + 1 if isinstance(count, int) else 1}, *others]
    for name, value in (("queue", source.name), ("reason", reason), ("exchange", exchange)):
        headers.setdefault(f"x-first-death-{name}", value)
        headers[f"x-last-death-{name}"] = value
    return message, key if source.dead_letter_key is None else source.dead_letter_key


def cycle(message: Mapping[str, Any]) -> set[str]:
    """The queues that the message has left since a consumer last rejected it.

    Returning to one of them could repeat forever without any consumer taking part.
    """
    queues = set()
    for death in _deaths(message["headers"]):
        if death.get("reason") == "rejected":
            break
        queues.add(str(death.get("queue")))
    return queues


def _deaths(headers: Mapping[str, Any]) -> list[dict[str, Any]]:
    deaths = headers.get("x-death")
    return [each for each in deaths if isinstance(each, dict)] if isinstance(deaths, list) else []
