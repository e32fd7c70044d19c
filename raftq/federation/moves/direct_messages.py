"""Finds the messages that were sent to a move's unfinished copy through the URL of its cluster.

The source lacks them. So a cancellation must not delete them, and the copy's subscriptions must not start after them.
"""

from contextlib import aclosing

from xxhash import xxh3_64_intdigest

from raftq.base.batch import read_header
from raftq.client.transport.queue_info import QueueInfo
from raftq.federation.member import MemberClient


def producer_name(source_cluster_id: str, source_queue_id: int) -> str:
    """The name of the producer that writes a move's copies."""
    return f"move/{source_cluster_id}/{source_queue_id}"


class DirectMessages:
    """Searches the queue `copy` for batches that the move's `producer` has not written."""

    def __init__(self, target: MemberClient, copy: QueueInfo, producer: str) -> None:
        self._target = target
        self._copy = copy
        self._producer = xxh3_64_intdigest(producer.encode()) or 1
        self._searched: dict[int, int] = {}
        """By partition, the offset below which there are only copies."""

    async def first(self, partition: int) -> int | None:
        """The offset of the partition's first direct message; None if it has none."""
        stored = (await self._target.bounds(self._copy))[partition]
        return await self._search(partition, stored)

    async def exist(self) -> bool:
        for partition, stored in enumerate(await self._target.bounds(self._copy)):
            if await self._search(partition, stored) is not None:
                return True
        return False

    async def _search(self, partition: int, stored: range) -> int | None:
        unread = range(max(stored.start, self._searched.get(partition, 0)), stored.stop)
        if not unread:
            return None
        async with aclosing(self._target.raw_batches(self._copy, partition, unread)) as responses:
            async for response in responses:
                for batch in response:
                    if read_header(batch.data).producer != self._producer:
                        return batch.base_offset
        self._searched[partition] = stored.stop
        return None
