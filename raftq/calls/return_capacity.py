"""Tells how many returning dead letters fit in a queue with `overflow="drop_oldest"`.

Such a queue accepts any send. The copies would push out its backlog and then each other, and their dead letters
would be removed all the same.
"""

from bisect import bisect_right
from collections.abc import Sequence
from functools import partial
from itertools import accumulate

from raftq.client.client import AsyncClient
from raftq.client.transport.paging import fetch_pages
from raftq.errors import QueueFull
from raftq.wire import operations as ops


class ReturnCapacity:
    """Waits for free capacity, in all for as long as a send to a full queue does."""

    def __init__(self, client: AsyncClient, queue: str) -> None:
        router = client._router  # noqa: SLF001 - the public description leaves the capacity out.
        self._call = partial(router.call, seconds=client.timeout)
        self._deadline = router.deadline(client.timeout)
        self._queue = queue

    async def wait_for_some(self, sizes: Sequence[int]) -> int:
        """Return how many of the first messages fit, once one does. Raises: QueueFull, RaftqError."""
        while not (count := await self._count_fitting(sizes)):
            await self._deadline.after(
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
        for page in await fetch_pages(self._call, ops.DESCRIBE_QUEUE(name=self._queue)):
            for row in page["partitions"]:
                if "free_messages" in row:
                    count = min(count, row["free_messages"])
                if "free_bytes" in row:
                    count = min(count, bisect_right(totals, row["free_bytes"]))
        return count
