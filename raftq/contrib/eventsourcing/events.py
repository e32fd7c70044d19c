"""Converts the `eventsourcing` library's stored events to raftq messages and back.

The key is the aggregate's id, and the body is the event's state.

An aggregate's versions can arrive out of order, as when a snapshot is taken of an earlier one. Such
a message also names the highest version so far, so a backward search knows where it can stop.

A key's history is *ascending* if its versions have all arrived in order. The last message says so, and thus
spares a search from reading the others. A writer adds that mark only if it knows the earlier messages to be
ascending. After a message without the mark, the history counts as unordered until it is read whole.
"""

from typing import TypeVar
from uuid import UUID

from eventsourcing.domain import CanInitAggregate, CanMutateAggregate
from eventsourcing.persistence import DataError, Notification, StoredEvent
from eventsourcing.utils import TopicError, resolve_topic

from raftq.client.internal.messages import BaseMessage

Value = TypeVar("Value")


def key_of(originator_id: UUID | str) -> bytes:
    return str(originator_id).encode()


def headers_of(event: StoredEvent, highest: int, *, is_ascending: bool) -> dict[str, str | int]:
    """Return an event's headers. `highest` and `is_ascending` describe the key's history with it included."""
    headers: dict[str, str | int] = {"topic": event.topic, "version": event.originator_version}
    if isinstance(event.originator_id, UUID):
        headers["uuid"] = True
    if highest > event.originator_version:
        headers["highest"] = highest
    if is_ascending:
        headers["asc"] = True
    return headers


def needs_predecessor(event: StoredEvent) -> bool:
    """Whether the library applies this event only to the version before it. A creation can have any version."""
    try:
        kind = resolve_topic(event.topic)
    except TopicError:
        return False
    return isinstance(kind, type) and issubclass(kind, CanMutateAggregate) and not issubclass(kind, CanInitAggregate)


def queue_id_of(message: BaseMessage) -> int:
    return message.source.target.queue_id


def is_ascending(message: BaseMessage) -> bool:
    """Whether the history of its key is known to be ascending up to this message."""
    return bool(message.headers.get("asc"))


def topic_of(message: BaseMessage) -> str:
    return _header(message, "topic", str)


def version_of(message: BaseMessage) -> int:
    return _header(message, "version", int)


def highest_of(message: BaseMessage) -> int:
    """The highest version among this message and the earlier ones of its key."""
    return _header(message, "highest" if "highest" in message.headers else "version", int)


def event_of(message: BaseMessage) -> StoredEvent:
    version = version_of(message)
    name = (message.key or b"").decode()
    originator_id = UUID(name) if message.headers.get("uuid") else name
    return StoredEvent(originator_id, version, topic_of(message), message.body)


def notification_of(message: BaseMessage) -> Notification:
    return Notification(**vars(event_of(message)), id=message.offset + 1)


def _header(message: BaseMessage, name: str, kind: type[Value]) -> Value:
    if not isinstance(value := message.headers.get(name), kind):
        raise DataError(f"offset {message.offset} of {message.queue!r} is not a stored event")
    return value
