"""Deletes a subscription or trims a log, and finds out before a deletion whether it would lose messages.

A node refuses such a deletion itself. A client checks in place of a node of the last release, and a federation
checks first, so that it deletes in all parts or in none.

A trim names the queue's id, or a retry could delete messages of a queue created again.
"""

from typing import Any

from raftq.base.ids import only_partition
from raftq.base.security.permissions import Grant, User
from raftq.base.wire import operations as ops
from raftq.base.wire.names import DEFAULT_SUBSCRIPTION
from raftq.base.wire.refusals import backlog_refusal, has_readers, retained_refusal
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.routing import Router, Send, fetch_pages
from raftq.errors import QueueNotFound


async def delete_subscription(router: Router, seconds: float, queue: str, subscription: str, *, force: bool) -> None:
    """Delete a subscription. Raises: QueueNotEmpty if it has messages and `force` is false; RaftqError."""

    async def attempt(deadline: RetryDeadline) -> None:
        connection = await router.to_any(deadline.left())
        request = ops.UNSUBSCRIBE(name=queue, subscription=subscription)
        if connection.names_release:
            request["force"] = bool(force)
        elif not force:
            await check_no_backlog(lambda each: connection.control(each, deadline.left()), queue, subscription)
        await connection.control(request, deadline.left())

    ops.UNSUBSCRIBE.check(ops.UNSUBSCRIBE(name=queue, subscription=subscription, force=force))
    await router.with_retries(attempt, seconds)


async def check_no_backlog(send: Send[Any], queue: str, subscription: str) -> None:
    """Check that a subscription has no unfinished messages or dead letters. Raises: QueueNotEmpty; RaftqError."""
    if refusal := backlog_refusal(queue, subscription, await _partitions(send, queue, subscription)):
        raise refusal


async def check_nothing_retained(send: Send[Any], queue: ops.QueueDefinition) -> None:
    """Check that a log retains no messages.

    Raises: QueueNotEmpty, unless the node will refuse the deletion for a better reason.
    """
    if queue["config"].get("protected") or not has_readers(queue["config"], queue["state"]):
        return
    try:
        partitions = await _partitions(send, queue["name"], DEFAULT_SUBSCRIPTION)
    except QueueNotFound:  # It may have moved to another cluster, leaving a remnant to delete.
        return
    refusal = retained_refusal(queue["name"], partitions)
    if refusal is None:
        return
    row = await send(ops.WHOAMI())
    caller = User(row["name"], tuple(map(Grant._make, row["grants"])))
    if caller.may("manage", queue["name"]):
        raise refusal


async def _partitions(send: Send[Any], queue: str, subscription: str) -> list[ops.PartitionStatus]:
    pages = await fetch_pages(send, ops.DESCRIBE_QUEUE(name=queue, subscription=subscription))
    return [row for page in pages for row in page["partitions"]]


async def trim_log(
    router: Router, seconds: float, name: str, *, partition: int | None, before: int, force: bool
) -> None:
    """Trim the log that has this name when the call begins. Raises: RaftqError."""
    if partition is None:
        info = await router.current_queue(name, seconds)  # Older metadata may lack the partition that is meant.
        partition = only_partition(name, len(info.groups))
    else:
        info = await router.recent_queue(name, seconds)
    request = ops.TRIM(name=name, partition=partition, before=before, force=force)
    await router.call(ops.Call[ops.Empty](request, id=info.id), seconds, no_retry=(QueueNotFound,))
