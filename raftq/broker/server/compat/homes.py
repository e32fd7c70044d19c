"""Adapts responses for clients up to release 0.2.0, which do not follow partition moves.

Such a client caches the Raft groups of a running consumer, but looks a transaction's queues up again.
If it saw a move, it would refuse its own transactions. So it is always told each partition's home, the
group in which the partition began, and that group relays its requests.
"""

from typing import Final

from raftq.base.limits import MAX_ANSWER_BYTES
from raftq.base.wire import cbor, transactions
from raftq.base.wire import operations as ops
from raftq.base.wire.frames import Frame, FrameKind
from raftq.log.machine import Buffer

_PLACEMENT: Final = b"placement"
_METADATA: Final = ops.METADATA.name.encode()
_REQUEST_BYTES_MAX: Final = 512


def is_affected(frame: Frame) -> bool:
    """Whether the response to this request may reveal a move."""
    if frame.kind == FrameKind.CONTROL and len(frame.body) <= _REQUEST_BYTES_MAX:
        return _METADATA in bytes(frame.body)
    return frame.kind == FrameKind.COMMIT


def hide_moves(kind: int, parts: tuple[Buffer, ...]) -> tuple[Buffer, ...]:
    """The response to a request that `is_affected`."""
    body = b"".join(parts)
    if kind == FrameKind.COMMITTED:
        committed = transactions.decode_committed(memoryview(body))
        return tuple(transactions.encode_committed(committed._replace(group=None)))
    if kind != FrameKind.CONTROLLED or _PLACEMENT not in body:
        return parts
    reply = cbor.decode(body, max_bytes=MAX_ANSWER_BYTES)
    for queue in reply["queues"] if "groups" in reply and "queues" in reply else ():
        queue.pop("placement", None)
        for route in queue["partitions"]:
            route["group"] = route.pop("home", route["group"])
    return (cbor.encode(reply, max_bytes=MAX_ANSWER_BYTES),)
