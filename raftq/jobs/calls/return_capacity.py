"""Tells how many returning dead letters fit in a queue with `overflow="drop_oldest"`.

Such a queue accepts any send. The copies would push out its backlog and then each other, and their dead letters
would be removed all the same.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate

from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.client.internal.requests import ControlRequests
from raftq.errors import QueueFull


class ReturnCapacity:
    """Waits for free capacity, in all for as long as a send to a full queue does."""

    def __init__(self, clusters: Sequence[AsyncClient], queue: str, seconds: float) -> None:
        # The public description leaves the capacity out.
        self._clusters = [ControlRequests(each, seconds) for each in clusters]
        self._back_off = self._clusters[0].start_retries()
        self._queue = queue

    async def wait_for_some(self, sizes: Sequence[int]) -> int:
        """Return how many of the first messages fit, once one does. Raises: QueueFull, RaftqError."""
        while not (count := await self._count_fitting(sizes)):
            await self._back_off(
                QueueFull(
                    f"queue {self._queue!r} would drop its oldest messages for these dead letters; "
                    "consume, or raise the limit"
                )
            )
        return count

    async def _count_fitting(self, sizes: Sequence[int]) -> int:
        """Go by the fullest partition, because all the messages may be sent to it."""
        totals = list(accumulate(sizes))
        count = len(sizes)
        request = ops.DESCRIBE_QUEUE(name=self._queue)
        pages = [page for cluster in self._clusters for page in await cluster.call_in_pages(request)]
        for page in pages:
            for row in page["partitions"]:
                if "free_messages" in row:
                    count = min(count, row["free_messages"])
                if "free_bytes" in row:
                    count = min(count, bisect_right(totals, row["free_bytes"]))
        return count
