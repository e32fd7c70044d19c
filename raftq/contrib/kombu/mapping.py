"""Translates kombu's (AMQP's) queue names, topic patterns and messages to raftq's, and messages back.

A stored body is one line of JSON (content type, headers, properties) followed by the payload.
"""

import hashlib
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, Final

import amqp
import msgspec
from kombu.utils import json

from raftq.base.limits import DELAY_US_MAX, MAX_PRIORITIES, SECOND
from raftq.client.options import MessageOptions
from raftq.contrib.kombu.arguments import QueueSettings

_LONGEST_SECONDS: Final = DELAY_US_MAX / SECOND
_ZERO_TTL_SECONDS: Final = 0.1
"""A TTL of 0 means "only if a consumer is waiting", and a waiting consumer needs time to fetch."""
KEY_HEADER: Final = "x-key"
"""The header that gives a message its key. Celery copies a task's headers to its retries."""
_VALID_NAME: Final = re.compile(r"(?!\.|__)[A-Za-z0-9._-]{1,80}")
_GENERATED_NAME: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|\.pidbox$")
_AMQP_PROPERTIES: Final = frozenset(name for name, _ in amqp.Message.PROPERTIES)


class SendOptions(MessageOptions, total=False):
    """The options of `send` that a kombu message can set."""

    key: bytes


def queue_name(name: str) -> str:
    """Return the name if raftq accepts it, or else a readable part of it with a hash."""
    if _VALID_NAME.fullmatch(name):
        return name
    readable = re.sub(r"[^A-Za-z0-9._-]", "_", name).lstrip("._-")[:59] or "queue"
    digest = hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()
    return f"{readable}-{digest[:20]}"


def is_generated(queue: str) -> bool:
    """Whether no other process uses this name, as with Celery's reply, event and control queues."""
    return _GENERATED_NAME.search(queue) is not None


def topic_matches(pattern: str, key: str) -> bool:
    """Match as AMQP does: `*` is one word, and `#` any number of words, including none."""
    words = key.split(".") if key else []
    reached = {0}
    for part in pattern.split(".") if pattern else []:
        if part == "#" and reached:
            reached = set(range(min(reached), len(words) + 1))
        else:
            reached = {at + 1 for at in reached if at < len(words) and part in ("*", words[at])}
    return len(words) in reached


def send_options(message: Mapping[str, Any], queue: QueueSettings, now: float) -> SendOptions:
    """Return a message's key, priority, TTL and due time in a queue. `now` is seconds since 1970."""
    options: SendOptions = {}
    properties, headers = message["properties"], message["headers"]
    if (key := headers.get(KEY_HEADER)) not in (None, "", b""):
        options["key"] = key if isinstance(key, bytes) else str(key).encode(errors="surrogatepass")
    priority = int(properties.get("priority") or 0)
    if priority > 0 and queue.has_priorities:
        if queue.max_priority:
            priority = priority * MAX_PRIORITIES // (queue.max_priority + 1)
        options["priority"] = min(priority, MAX_PRIORITIES - 1)
    lifetimes = [] if queue.ttl is None else [queue.ttl]
    due = _due(headers)
    wait = 0.0 if due is None else max(due.timestamp() - now, 0)
    # A worker revokes an expired task when it is due. Dropping it would leave its result pending.
    if properties.get("expiration") is not None and not (wait and headers.get("expires")):
        lifetimes.append(float(properties["expiration"]) / 1000)
    # raftq's own TTL would run during the wait. Such a task waits in a worker, as with RabbitMQ.
    if wait and 2 * wait < (queue.native_ttl or _LONGEST_SECONDS):
        options["deliver_at"] = due
    if lifetimes:
        options["ttl"] = min(wait + (max(min(lifetimes), 0) or _ZERO_TTL_SECONDS), _LONGEST_SECONDS)
    return options


def _due(headers: Mapping[str, Any]) -> datetime | None:
    if "task" in headers and isinstance(eta := headers.get("eta"), str):
        with suppress(ValueError):  # The worker reports it. It also interprets a naive time.
            if (due := datetime.fromisoformat(eta)).tzinfo:
                return due
    return None


def encode(message: Mapping[str, Any], exchange: str, routing_key: str) -> bytes:
    head = {**message, "delivery_info": {"exchange": exchange, "routing_key": routing_key}}
    body = head.pop("body")
    try:
        line = json.dumps(head)
    except TypeError, ValueError:
        # kombu makes a property of any keyword of `publish`, and py-amqp ignores the unknown ones.
        known = {name: each for name, each in head["properties"].items() if name in _AMQP_PROPERTIES}
        line = json.dumps(head | {"properties": known})
    return b"\n".join([line.encode(), body.encode() if isinstance(body, str) else body])


def payload_size(stored: bytes) -> int:
    return len(stored) - stored.find(b"\n") - 1


def has_countdown(stored: bytes) -> bool:
    with suppress(ValueError):
        return _due(decode(stored)["headers"]) is not None
    return False


def decode(stored: bytes) -> dict[str, Any]:
    """Return the arguments of a kombu message. Raises ValueError if `encode` did not write it."""
    line, _, body = stored.partition(b"\n")
    try:
        head = _parse(line)
        return {
            "body": body,
            **{name: head[name] for name in ("content_type", "content_encoding")},
            **{name: dict(head[name]) for name in ("headers", "properties", "delivery_info")},
        }
    except Exception as error:  # Applications register their own JSON decoders.
        raise ValueError("not a kombu message") from error


def _parse(line: bytes) -> Any:
    """Parse JSON with msgspec if possible. Only kombu's parser knows its tagged types, NaN and lone surrogates."""
    if b'"__type__"' not in line:
        try:
            return msgspec.json.decode(line)
        except msgspec.DecodeError:
            pass
    return json.loads(line)
