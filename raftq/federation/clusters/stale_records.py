"""Handles a queue about which the registry is out of date: one that has expired, or one that it does not know.

A queue that can expire has one part, which its cluster deletes without knowing of the registry. The first client that
finds the part missing removes the record. Only a record with the mark `expires` is removed: the part of any other queue
may be lost, and yet to be restored.

A restored home cluster lacks the queues that were created after its archive. A second queue of such a name on
another cluster would hide their messages from every federated client. So `clusters_with_messages` finds them.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import compress
from typing import Final

from msgspec import UNSET, UnsetType

from raftq.base.placement.federation_layout import QueueRecord
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.client.results import QueueSummary
from raftq.errors import AccessDenied, Busy, ConnectionFailed, QueueNotFound, RaftqError
from raftq.federation.clusters.cursor_markers import is_part_of_split_queue
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.member_client import MemberClient

_SEARCH_SECONDS: Final = 3.0


def expiry_mark(part: QueueSummary) -> bool | UnsetType:
    """The `Layout.expires` of a queue with this part."""
    return True if part.config.get("expires_after_us") else UNSET


async def drop_if_expired(registry: Registry, queue: QueueRecord) -> bool:
    """Return whether the queue has expired. If so, remove its record, unless that is not allowed or has changed."""
    layout = queue.layout
    if not layout.expires or layout.move:
        return False
    member = registry.member(layout.slots[0])
    try:
        await member.run(member.call(ops.METADATA(queue=queue.name, fresh=True)))
    except QueueNotFound as error:
        if error.reason == "moved":
            return False
        with suppress(Busy, AccessDenied):
            await registry.write(queue.name, queue.revision, None)
        return True
    except ConnectionFailed:
        pass
    return False


async def clusters_with_messages(registry: Registry, name: str) -> list[str]:
    """The clusters that respond, and have a queue `name` with unsettled messages or a log's history."""
    return await _clusters_where(registry, name, _has_messages)


async def clusters_with_split_queue(registry: Registry, name: str) -> list[str]:
    """The clusters that respond, and whose queue `name` was one of several parts. The others may not be registered."""
    return await _clusters_where(registry, name, _was_split)


async def _clusters_where(
    registry: Registry, name: str, condition: Callable[[MemberClient, str], Awaitable[bool]]
) -> list[str]:
    async def is_met(member: MemberClient) -> bool:
        # A cluster that is down does not keep the others from taking queues.
        with suppress(RaftqError, TimeoutError):
            async with asyncio.timeout(min(member.allow(_SEARCH_SECONDS), member.timeout)):
                is_live = (await member.get_queue(name)).state not in {"standby", "deleting"}
                return is_live and await condition(member, name)
        return False

    clusters = sorted(await registry.list_clusters())
    found = await together(is_met(registry.member(each)) for each in clusters)
    return list(compress(clusters, found))


async def _has_messages(member: MemberClient, name: str) -> bool:
    queue = await member.current_queue(name)
    if queue.config.get("retain") == "log":
        return any(each.parts for each in await member.extents(queue))
    subscriptions = (await member.describe_queue(name)).subscriptions
    return any(each.depth or each.dead for each in subscriptions.values())


async def _was_split(member: MemberClient, name: str) -> bool:
    return is_part_of_split_queue(await member.cursors(name))
