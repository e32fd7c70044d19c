"""Creates and deletes the queues of a load. Their names are random, so no existing queue is touched."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from raftq.base.task_groups import shielded
from raftq.bench.load.receiving import subscription_name
from raftq.bench.load.workload import Workload
from raftq.client.client import AsyncClient
from raftq.client.results import SubscriptionCounts
from raftq.errors import AccessDenied, QueueNotFound, RaftqError, StorageFull

_CONCURRENT_CALLS: Final = 16
_REPLICAS: Final = 3
"""The fewest copies of a message in a cluster of at least that many nodes."""


async def _check_disks(client: AsyncClient, workload: Workload) -> None:
    """Refuse a load whose backlog cannot fit. Raises: StorageFull."""
    needed = workload.messages_on_disk * workload.message_size
    is_compressed = workload.create_options().get("compression", "none") != "none"
    if not needed or is_compressed or workload.discarding_options:
        return
    try:
        nodes = (await client.status())["nodes"]
    except AccessDenied:
        return
    free = [node["load"]["free_bytes"] for node in nodes if node["load"] is not None]
    if len(free) < len(nodes):
        return  # A node has not reported its disk.
    room = sum(free) // min(len(nodes), _REPLICAS)
    if needed > room:
        raise StorageFull(
            f"the load would store {needed / 1e9:,.1f} GB, and the nodes have room for "
            f"{room / 1e9:,.1f} GB; lower --backlog, --rate or --seconds"
        )


@asynccontextmanager
async def own_queues(client: AsyncClient, workload: Workload) -> AsyncIterator[tuple[str, ...]]:
    """Create the queues and their subscriptions, and delete them however the block ends."""
    prefix = f"bench-load-{secrets.token_hex(6)}"
    names = tuple(f"{prefix}-{number + 1}" for number in range(workload.queues))
    created: list[str] = []

    async def create(name: str) -> None:
        created.append(name)
        try:
            await client.create_queue(name, **workload.create_options())
        except RaftqError as error:
            if error.outcome == "not_applied":
                created.remove(name)
            raise
        for number in range(1, workload.subscriptions):
            await client.subscribe(name, subscription_name(number))

    async def delete(name: str) -> None:
        with suppress(QueueNotFound):
            await client.delete_queue(name, force=True)

    await _check_disks(client, workload)
    try:
        await _for_each(names, create)
        yield names
    finally:
        try:
            await _for_each(created, delete)
        except RaftqError as error:
            text = f"the queues {prefix}-* are left; remove them with `raftq queue delete`: {error}"
            raise type(error)(text, outcome=error.outcome) from error


async def count_messages(client: AsyncClient, names: Sequence[str]) -> SubscriptionCounts:
    """Count the queues' messages in each state, once for each subscription."""
    total = SubscriptionCounts()

    async def count(name: str) -> None:
        nonlocal total
        description = await client.describe_queue(name)
        for partition in description.partitions:
            for counts in partition.subscriptions.values():
                total += counts

    await _for_each(names, count)
    return total


async def _for_each(names: Sequence[str], call: Callable[[str], Awaitable[None]]) -> None:
    """Make a few calls at a time. Calls that have begun are completed even if this is cancelled."""
    for first in range(0, len(names), _CONCURRENT_CALLS):
        group = names[first : first + _CONCURRENT_CALLS]
        calls = asyncio.gather(*map(call, group), return_exceptions=True)
        try:
            await shielded(calls)
        finally:
            results = await calls
        for result in results:
            if result is not None:
                raise result
