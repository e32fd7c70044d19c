"""Lets the SQS endpoint use a federation as it uses a cluster."""

import asyncio
from collections.abc import Iterable
from typing import Final, Protocol

from raftq.backoff import Backoff
from raftq.client.api import QueueClient
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.client.originals import Original, find_original
from raftq.errors import ConnectionFailed, QueueNotFound, RaftqError
from raftq.federation.client import AsyncFederatedClient
from raftq.federation.sending import moving_error
from raftq.security.permissions import User

_BACKOFF: Final = Backoff(first=0.05, limit=0.5)


class GatewayClient(QueueClient[Message], Protocol):
    """What the SQS endpoint needs of a cluster or a federation."""

    async def whoami(self) -> User: ...
    async def list_users(self) -> list[User]: ...
    async def grant(self, user: str, permissions: Iterable[str], *, queues: str) -> None: ...
    async def revoke(self, user: str, permissions: Iterable[str], *, queues: str) -> None: ...


class GatewayFederatedClient(AsyncFederatedClient):
    """Users come from the cluster in the URL. Each cluster enforces its own copy of their grants."""

    @property
    def home_client(self) -> AsyncClient:
        return self._registry.home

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

    async def find_original(
        self, queue: str, *, key: bytes, dedup_id: str, compares_key: bool
    ) -> Original | None:
        """Ask the cluster that a send with this key would go to, and wait for one as a send does."""
        registry = self._registry
        deadline = registry.now() + registry.timeout
        pauses = _BACKOFF.pauses()
        while True:
            layout = (await registry.lookup(queue)).layout
            problem: RaftqError = moving_error(queue, layout)
            if name := layout.cluster_for(key, registry.available(layout.writable)):
                member = registry.member(name)
                finding = find_original(
                    member, queue, key=key, dedup_id=dedup_id, compares_key=compares_key
                )
                try:
                    found = await member.run(finding)
                    return found and found._replace(cluster=name)
                except QueueNotFound:
                    member.forget_queue(queue)
                    registry.suspect_move(queue)
                except ConnectionFailed as error:
                    problem = error
            if registry.now() >= deadline:
                raise problem
            await asyncio.sleep(next(pauses))


async def original_in(
    client: GatewayClient, queue: str, *, key: bytes, dedup_id: str, compares_key: bool
) -> Original | None:
    """`find_original` in a cluster or a federation."""
    if isinstance(client, GatewayFederatedClient):
        return await client.find_original(
            queue, key=key, dedup_id=dedup_id, compares_key=compares_key
        )
    assert isinstance(client, AsyncClient)
    return await find_original(client, queue, key=key, dedup_id=dedup_id, compares_key=compares_key)


def partition_name(item: object, partition: object) -> str:
    """A message's or receipt's partition, made unique within a federation."""
    cluster = getattr(item, "cluster", None)
    return str(partition) if cluster is None else f"{cluster}/{partition}"
