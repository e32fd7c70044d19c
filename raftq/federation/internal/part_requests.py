"""Sends the requests for which a federated client has no public call. All functions raise `RaftqError`.

One that takes a `QueueClient` also serves the client of a single cluster, so that its caller needs no second case.
"""

from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, compress
from typing import Any, Final

from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.client.administration.queue_listings import list_names
from raftq.client.api import QueueClient
from raftq.client.client import AsyncClient
from raftq.client.internal.control_requests import ControlRequests
from raftq.client.results import Listing, is_possibly_incomplete
from raftq.errors import AccessDenied, AuthenticationFailed, ConnectionFailed, QueueNotFound
from raftq.federation.client import AsyncFederatedClient, BaseFederatedClient
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.member_client import MemberClient

__all__ = ["call_any_part", "clusters_with", "fetch_names", "key_ranges", "on_available_parts"]

_LOOKUPS_AT_ONCE: Final = 32


async def clusters_with(client: QueueClient[Any], queue: str) -> Sequence[AsyncClient]:
    """Return a client of each cluster that has a part of the queue."""
    if isinstance(client, AsyncFederatedClient):
        return await client._parts(queue)  # noqa: SLF001
    assert isinstance(client, AsyncClient)
    return [client]


async def key_ranges(client: QueueClient[Any], queue: str) -> list[Callable[[bytes], bool]]:
    """Divide the queue's keys and dedup ids into ranges, and return a test for each.

    A range is in one cluster, and moves whole. So its sends succeed or wait together.
    """
    if isinstance(client, AsyncFederatedClient):
        layout = (await client._registry.lookup(queue)).layout  # noqa: SLF001
        return [partial(layout.is_in_slot, slot) for slot in range(len(layout.slots))]
    return [lambda _key: True]


async def call_any_part(client: QueueClient[Any], queue: str, request: ops.Call[ops.Reply]) -> ops.Reply:
    """Send a repeatable CONTROL request to one of the clusters that have a part of the queue."""
    if isinstance(client, AsyncFederatedClient):
        _, reply = await client._on_any(queue, lambda member: member.call(request))  # noqa: SLF001
        return reply
    assert isinstance(client, AsyncClient)
    return await ControlRequests(client).call(request)


async def on_available_parts(
    client: BaseFederatedClient[Any], queue: str, work: Callable[[AsyncClient], Coroutine[Any, Any, None]]
) -> None:
    """Run `work` in each cluster that has a part of the queue, and pass over those that are down."""
    found = await client.get_queue(queue)
    await client._on_available(found.clusters, work)  # noqa: SLF001


async def fetch_names(client: QueueClient[Any], wanted: ops.GetNames, dead_letter_queue: str | None) -> list[str]:
    """Return the wanted queue names in order. With `dead_letter_queue`, only the queues that forward to it count."""
    request = ops.QUEUE_NAMES(**wanted, dead_letter_queue=dead_letter_queue)
    if isinstance(client, AsyncClient):
        return await list_names(ControlRequests(client).call, request)
    assert isinstance(client, AsyncFederatedClient)
    registry = client._registry  # noqa: SLF001
    if dead_letter_queue:
        return await _federated_sources(registry, request)
    return await list_names(registry.home.call, ops.FEDERATION_NAMES(**wanted))


async def _federated_sources(registry: Registry, request: ops.Call[ops.QueueNames]) -> list[str]:
    """List the federated queues that have this dead-letter queue.

    Only the member clusters know a queue's options, and only the registry whether it is federated.
    """
    sources: Listing[str] = Listing()

    async def is_part(member: MemberClient, name: str) -> bool:
        with suppress(QueueNotFound):
            return member.name in (await registry.fetch(name)).layout.parts
        return False

    async def sources_on(member: MemberClient) -> list[str]:
        found, after = list[str](), request["after"]
        while limit := min(request["limit"] - len(found), _LOOKUPS_AT_ONCE):
            names: list[str] = []
            with suppress(ConnectionFailed, AuthenticationFailed, AccessDenied):
                page = list_names(member.call, ops.Call(request, after=after, limit=limit))
                names = await member.run(page)
            sources.possibly_incomplete |= is_possibly_incomplete(names)
            found += compress(names, await together(is_part(member, each) for each in names))
            if len(names) < limit:
                break
            after = names[-1]
        return found

    members = map(registry.member, await registry.list_clusters())
    by_member = await together(map(sources_on, members))
    sources.extend(sorted(set(chain(*by_member)))[: request["limit"]])
    return sources
