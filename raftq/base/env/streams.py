"""Writes to a connection or resets it, with the same result on every event loop and Python version."""

import socket
import struct
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from raftq.base.env import Buffer, Transport

_NO_LINGER: Final = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)
"""A `struct linger` that is switched on, for 0 seconds."""


def write(transport: Transport, data: Buffer) -> None:
    """Write `data`, or drop it if the connection is closing. uvloop would raise an error."""
    if not transport.is_closing():
        transport.write(data)


def write_vectors(transport: Transport, vectors: Sequence[Buffer]) -> None:
    """Write `vectors` without joining them, or drop them if the connection is closing.

    Use this instead of `transport.writelines`, which has two bugs in some versions of Python 3.12
    and later. On a lost connection it leaves the descriptor registered with the loop, so the next
    socket that gets its number hangs. And it never finishes sending an empty last vector, so the
    loop spins and the connection cannot close.
    """
    while vectors and not len(vectors[-1]):
        vectors = vectors[:-1]
    if vectors and not transport.is_closing():
        transport.writelines(vectors)


def reset(transport: Transport) -> None:
    """Break the connection, and discard what the other side has not received.

    `transport.abort` discards only the loop's buffer. The kernel would go on retransmitting its own after the close.
    """
    connection: Any = transport.get_extra_info("socket")
    if connection is not None and not transport.is_closing():
        with suppress(OSError):  # The other side may have reset it already.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
    transport.abort()
