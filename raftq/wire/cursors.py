"""Which cursors are readers' positions, and how far behind they are. Nodes and clients share these rules."""

from typing import Final

_MARKER_PREFIXES: Final = (
    "raftq-cancels-ready",
    "raftq-first-pass",
    "raftq-mirror-",
    "raftq-mirrored-from",
    "raftq-origin-",
    "raftq-pending-",
    "raftq-skipped-",
    "raftq-slot-",
    "raftq-unfolded-",
)
RESERVED_PREFIXES: Final = ("raftq-cancels-ready", "raftq-pending-", "raftq-skipped-")
"""Of the markers that only nodes write. Clients neither see nor change them."""
READS_ALL_PREFIX: Final = "raftq-pending-all-"
"""Of the marker that says that a cursor's reader reads all partitions."""


def is_marker(*, queue: str, cursor: str) -> bool:
    """Whether raftq keeps this cursor as a note, which is not meant to reach the end."""
    return cursor.startswith(_MARKER_PREFIXES) or (
        cursor == "checkpoint" and queue.endswith("kombu.topology")
    )


def cursor_lag(offset: int, *, first: int, end: int) -> int:
    """The retained messages from a cursor on. What retention has removed can no longer be read."""
    return max(end - max(offset, first), 0)
