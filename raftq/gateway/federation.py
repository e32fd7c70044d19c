"""Lets the SQS endpoint use a federation as it uses a cluster."""

from collections.abc import Iterable
from typing import Protocol

from raftq.client.api import QueueClient
from raftq.client.message import Message
from raftq.federation.client import AsyncFederatedClient
from raftq.security.permissions import User


class GatewayClient(QueueClient[Message], Protocol):
    """What the SQS endpoint needs of a cluster or a federation."""

    async def whoami(self) -> User: ...
    async def list_users(self) -> list[User]: ...
    async def grant(self, user: str, permissions: Iterable[str], *, queues: str) -> None: ...
    async def revoke(self, user: str, permissions: Iterable[str], *, queues: str) -> None: ...


class GatewayFederatedClient(AsyncFederatedClient):
    """Users come from the cluster in the URL. Each cluster enforces its own copy of their grants."""

    async def whoami(self) -> User:
        return await self._registry.home.whoami()

    async def list_users(self) -> list[User]:
        return await self._registry.home.list_users()

    async def grant(self, user: str, permissions: Iterable[str], *, queues: str) -> None:
        for client in (self._registry.home, *await self._parts(queues)):
            await client.grant(user, permissions, queues=queues)

    async def revoke(self, user: str, permissions: Iterable[str], *, queues: str) -> None:
        for client in (self._registry.home, *await self._parts(queues)):
            await client.revoke(user, permissions, queues=queues)


def partition_name(item: object, partition: object) -> str:
    """A message's or receipt's partition, made unique within a federation."""
    cluster = getattr(item, "cluster", None)
    return str(partition) if cluster is None else f"{cluster}/{partition}"
