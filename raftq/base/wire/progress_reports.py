"""Encodes the progress report, by which a client tells a slow node or link from a dead one.

It is the body of a PONG that a node sends unasked to a client with the feature `progress`:

    {received, slow}

`received` counts all bytes that the node has read from the connection, after TLS. `slow` holds
sentences about slow disks, slow links and starved processes in the cluster. Unknown fields are ignored.

In turn, a client on a slow link puts its round trip, in milliseconds, in the `stream` field of its PINGs.
"""

from typing import Final, NamedTuple

from raftq.base.wire import cbor
from raftq.base.wire.frames import FrameKind, encode_frame
from raftq.errors import ProtocolError

SENTENCES_MAX: Final = 4


class ProgressReport(NamedTuple):
    """How far a node has read a client's requests, and what keeps it from responding sooner."""

    received: int
    slow: tuple[str, ...] = ()


def progress_frame(progress: ProgressReport) -> bytes:
    body = cbor.encode({"received": progress.received, "slow": list(progress.slow[:SENTENCES_MAX])})
    return b"".join(encode_frame(FrameKind.PONG, 0, body))


def ping_frame(round_trip_millis: int) -> bytes:
    return b"".join(encode_frame(FrameKind.PING, round_trip_millis))


def decode_progress(body: memoryview | bytes) -> ProgressReport:
    """Decode the body of a PONG. Raises: ProtocolError."""
    values = cbor.decode(body)
    received, slow = values.get("received"), values.get("slow")
    if type(received) is not int or type(slow) is not list or not all(type(s) is str for s in slow):
        raise ProtocolError("a progress report needs the number `received` and the texts `slow`")
    return ProgressReport(received, tuple(slow[:SENTENCES_MAX]))
