"""Permission checks and rate-limited warnings for the optional logs that store job aborts and progress.

A worker whose user may not use these logs still runs its jobs. It checks its permissions before a request,
because every refused request would add an entry to the audit trail.
"""

import asyncio
import math
from functools import lru_cache, partial
from typing import Any, Final

from raftq.base.coalescing import SingleFlight
from raftq.base.env import ambient
from raftq.base.text.display import escape
from raftq.client.internal.control_requests import BaseClient
from raftq.errors import AccessDenied, RaftqError
from raftq.worker.worker_log import describe, log

_WARN_EVERY_SECONDS: Final = 600
_GRANT_SECONDS: Final = 10.0


async def is_granted(client: BaseClient[Any], permission: str | None, queue: str) -> bool:
    """Return whether the client's user has this permission on the queue, or for None may see it. Raises: RaftqError."""
    user = await client.whoami()
    return user.sees(queue) if permission is None else user.may(permission, queue)


async def may_read(client: BaseClient[Any], queue: str) -> bool:
    return await is_granted(client, "receive", queue)


class CachedPermission:
    """Caches whether the user has one permission on a queue or log, so that many jobs share one request."""

    def __init__(self, client: BaseClient[Any], permission: str | None, queue: str) -> None:
        self._client = client
        self._permission = permission
        self._queue = queue
        self._is_granted = False
        self._asked_at = -math.inf
        self._requests = SingleFlight[bool]()

    async def is_given(self) -> bool:
        """Return whether the user has the permission. Raises: RaftqError."""
        now = asyncio.get_running_loop().time()
        if now - self._asked_at >= _GRANT_SECONDS:
            request = partial(is_granted, self._client, self._permission, self._queue)
            self._is_granted = await self._requests.run(None, request, seconds=self._client.timeout)
            self._asked_at = now
        return self._is_granted

    async def require(self) -> None:
        """Fail with `AccessDenied` unless the user has the permission. Raises: RaftqError."""
        if not await self.is_given():
            raise AccessDenied(f"this user lacks the permission {self._permission} on that log")


def warn_of_problem(queue: str, error: RaftqError) -> None:
    _warn(queue, escape(describe(error)), ambient.monotonic_seconds() // _WARN_EVERY_SECONDS)


@lru_cache(256)
def _warn(queue: str, problem: str, _period: float) -> None:
    log.warning("cannot use %r for aborts or progress: %s", queue, problem)
