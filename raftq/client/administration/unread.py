"""Finds out, before a deletion, whether a log has a reader whose cursor is behind.

A log is a queue with `retain="log"`, and a cursor is a reader's committed offset. A node refuses such a deletion
itself. A federation asks first, so that it deletes all parts or none, and so does a command that wants consent.
"""

from typing import Any

from raftq.base.security.permissions import Grant, User
from raftq.base.wire import operations as ops
from raftq.base.wire.control import DEFAULT_SUBSCRIPTION
from raftq.base.wire.cursors import has_readers, unread_error, unread_text
from raftq.client.transport.paging import Send, fetch_pages
from raftq.errors import QueueNotFound


async def check_read(send: Send[Any], queue: ops.QueueDefinition) -> None:
    """Check that no cursor of a log is behind.

    Raises: QueueNotEmpty, unless the node will refuse the deletion for a better reason.
    """
    if queue["config"].get("protected") or not (problem := await unread(send, queue)):
        return
    row = await send(ops.WHOAMI())
    caller = User(row["name"], tuple(map(Grant._make, row["grants"])))
    if caller.may("manage", queue["name"]):
        raise unread_error(queue["name"], problem)


async def unread(send: Send[Any], queue: ops.QueueDefinition) -> str | None:
    """Say what readers would miss, in words that follow the log's name, or return None."""
    if not has_readers(queue["config"], queue["state"]):
        return None
    try:
        pages = await fetch_pages(send, ops.DESCRIBE_QUEUE(name=queue["name"], subscription=DEFAULT_SUBSCRIPTION))
    except QueueNotFound:  # It may have moved to another cluster, leaving a remnant to delete.
        return None
    return unread_text([row for page in pages for row in page["partitions"]])
