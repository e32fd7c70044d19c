"""Validates and encodes the messages of a call, before the call first suspends.

Nothing that the caller can change is kept, so a reused dict or buffer cannot alter a message that is not yet
sent. A message's size is exact: that of its body, key and encoded headers, as a queue's `max_bytes` counts it.
The body stays apart from its `Envelope`, because only the queue's metadata says whether to encrypt it.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import add
from typing import Any, Final, NamedTuple

from raftq.base.batch import Headers, encode_headers
from raftq.base.env import Clock
from raftq.base.limits import MAX_KEY_BYTES, MAX_MESSAGE_BYTES
from raftq.base.text.parsing import shown
from raftq.client.encryption import Seal, seal_dead_error
from raftq.client.options import (
    NOTHING,
    PLAIN,
    MessageExtras,
    SharedOptions,
    each,
    each_key,
    read_many_options,
    read_options,
)
from raftq.errors import InvalidArgument, MessageTooLarge


class Envelope:
    """All of a message but its body. An empty key or empty headers mean none. It is never changed."""

    __slots__ = ("extras", "headers", "key", "shared", "size")

    def __init__(
        self, key: bytes = b"", headers: bytes = b"", extras: MessageExtras = PLAIN, shared: SharedOptions = NOTHING
    ) -> None:
        self.key = key
        self.headers = headers
        self.extras = extras
        self.shared = shared
        self.size = len(key) + len(headers)

    def sealed(self, seal: Seal) -> "Envelope":
        """Return the envelope for an encrypted body."""
        headers = seal_dead_error(self.headers, seal)
        return self if headers is self.headers else Envelope(self.key, headers, self.extras, self.shared)


BARE: Final = Envelope()


class MessageColumns(NamedTuple):
    """Messages in columns, with one item per message. An unused column is None."""

    bodies: list[bytes]
    keys: list[bytes] | None = None
    headers: list[bytes] | None = None
    times: list[int] | None = None
    due: list[int] | None = None
    expire: list[int] | None = None
    priorities: list[int] | None = None
    dedup: list[bytes | None] | None = None
    shared: SharedOptions = NOTHING

    def sizes(self) -> Iterable[int]:
        sizes: Iterable[int] = map(len, self.bodies)
        for column in (self.keys, self.headers):
            if column is not None:
                sizes = map(add, sizes, map(len, column))
        return sizes

    def sealed(self, seal: Seal) -> "MessageColumns":
        """Return the messages as an encrypted queue stores them."""
        headers = self.headers and [seal_dead_error(each, seal) for each in self.headers]
        return self._replace(bodies=list(map(seal, self.bodies)), headers=headers)

    def routes(self) -> Sequence[bytes | None] | None:
        """Return what selects each message's partition: its key, or else its dedup id."""
        if self.keys is None or self.dedup is None:
            return self.keys or self.dedup
        return [key or dedup for key, dedup in zip(self.keys, self.dedup, strict=True)]

    def between(self, start: int, stop: int) -> "MessageColumns":
        return self._chosen(lambda column: column[start:stop])

    def at(self, positions: Sequence[int]) -> "MessageColumns":
        return self._chosen(lambda column: [column[position] for position in positions])

    def _chosen(self, choose: Callable[[list[Any]], list[Any]]) -> "MessageColumns":
        fields: Iterator[Any] = (choose(field) if type(field) is list else field for field in self)
        return MessageColumns(*fields)


def as_bytes(body: object) -> bytes:
    """Return the body as bytes. Mutable buffers are copied. Raises: InvalidArgument, MessageTooLarge."""
    if isinstance(body, bytes):
        return body
    if isinstance(body, (bytearray, memoryview)):
        if (size := memoryview(body).nbytes) > MAX_MESSAGE_BYTES:  # Before it is copied.
            raise MessageTooLarge(f"a body has {size} bytes, and no max_message_bytes is above {MAX_MESSAGE_BYTES}")
        return bytes(body)
    raise InvalidArgument(f"a body must be bytes, not {type(body).__name__}; encode it first")


def checked_key(key: object) -> bytes:
    """Return the key, or empty bytes for none. Raises: InvalidArgument."""
    if key is None:
        return b""
    if type(key) is not bytes:
        raise InvalidArgument("a key must be bytes; encode it first")
    if len(key) > MAX_KEY_BYTES:
        raise InvalidArgument(f"a key must be at most {MAX_KEY_BYTES} bytes")
    return key


def envelope_of(key: bytes | None, headers: Headers | None, options: Mapping[str, Any], clock: Clock) -> Envelope:
    """Encode the arguments of one send. Raises: InvalidArgument."""
    extras, shared = read_options(options, clock.wall()) if options else (PLAIN, NOTHING)
    if key or headers:
        return Envelope(checked_key(key), checked_headers(headers), extras, shared)
    return Envelope(b"", b"", extras, shared) if options else BARE


def encode_many(
    bodies: Sequence[bytes], keys: object, headers: object, options: Mapping[str, Any], clock: Clock
) -> MessageColumns:
    """Encode the arguments of `send_many` or `append`. Raises: InvalidArgument."""
    if type(bodies) is not list and (
        not isinstance(bodies, Sequence) or isinstance(bodies, (str, bytes, bytearray, memoryview))
    ):
        raise InvalidArgument(f"bodies must be a list of bytes, not {shown(bodies)}")
    own_bodies = list(bodies)
    if not own_bodies:
        return MessageColumns([])
    if set(map(type, own_bodies)) != {bytes}:
        own_bodies = list(map(as_bytes, own_bodies))
    count = len(own_bodies)
    own_keys = None if keys is None else _key_column(keys, count)
    own_headers = None if headers is None else _header_column(headers, count)
    extras = read_many_options(options, count, clock.wall()) if options else ()
    return MessageColumns(own_bodies, own_keys, own_headers, *extras)


def _key_column(keys: object, count: int) -> list[bytes]:
    if type(keys) is bytes:
        return [checked_key(keys)] * count
    column: Any = each_key(keys, count)
    if set(map(type, column)) == {bytes} and max(map(len, column)) <= MAX_KEY_BYTES:
        return list(column)
    return list(map(checked_key, column))


def _header_column(headers: object, count: int) -> list[bytes]:
    given = each(headers, count, "headers")
    if given is None:
        return [checked_headers(headers)] * count
    column: list[bytes] = []
    previous, encoded = None, b""
    for item in given:
        if item is not previous:
            previous, encoded = item, checked_headers(item)
        column.append(encoded)
    return column


def checked_headers(headers: object) -> bytes:
    """Return the encoded headers, or empty bytes for none. Raises: InvalidArgument."""
    if headers is None:
        return b""
    if type(headers) is not dict and not isinstance(headers, Mapping):
        raise InvalidArgument(f"headers must map names to values, not {shown(headers)}")
    return encode_headers(headers)
