"""Checks and waits for a queue that another process may create at any time, such as a task library's logs."""

import asyncio
from contextlib import suppress
from typing import Any, Final

from raftq import QueueClient, QueueSummary
from raftq.base.backoff import Backoff
from raftq.base.wire import operations as ops
from raftq.client.internal.requests import BaseClient, ControlRequests
from raftq.client.internal.results import require_complete

_RETRY_SECONDS: Final = Backoff(first=0.01, limit=0.5)
_CREATION_SECONDS: Final = 5.0


async def may_exist(client: BaseClient[Any], name: str, *, accepts_stale: bool = False) -> bool:
    """Return whether the queue exists.

    Unlike `get_queue`, this adds nothing to the node's count of errors if the queue is missing.

    Raises: NoQuorum if the queue is missing from metadata that may be stale, unless `accepts_stale`.
    """
    wanted = ops.GetNames(prefix=name, after="", limit=1)
    names = await ControlRequests(client).queue_names(wanted)
    if name in names:
        return True
    if not accepts_stale:
        require_complete(names)
    return False


async def once_created(client: QueueClient[Any], queue: QueueSummary) -> QueueSummary:
    """Wait a little for a queue that is being created, because a send to it would fail."""
    pauses = _RETRY_SECONDS.pauses()
    with suppress(TimeoutError):
        async with asyncio.timeout(_CREATION_SECONDS):
            while queue.state == "creating":
                await asyncio.sleep(next(pauses))
                queue = await client.get_queue(queue.name)
    return queue
