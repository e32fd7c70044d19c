"""Lets a worker do without the logs of aborts and progress."""

import asyncio
import math
import time
from functools import lru_cache
from typing import Any, Final

from raftq.client.client import BaseClient
from raftq.client.compat.older_nodes import lacks_operation
from raftq.errors import AccessDenied, RaftqError
from raftq.worker.logs import describe, escape, log

_WARN_EVERY_SECONDS: Final = 600
_GRANT_SECONDS: Final = 10.0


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


class Grant:
    """One permission on a log. The answer is kept for a while, so that jobs share the request."""

    def __init__(self, client: BaseClient[Any], permission: str, queue: str) -> None:
        self._client = client
        self._permission = permission
        self._queue = queue
        self._is_granted = False
        self._asked_at = -math.inf

    async def is_given(self) -> bool:
        """Raises: RaftqError."""
        now = asyncio.get_running_loop().time()
        if now - self._asked_at >= _GRANT_SECONDS:
            self._is_granted = await is_granted(self._client, self._permission, self._queue)
            self._asked_at = now
        return self._is_granted

    async def require(self) -> None:
        """Raises: AccessDenied without the permission, or another RaftqError."""
        if not await self.is_given():
            raise AccessDenied(f"this user lacks the permission {self._permission} on that log")


def warn_of_problem(queue: str, error: RaftqError) -> None:
    _warn(queue, escape(describe(error)), time.monotonic() // _WARN_EVERY_SECONDS)


@lru_cache(256)
def _warn(queue: str, problem: str, _period: float) -> None:
    log.warning("cannot use %r for aborts or progress: %s", queue, problem)
