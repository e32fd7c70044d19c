"""Lists queue names in order, in a cluster or a federation, without fetching every queue.

SQS's `ListQueues` and `ListDeadLetterSourceQueues` page through these names.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import chain, compress
from typing import Final

from raftq import AsyncClient
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.client.internal.requests import lacks_operation
from raftq.client.internal.results import Listing, is_possibly_incomplete
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    ConnectionFailed,
    QueueNotFound,
    RaftqError,
    UnsupportedVersion,
)
from raftq.federation.client import AsyncFederatedClient
from raftq.federation.clusters.registry import Registry
from raftq.federation.member import MemberClient
from raftq.gateway.federation import GatewayClient

_ALL: Final = 1 << 32
_LOOKUPS_AT_ONCE: Final = 32


async def queue_names(
    client: GatewayClient, *, prefix: str = "", after: str = "", limit: int = _ALL, dead_letter_queue: str | None = None
) -> list[str]:
    """Return up to `limit` names with this prefix that sort after `after`.

    With `dead_letter_queue`, only the queues that forward to it count. An older cluster lists all queues instead.
    """
    if not prefix.isascii() or len(prefix) > ops.NAME_PART_MAX:
        return []
    after = "".join(min(each, "\x7f") for each in after[: ops.NAME_PART_MAX])
    wanted = ops.GetNames(prefix=prefix, after=after, limit=limit)
    request = ops.QUEUE_NAMES(**wanted, dead_letter_queue=dead_letter_queue)
    try:
        if isinstance(client, AsyncClient):
            return await _fetch(client._call, request)  # noqa: SLF001
        assert isinstance(client, AsyncFederatedClient)
        registry = client._registry  # noqa: SLF001
        if dead_letter_queue:
            return await _federated_sources(registry, request)
        return await _fetch(registry.home.call, ops.FEDERATION_NAMES(**wanted))
    except RaftqError as error:
        if not (lacks_operation(error) or isinstance(error, UnsupportedVersion)):
            raise
    queues = await client.list_queues()
    if dead_letter_queue:
        names = (q.name for q in queues if q.config.get("dead_letter_queue") == dead_letter_queue)
    else:
        names = (each.name for each in queues if each.state != "deleting")
    return sorted(name for name in names if name > after and name.startswith(prefix))[:limit]


async def _fetch(
    send: Callable[[ops.Call[ops.QueueNames]], Awaitable[ops.QueueNames]], request: ops.Call[ops.QueueNames]
) -> list[str]:
    found: Listing[str] = Listing()
    while limit := min(request["limit"] - len(found), ops.NAMES_MAX):
        after = found[-1] if found else request["after"]
        page = await send(ops.Call(request, after=after, limit=limit))
        found.add_page(page["names"], page)
        if len(page["names"]) < limit:
            break
    return found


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
                page = _fetch(member.call, ops.Call(request, after=after, limit=limit))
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
