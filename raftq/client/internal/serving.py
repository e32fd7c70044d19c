"""For a process that serves many users, such as a gateway: their logins, their clients and their reads."""

from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Generic, Literal, TypeVar

from raftq.base import last_release, levels
from raftq.base.wire import operations as ops
from raftq.client.administration.user_admin import Token
from raftq.client.client import BaseClient
from raftq.client.internal.control_requests import ControlRequests, router_of
from raftq.client.reading.queue_reads import ReadAllowance, make_room
from raftq.client.transport.router_cache import CacheSweeper
from raftq.errors import InvalidArgument

__all__ = ["ClientSweeper", "PolicyChange", "ReadAllowance", "change_policy", "create_session_token", "make_room"]

Key = TypeVar("Key")
PolicyChange = Literal["add", "remove", "adopt"]


async def create_session_token(client: BaseClient[Any], seconds: int) -> Token:
    """Create a token for the client's own user, whose expiry no check or alert reports. Raises: RaftqError."""
    return await client._create_session_token(seconds)  # noqa: SLF001


async def change_policy(
    client: BaseClient[Any], change: PolicyChange, *, queue: str, user: str, permission: str
) -> None:
    """Change what a queue's policy grants to a user, as the operation `change_policy` does. Raises: RaftqError."""
    requests = ControlRequests(client)
    if await requests.applies(levels.POLICY_GRANTS) or not last_release.POLICIES_GRANT_PLAINLY:
        await requests.call(ops.CHANGE_POLICY(name=queue, user=user, permission=permission, change=change))
    elif change == "add":
        await client.grant(user, [permission], queues=queue)
    elif change == "remove":
        with suppress(InvalidArgument):  # A wider grant, which is not the policy's, allows it.
            await client.revoke(user, [permission], queues=queue, keep_subscriptions=True)


class ClientSweeper(Generic[Key]):
    """Tells a cache of clients when to look for obsolete ones. It works in the background until `owner` closes.

    `drop` is a method that closes a key's client if it is obsolete, and returns whether it did. It is called for
    all keys whenever their number has doubled, and for one key whenever a node refuses its client's login.
    """

    def __init__(self, owner: BaseClient[Any], drop: Callable[[Key], Coroutine[Any, Any, bool]]) -> None:
        self._drop = drop
        self._spawn = router_of(owner).in_background
        self._keys = CacheSweeper(drop, self._spawn)

    def add(self, key: Key, client: BaseClient[Any]) -> None:
        self._keys.add(key)
        # An idle client polls its routes, and each refused login adds an audit record.
        router_of(client).on_login_refused = lambda: self._spawn(self._drop(key))
