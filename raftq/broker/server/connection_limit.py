"""Computes how many client connections fit within the process's limit on open files, for `listener.py`."""

from typing import Final

from raftq.base.limits import MAX_CONNECTIONS
from raftq.base.security.pending_connections import SMALL_PORT_CONNECTIONS, small_port_limit

BASE_DESCRIPTORS: Final = 192
"""For admin connections, the storage reserve, listeners, the event loop and refused clients."""

GROUP_DESCRIPTORS: Final = 12
"""Open segments, snapshots and temporary files of one replica."""

MEMBER_DESCRIPTORS: Final = 4

MAX_PENDING: Final = 2_048
"""Client connections that have not finished their handshake."""


def connection_limit(open_files: int, *, groups: int, members: int) -> int:
    """Return the descriptors left after storage, peers and probes, but at least `open_files` / 8."""
    reserved = BASE_DESCRIPTORS + GROUP_DESCRIPTORS * groups + MEMBER_DESCRIPTORS * members
    reserved += open_files // 32  # Deleted files stay open until their blocks are freed.
    reserved += 2 * (small_port_limit(open_files) - SMALL_PORT_CONNECTIONS)
    return min(MAX_CONNECTIONS, max(open_files - reserved, open_files // 8))
