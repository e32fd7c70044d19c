"""The federated client of a gateway, with what that needs in order to serve a federation like a single cluster."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from raftq.base.backoff import Backoff
from raftq.base.security.permissions import User
from raftq.client.client import AsyncClient
from raftq.client.results import QueueDescription
from raftq.errors import ConnectionFailed, QueueNotFound, RaftqError
from raftq.federation.client import AsyncFederatedClient
from raftq.federation.federated_receives import FederatedLeaseSource
from raftq.federation.sending import moving_error

__all__ = ["FederatedLeaseSource", "GatewayFederatedClient"]

Result = TypeVar("Result")

_BACKOFF: Final = Backoff(first=0.05, limit=0.5)


class GatewayFederatedClient(AsyncFederatedClient):
    """The federated client of a gateway. Users come from the home cluster, and grants are copied to each part's."""

    @property
    def home_client(self) -> AsyncClient:
        return self._registry.home

    async def whoami(self) -> User:
        return await self._registry.home.whoami()

    async def list_users(self) -> list[User]:
        return await self._registry.home.list_users()

    async def policy_holders(self, queue: str) -> list[AsyncClient]:
        """Return the clients of the clusters that need the grants of a queue's policy. Raises: RaftqError."""
        return [self._registry.home, *await self._parts(queue)]

    def lease_source(self, queue: str, subscription: str) -> FederatedLeaseSource:
        return FederatedLeaseSource(self, self._registry, queue, subscription)

    async def describe_parts(self, queue: str) -> dict[str, QueueDescription]:
        """Describe the available parts of a queue, by cluster. Raises: RaftqError."""
        record = await self._registry.lookup(queue)
        return await self._on_available(sorted(record.layout.parts), lambda member: member.describe_queue(queue))

    async def part_id(self, queue: str, cluster: str) -> int | None:
        """Return the id that the queue has in this cluster, if it has a part there. Raises: RaftqError."""
        record = await self._registry.lookup(queue)
        return record.layout.parts.get(cluster)

    async def is_current(self, queue: str, *, revision: int, cluster: str, part_id: int) -> bool:
        """Whether this revision of the queue's record fits a part that has just answered. Raises: RaftqError."""
        record = await self._registry.lookup(queue)
        # The target of a move can answer before it is a part.
        if record.layout.move is None and record.layout.parts.get(cluster) != part_id:
            self._registry.suspect_move(queue)  # The next lookup refreshes the record.
            return False
        return record.revision == revision

    async def on_cluster_of_key(
        self, queue: str, key: bytes, work: Callable[[AsyncClient], Coroutine[Any, Any, Result]]
    ) -> tuple[str, Result]:
        """Run `work` on the cluster that a send with this key would go to, and wait for one as a send does.

        Return that cluster's name and the result. Raises: RaftqError.
        """
        registry = self._registry
        deadline = registry.now() + registry.timeout
        pauses = _BACKOFF.pauses()
        while True:
            layout = (await registry.lookup(queue)).layout  # The queue's parts, and any move.
            problem: RaftqError = moving_error(queue, layout)
            if name := layout.cluster_for(key, registry.available(layout.writable)):
                member = registry.member(name)
                try:
                    return name, await member.run(work(member))
                except QueueNotFound:
                    member.forget_queue(queue)
                    registry.suspect_move(queue)  # The next lookup refreshes the layout.
                except ConnectionFailed as error:
                    problem = error
            if registry.now() >= deadline:
                raise problem
            await asyncio.sleep(next(pauses))
