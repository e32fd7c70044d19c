"""Checks the grants of an action of several steps before its first write.

Nodes authorize each request by itself, so a refusal of a later step would leave the earlier ones done. An
action therefore first reads what it has to change, and lists the grants for exactly that. A grant that only
other calls would use is not demanded.
"""

from collections.abc import Iterable
from functools import partial
from typing import Any, NamedTuple

from raftq.base.coalescing import SingleFlight
from raftq.base.text.shell_commands import raftq_command
from raftq.client.internal.control_requests import BaseClient
from raftq.errors import AccessDenied


class NeededGrant(NamedTuple):
    """A permission on a queue. With `subscription`, a grant on that subscription is enough."""

    permission: str
    queue: str
    subscription: str | None = None

    def __str__(self) -> str:
        return f"{self.permission} on {self.queue}"


async def check_may_send(client: BaseClient[Any], queue: str) -> None:
    """Check that the user may send to the queue, and has its encryption key. Raises: AccessDenied."""
    user = await client.whoami()
    if not user.may("send", queue):
        raise AccessDenied(
            f"user {user.name!r} may not send to queue {queue!r}; an administrator can run "
            f"`{raftq_command('user grant', str(user.name), 'send', options=['--queues', queue])}`"
        )
    await client.producer(queue).open()


async def require_grants(client: BaseClient[Any], action: str, needed: Iterable[NeededGrant]) -> None:
    """Refuse the action with one error that names all missing grants. Raises: AccessDenied, RaftqError."""
    distinct = dict.fromkeys(needed)
    if not distinct:
        return
    user = await client.whoami()
    if missing := [str(grant) for grant in distinct if not user.may(*grant)]:
        raise AccessDenied(f"{action} also needs {', '.join(missing)}")


class CheckedGrants:
    """Remembers the grants that `require_grants` has found, for an action that cannot afford a request each time."""

    def __init__(self, client: BaseClient[Any], action: str) -> None:
        self._client = client
        self._action = action
        self._found: set[NeededGrant] = set()
        self._checks = SingleFlight[None]()

    async def require(self, *needed: NeededGrant) -> None:
        """Refuse the action if a grant is missing. Raises: AccessDenied, RaftqError."""
        unchecked = tuple(grant for grant in needed if grant not in self._found)
        if unchecked:
            check = partial(require_grants, self._client, self._action, unchecked)
            await self._checks.run(unchecked, check, seconds=self._client.timeout)
            self._found.update(unchecked)

    def forget(self) -> None:
        """Check again next time. Call it after a node's refusal, because a grant may have been revoked."""
        self._found.clear()
