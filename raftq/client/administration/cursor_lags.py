"""Asks how far cursors lag in a log with removed offsets, which only its leaders know."""

from typing import Any

from raftq.client.client import BaseClient
from raftq.client.results import QueueDescription
from raftq.client.transport.paging import fetch_pages
from raftq.wire import operations as ops


async def lags_among_removed(
    client: BaseClient[Any], queue: QueueDescription
) -> dict[tuple[str, int], int]:
    """By cursor and partition. Nodes of 0.6.0 report none. Raises: RaftqError."""
    if not any(partition.removed for partition in queue.partitions):
        return {}
    send = client._call  # noqa: SLF001 - a part of the client, outside its public API.
    return {
        (cursor, partition): lag
        for page in await fetch_pages(send, ops.CURSORS(name=queue.name))
        for cursor, lags in page.get("lags", {}).items()
        for partition, lag in lags
    }
