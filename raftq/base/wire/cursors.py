"""How far a reader's cursor is behind. Nodes and clients share this, so that they report the same lag."""

from collections.abc import Mapping, Sequence
from typing import Final

from raftq.base.text.plurals import counted
from raftq.base.wire import operations as ops
from raftq.errors import RETRY_SOON_SECONDS, Busy, QueueNotEmpty

_UNREADABLE: Final = frozenset({"creating", "restoring", "standby", "deleting"})


def cursor_lag(offset: int, *, first: int, end: int) -> int:
    """The retained messages from a cursor on. What retention has removed can no longer be read."""
    return max(end - max(offset, first), 0)


def has_readers(config: Mapping[str, object], state: str) -> bool:
    """Whether a queue with these options is a log, in a state in which it can be read."""
    return config.get("retain") == "log" and state not in _UNREADABLE


def unread_text(partitions: Sequence[ops.PartitionStatus]) -> str | None:
    """Say what a log's readers would miss, in words that follow its name, or return None.

    A reader of all partitions commits in each that it knows. So if just the first ones have cursors,
    the others may have been added since, and are unread.

    Raises: Busy while a partition has yet to become part of the log.
    """
    sizes = {row["partition"]: row["next_offset"] - row["first_offset"] - row.get("removed", 0) for row in partitions}
    if not any(sizes.values()):
        return None
    if not all("log" in row for row in partitions):
        raise Busy("the queue is being updated; retry", retry_after=RETRY_SOON_SECONDS)
    lags = {row["partition"]: row["log"]["cursor_lag"] for row in partitions}
    count = sum(lag or 0 for lag in lags.values())
    read = {number for number, lag in lags.items() if lag is not None}
    unseen = sum(size for number, size in sizes.items() if number not in read)
    where = ""
    if unseen and read and max(read) == len(read) - 1:
        count += unseen
        where = f" (none is committed after partition {max(read)})"
    if not count:
        return None
    return f"has a cursor that is behind{where}, with {count} of {counted(sum(sizes.values()), 'message')} unread"


def unread_error(name: str, problem: str) -> QueueNotEmpty:
    """The refusal to delete a log, for a `problem` from `unread_text`."""
    return QueueNotEmpty(f"log {name!r} {problem}; let its readers finish, drop their cursors, or delete it with force")
