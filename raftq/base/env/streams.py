"""Writes to a connection, with the same result on every event loop and Python version."""

from collections.abc import Sequence

from raftq.base.env import Buffer, Transport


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
