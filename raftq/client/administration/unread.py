"""Keeps `delete_queue` from deleting a log while a reader's cursor is behind, unless it is forced.

A log is a queue with `retain="log"`, and a cursor is a reader's committed offset. The client checks this, not
the node: its DELETE_QUEUE looks only at subscriptions, which earlier releases rely on when they move a queue.
"""

import logging
from contextlib import suppress
from typing import Any, Final

from raftq.base.reserved_names import is_internal_cursor
from raftq.base.security.permissions import Grant, User
from raftq.base.text.plurals import counted
from raftq.base.wire import operations as ops
from raftq.base.wire.cursors import cursor_lag
from raftq.client.transport.paging import Send, fetch_pages
from raftq.errors import AccessDenied, ProtocolError, QueueNotEmpty, QueueNotFound

_log = logging.getLogger("raftq.client")

_UNREADABLE: Final = frozenset({"creating", "restoring", "standby", "deleting"})


async def check_read(send: Send[Any], queue: ops.QueueDefinition) -> None:
    """Check that no cursor of a log is behind.

    Raises: QueueNotEmpty, unless the node will refuse the deletion for a better reason.
    """
    if queue["config"].get("protected") or not (problem := await unread(send, queue)):
        return
    with suppress(ProtocolError):  # Release 0.1.0 has no users.
        row = await send(ops.WHOAMI())
        if not User(row["name"], tuple(map(Grant._make, row["grants"]))).may("manage", queue["name"]):
            return
    raise QueueNotEmpty(
        f"log {queue['name']!r} {problem}; let its readers finish, drop their cursors, or delete it with force"
    )


async def unread(send: Send[Any], queue: ops.QueueDefinition) -> str | None:
    """Say what readers would miss, in words that follow the log's name, or return None.

    A reader of all partitions commits in each that it knows. So if just the first ones have cursors,
    the others may have been added since, and are unread.
    """
    if queue["config"].get("retain") != "log" or queue["state"] in _UNREADABLE:
        return None
    name = queue["name"]
    try:
        paged = ops.DESCRIBE_QUEUE(name=name, subscription="default")
        pages = await fetch_pages(send, ops.DESCRIBE_QUEUE(name=name), paged)
    except QueueNotFound:  # It may have moved to another cluster, leaving a remnant to delete.
        return None
    rows: list[ops.PartitionStatus] = [row for page in pages for row in page["partitions"]]
    sizes = [row["next_offset"] - row["first_offset"] - row.get("removed", 0) for row in rows]
    if not any(sizes):
        return None
    try:
        lags = await _largest_lags(send, name, rows)
    except AccessDenied:
        _log.warning("cannot check the cursors of %r: older nodes need the receive permission", name)
        return None
    count = sum(lag or 0 for lag in lags)
    read = sorted(row["partition"] for row, lag in zip(rows, lags, strict=True) if lag is not None)
    unseen = sum(size for size, lag in zip(sizes, lags, strict=True) if lag is None)
    where = ""
    if unseen and read and read[-1] == len(read) - 1:
        count += unseen
        where = f" (none is committed after partition {read[-1]})"
    text = f"has a cursor that is behind{where}, with {count} of {counted(sum(sizes), 'message')} unread"
    return text if count else None


async def _largest_lags(send: Send[Any], name: str, rows: list[ops.PartitionStatus]) -> list[int | None]:
    """Return the largest cursor lag of each partition, or None if it has no cursor. Raises: AccessDenied."""
    if all("log" in row for row in rows):
        return [row["log"]["cursor_lag"] for row in rows]
    lowest: dict[int, int] = {}
    for page in await fetch_pages(send, ops.CURSORS(name=name)):
        for cursor, positions in page["cursors"].items():
            for partition, offset in () if is_internal_cursor(queue=name, cursor=cursor) else positions:
                lowest[partition] = min(offset, lowest.get(partition, offset))
    return [
        cursor_lag(lowest[row["partition"]], first=row["first_offset"], end=row["next_offset"])
        if row["partition"] in lowest
        else None
        for row in rows
    ]
