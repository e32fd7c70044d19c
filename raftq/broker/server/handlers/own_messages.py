"""Cuts a subscription's messages out of stored batches, for a user who may not read the queue's others.

Rules:

1. Every batch is encoded anew, even if all its messages are delivered. The stored one names its producer, and
   whoever knows that id and may send could take the producer over.
2. A batch that cannot be unpacked fails the request. It never goes whole instead.
3. A dead letter that was returned to another subscription keeps only its marker. The client still has to
   acknowledge it (`raftq.client.consuming.foreign`).
"""

from collections.abc import Callable
from contextlib import suppress

from raftq.base import batch
from raftq.base.batch.returned import addressee_of, may_have_markers
from raftq.base.reserved_names import RETURNED_HEADER, WITHHELD_HEADER
from raftq.broker.server.routing.request import Request
from raftq.errors import ProtocolError


def may_read_all(request: Request, queue: str | None) -> bool:
    """Whether the caller may see every message of the queue. `queue` is None if this node lacks its name."""
    return not request.user_id or request.principal.may("receive", queue)


def cut_own(whole: batch.Batch, start: int, stop: int, *, queue: str, is_other: Callable[[str], bool]) -> bytes:
    """Encode the positions [start, stop) as a batch. `is_other` tells another subscription by its name."""
    data = whole.cut(start, stop)
    if not whole.header.flags & batch.HEADERS:
        return data
    part = batch.Batch(data, batch.read_header(data))
    if not may_have_markers(part):
        return data
    bodies, keys, headers, times = part.bodies(), part.keys(), part.encoded_headers(), list(part.times)
    for position, time_us in enumerate(times):
        with suppress(ProtocolError):  # Malformed headers have no marker.
            decoded = batch.decode_headers(headers[position])
            addressee = addressee_of(decoded, queue=queue, time_us=time_us)
            if addressee is not None and is_other(addressee):
                bodies[position] = b""
                keys[position] = None
                marker = {RETURNED_HEADER: decoded[RETURNED_HEADER], WITHHELD_HEADER: True}
                headers[position] = batch.encode_headers(marker)
    return batch.encode(
        bodies,
        queue=part.header.queue,
        partition=part.header.partition,
        keys=keys,
        headers=batch.EncodedHeaders(headers),
        times=times,
        priorities=list(part.priorities),
    )
