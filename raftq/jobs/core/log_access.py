"""Lets a worker do without the logs of aborts and progress."""

import time
from functools import lru_cache
from typing import Any, Final

from raftq.client.client import BaseClient
from raftq.client.compat.older_nodes import lacks_operation
from raftq.errors import RaftqError
from raftq.worker.logs import describe, escape, log

_WARN_EVERY_SECONDS: Final = 600


async def is_granted(client: BaseClient[Any], permission: str, queue: str) -> bool:
    """Ask first, because a refused request would fill the audit trail. Raises: RaftqError."""
    try:
        user = await client.whoami()
    except RaftqError as error:
        if not lacks_operation(error):
            raise
        return True  # Such a node has no users.
    return user.may(permission, queue)


async def may_read(client: BaseClient[Any], queue: str) -> bool:
    return await is_granted(client, "receive", queue)


def warn_of_problem(queue: str, error: RaftqError) -> None:
    _warn(queue, escape(describe(error)), time.monotonic() // _WARN_EVERY_SECONDS)


@lru_cache(256)
def _warn(queue: str, problem: str, _period: float) -> None:
    log.warning("cannot use %r for aborts or progress: %s", queue, problem)
