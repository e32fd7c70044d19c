"""Defines the header with which a dead letter returns to only the subscription in which it failed.

A dead letter returns from a dead-letter queue as a new message. A header, the *marker*, names the one
subscription that it is for, the *addressee*. To all others the message is *foreign*. The state machine discards it
for them (`raftq.broker.queue.producing.filtering`), and clients acknowledge unseen the copies that still reach them.

A marker counts only in the queue and with the timestamp that it states. Otherwise a handler that
copies a returned message's headers to a new message would hide that message from other subscriptions.
"""

from typing import Final, NamedTuple

from raftq.base.batch import HEADERS, Batch, blobs_start
from raftq.base.batch.headers import Headers
from raftq.base.reserved_names import RETURNED_HEADER

SOME_OTHER: Final = "~"
"""Stands for a subscription whose name the user may not see. No subscription has this name."""

_ENCODED_NAME: Final = RETURNED_HEADER.encode()


class Marker(NamedTuple):
    """The queue in which a marker counts, and its addressee."""

    queue: str
    subscription: str


def marker_for(subscription: str, *, queue: str, time_us: int) -> str:
    return f"{queue} {subscription} {time_us}"


def _marker_of(headers: Headers, time_us: int) -> Marker | None:
    """Return a message's marker if it states the message's own timestamp."""
    text = headers.get(RETURNED_HEADER)
    if not isinstance(text, str):
        return None
    queue, _, rest = text.partition(" ")
    subscription, _, stated_time = rest.rpartition(" ")
    return Marker(queue, subscription) if subscription and stated_time == str(time_us) else None


def addressee_of(headers: Headers, *, queue: str, time_us: int) -> str | None:
    """Return the only subscription that a message is for, or None if it is for all."""
    marker = _marker_of(headers, time_us)
    return marker.subscription if marker is not None and marker.queue == queue else None


def header_bytes(batch: Batch) -> bytes:
    """Return the encoded headers of all messages, in which a name can be searched without decoding them."""
    header = batch.header
    headers_start = blobs_start(header) + header.body_bytes + header.key_bytes
    return bytes(batch.data[headers_start:])


def may_have_markers(batch: Batch) -> bool:
    """Whether the batch's headers contain the marker's name. This decodes none of them."""
    return bool(batch.header.flags & HEADERS) and _ENCODED_NAME in header_bytes(batch)


def markers_in(batch: Batch) -> dict[int, Marker]:
    """Return the markers of a batch's messages, by ascending position. Raises: ProtocolError."""
    markers = {}
    for position, (headers, time_us) in enumerate(zip(batch.headers(), batch.times, strict=True)):
        if (marker := _marker_of(headers, time_us)) is not None:
            markers[position] = marker
    return markers
