"""Creates and deletes the queues of a load. Their names are random, so no existing queue is touched.

They expire, so that a killed run leaves nothing.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from raftq.base.task_groups import cancel_all, shielded
from raftq.base.wire import operations as ops
from raftq.bench.load.receiving import subscription_name
from raftq.bench.load.workload import Workload
from raftq.client.client import AsyncClient
from raftq.client.internal.requests import ControlRequests
from raftq.client.results import SubscriptionCounts
from raftq.errors import AccessDenied, QueueNotFound, RaftqError, StorageFull, UnsupportedVersion

_CONCURRENT_CALLS: Final = 16
_EXPIRES_SECONDS: Final = 60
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
            await _create(client, name, workload)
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
    keeping = asyncio.create_task(_keep(client, created, _expires_seconds(workload)))
    try:
        await _for_each(names, create)
        yield names
    finally:
        await cancel_all([keeping])
        try:
            await _for_each(created, delete)
        except RaftqError as error:
            text = f"the queues {prefix}-* are left; remove them with `raftq queue delete`: {error}"
            raise type(error)(text, outcome=error.outcome) from error


def _expires_seconds(workload: Workload) -> float:
    return float(workload.create_options().get("expires_after") or _EXPIRES_SECONDS)


async def _create(client: AsyncClient, name: str, workload: Workload) -> None:
    """Create a queue that expires, unless the cluster is too old for that."""
    options = workload.create_options()
    expiring = options.copy()
    expiring["expires_after"] = _expires_seconds(workload)
    try:
        await client.create_queue(name, **expiring)
    except UnsupportedVersion as error:
        if "expires_after" not in str(error):
            raise
        await client.create_queue(name, **options)


async def _keep(client: AsyncClient, names: Sequence[str], expires_seconds: float) -> None:
    """Keep the queues from expiring while the run has no consumers. Sends are no use of a queue."""

    async def renew(name: str) -> None:
        with suppress(RaftqError):  # The load itself reports what is wrong.
            await ControlRequests(client).call(ops.RENEW_QUEUE(name=name))

    while True:
        await asyncio.sleep(expires_seconds / 3)
        await _for_each(names, renew)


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
