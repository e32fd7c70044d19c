"""Finds the clusters that hold messages of a queue which the registry does not know.

A restored home cluster lacks the queues that were created after its archive. A second queue of such a name on
another cluster would hide their messages from every federated client.
"""

import asyncio
from contextlib import suppress
from typing import Final

from raftq.base.task_groups import together
from raftq.errors import RaftqError
from raftq.federation.clusters.registry import Registry
from raftq.federation.member import MemberClient

_SEARCH_SECONDS: Final = 3.0


async def clusters_with_messages(registry: Registry, name: str) -> list[str]:
    """The clusters that respond, and have a queue `name` with unsettled messages or a log's history."""
    clusters = sorted(await registry.list_clusters())
    found = await together(_has_messages(registry.member(each), name) for each in clusters)
    return [cluster for cluster, has_messages in zip(clusters, found, strict=True) if has_messages]


async def _has_messages(member: MemberClient, name: str) -> bool:
    with suppress(RaftqError, TimeoutError):  # A cluster that is down does not keep the others from taking queues.
        async with asyncio.timeout(min(member.allow(_SEARCH_SECONDS), member.timeout)):
            queue = await member.current_queue(name)
            if (await member.get_queue(name)).state in {"standby", "deleting"}:
                return False
            if queue.config.get("retain") == "log":
                return any(each.parts for each in await member.extents(queue))
            subscriptions = (await member.describe_queue(name)).subscriptions
            return any(each.depth or each.dead for each in subscriptions.values())
    return False
