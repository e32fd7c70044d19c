"""Signs and verifies lease handles, which are like the receipt handles of SQS.

A lease is a delivery that is not tied to a connection, and is settled by its handle. A group signs its handles
with a replicated key, so any of its leaders can verify them. This module also builds the ids of requests that
lease messages for several workers.
"""

import re
from hashlib import blake2b
from hmac import compare_digest
from struct import Struct
from typing import Final, NamedTuple

_FIELDS: Final = Struct("<IIQQ")
_KEY_BYTES: Final = 16
_QUEUE_BYTES: Final = 4
_TAG_BYTES: Final = 18
HANDLE_BYTES: Final = _FIELDS.size + _TAG_BYTES

ROW: Final = Struct(f"<{HANDLE_BYTES}sq")
"""A handle and a time in microseconds."""
ACK: Final = -1
"""In place of a row's time, it asks to acknowledge the message."""
INVALID: Final = "invalid"

_SHARED_ID: Final = re.compile(r"share=([1-9][0-9]{0,3}) ")


class LeaseHandle(NamedTuple):
    """The message and the delivery that a handle names."""

    queue: int
    partition: int
    delivery: int
    offset: int


def sign(handle: LeaseHandle, subscription: str, key: bytes) -> bytes:
    fields = _FIELDS.pack(*handle)
    return fields + blake2b(fields + subscription.encode(), key=key, digest_size=_TAG_BYTES).digest()


def read(data: bytes) -> LeaseHandle:
    """The fields of `HANDLE_BYTES` bytes, unverified."""
    return LeaseHandle._make(_FIELDS.unpack_from(data))


def verify(data: bytes, queue: int, subscription: str, key: bytes) -> LeaseHandle | None:
    """The handle, if it was signed with this key for this subscription.

    A key from another cluster is followed by the id that the queue had there.
    """
    if len(key) == _KEY_BYTES + _QUEUE_BYTES:
        key, queue = key[:_KEY_BYTES], int.from_bytes(key[_KEY_BYTES:], "little")
    handle = read(data)
    is_signed = key and compare_digest(sign(handle, subscription, key), data)
    return handle if is_signed and handle.queue == queue else None


def shared_request_id(unique: str, share: int) -> str:
    """The id of a request for several workers, each of which gets `share` messages.

    The share is only for statistics.
    """
    return f"share={share} {unique}"


def share_of(request_id: str) -> int | None:
    """Return the messages per worker in a request's id, or None if all go to one worker."""
    match = _SHARED_ID.match(request_id)
    return int(match[1]) if match else None
