"""Gives the gateway's SQS endpoint one client interface, whether it fronts a cluster or a federation.

In a federation, a queue has a part in each of several clusters, and users are defined in the home cluster.
"""

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import Final, Protocol

from raftq import AsyncClient, Lease, Message, QueueClient
from raftq.base.backoff import Backoff
from raftq.base.security.permissions import User
from raftq.base.text.parsing import Duration
from raftq.client.internal.deliveries import LeaseResult, LeaseSource, shared_request_id
from raftq.errors import ConnectionFailed, QueueNotFound, RaftqError
from raftq.federation.client import AsyncFederatedClient
from raftq.federation.clusters.registry import REFRESH_SECONDS
from raftq.federation.member import MemberClient
from raftq.federation.receiving import race
from raftq.federation.sending import moving_error
from raftq.gateway.originals import OriginalPosition, find_original

_BACKOFF: Final = Backoff(first=0.05, limit=0.5)
_WATCH_SECONDS: Final = 2 * REFRESH_SECONDS
"""A wait for messages ends this soon, because it does not cover the parts that a queue gains meanwhile."""


class GatewayClient(QueueClient[Message], Protocol):
    """What the SQS endpoint needs of a cluster or a federation."""

    def __hash__(self) -> int: ...
    async def whoami(self) -> User: ...
    async def list_users(self) -> list[User]: ...
    async def grant(self, user: str, permissions: Iterable[str], *, queues: str) -> None: ...
    async def revoke(
        self, user: str, permissions: Iterable[str], *, queues: str, keep_subscriptions: bool = False
    ) -> None: ...


class GatewayFederatedClient(AsyncFederatedClient):
    """A `GatewayClient` for a federation. Users come from the home cluster, and grants are copied to each part's."""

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

    async def revoke(
        self, user: str, permissions: Iterable[str], *, queues: str, keep_subscriptions: bool = False
    ) -> None:
        for client in (self._registry.home, *await self._parts(queues)):
            await client.revoke(user, permissions, queues=queues, keep_subscriptions=keep_subscriptions)

    async def find_original(
        self, queue: str, *, key: bytes, dedup_id: str, compares_key: bool
    ) -> OriginalPosition | None:
        """Ask the cluster that a send with this key would go to, and wait for one as a send does."""
        registry = self._registry
        deadline = registry.now() + registry.timeout
        pauses = _BACKOFF.pauses()
        while True:
            layout = (await registry.lookup(queue)).layout  # The queue's parts, and any move.
            problem: RaftqError = moving_error(queue, layout)
            if name := layout.cluster_for(key, registry.available(layout.writable)):
                member = registry.member(name)
                finding = find_original(member, queue, key=key, dedup_id=dedup_id, compares_key=compares_key)
                try:
                    found = await member.run(finding)
                    return found and found._replace(cluster=name)
                except QueueNotFound:
                    member.forget_queue(queue)
                    registry.suspect_move(queue)  # The next lookup refreshes the layout.
                except ConnectionFailed as error:
                    problem = error
            if registry.now() >= deadline:
                raise problem
            await asyncio.sleep(next(pauses))


class _FederatedLeaseSource:
    """Receives messages for SQS long polls from all parts of a federated queue, as `LeaseSource` does from one."""

    def __init__(self, client: GatewayFederatedClient, queue: str, subscription: str) -> None:
        self._client = client
        self._registry = client._registry  # noqa: SLF001
        self._queue = queue
        self._subscription = subscription

    async def lease(self, *, max_messages: int, visibility_timeout: int | None, request_id: str | None) -> list[Lease]:
        return await self._client.lease(
            self._queue,
            max_messages=max_messages,
            subscription=self._subscription,
            visibility_timeout=visibility_timeout,
            request_id=request_id,
        )

    def shared_request_id(self, share: int) -> str:
        """Return the id of one receive for several polls, each of which gets `share` messages."""
        return shared_request_id(self._registry.outside.entropy, share)

    async def wait_ready(self, workers: int) -> None:
        layout = (await self._registry.lookup(self._queue)).layout
        members = map(self._registry.member, layout.readable)
        # A member has a `problem` while its cluster is down.
        watches = [partial(self._watch, member, workers) for member in members if member.problem is None]
        await race([*watches, partial(asyncio.sleep, _WATCH_SECONDS)])

    async def _watch(self, member: MemberClient, workers: int) -> None:
        try:
            await member.run(member.wait_for_messages(self._queue, self._subscription, _WATCH_SECONDS, workers=workers))
        except RaftqError:
            # The next `lease` reports it, unless other parts work. It must not follow in a tight loop.
            await asyncio.sleep(_BACKOFF.limit)

    async def requeue(self, handles: Iterable[str]) -> list[LeaseResult]:
        async def requeue_in(member: MemberClient, pairs: list[tuple[str, Duration]]) -> list[LeaseResult]:
            source = LeaseSource(member, self._queue, self._subscription)
            return await source.requeue(handle for handle, _ in pairs)

        settle = self._client._settle_leases  # noqa: SLF001
        return await settle(self._queue, [(handle, 0) for handle in handles], requeue_in)


GatewayLeaseSource = LeaseSource | _FederatedLeaseSource


def lease_source(client: GatewayClient, queue: str, subscription: str) -> GatewayLeaseSource:
    if isinstance(client, GatewayFederatedClient):
        return _FederatedLeaseSource(client, queue, subscription)
    assert isinstance(client, AsyncClient)
    return LeaseSource(client, queue, subscription)


async def original_in(
    client: GatewayClient, queue: str, *, key: bytes, dedup_id: str, compares_key: bool
) -> OriginalPosition | None:
    """Find the earlier message that a send with this dedup id would duplicate, in a cluster or a federation."""
    if isinstance(client, GatewayFederatedClient):
        return await client.find_original(queue, key=key, dedup_id=dedup_id, compares_key=compares_key)
    assert isinstance(client, AsyncClient)
    return await find_original(client, queue, key=key, dedup_id=dedup_id, compares_key=compares_key)


def partition_name(item: object, partition: object) -> str:
    """A message's or receipt's partition, made unique within a federation."""
    cluster = getattr(item, "cluster", None)
    return str(partition) if cluster is None else f"{cluster}/{partition}"
