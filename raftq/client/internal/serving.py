"""For a process that serves many users, such as a gateway: their logins, their clients and their reads."""

from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

from raftq.client.administration.users import Token
from raftq.client.client import BaseClient
from raftq.client.internal.requests import router_of
from raftq.client.reading.budget import ReadAllowance, make_room
from raftq.client.transport.sweeper import CacheSweeper

__all__ = ["ClientSweeper", "ReadAllowance", "create_session_token", "make_room"]

Key = TypeVar("Key")


async def create_session_token(client: BaseClient[Any], seconds: int) -> Token:
    """Create a token for the client's own user, whose expiry no check or alert reports. Raises: RaftqError."""
    return await client._create_session_token(seconds)  # noqa: SLF001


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
