"""Bounds the memory in which the dashboard's pages read messages.

Nobody knows the size of a batch before it has arrived, and one can take 16 MiB in each of several copies.

Rules:

1. A page reserves enough for ordinary batches. Three such pages read at once, two of them of one user.
2. A page that meets a large batch first waits for the one reservation for those, and keeps it until it is
   rendered. Its holder waits for no other memory, so pages cannot deadlock. Other pages do not wait for it.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from raftq.base.limits import MIB
from raftq.client.internal.serving import ReadAllowance
from raftq.gateway.memory import MemoryBudget, MemoryClaim, MemoryOwner, overloaded

PAGE_BYTES_MAX: Final = 12 * MIB
LARGE_PAGE_BYTES_MAX: Final = 128 * MIB
"""What the page of rule 2 can take: the messages that it shows, and the copies of the batch that it decodes."""
_HISTORY_BYTES_MAX: Final = 20 * MIB
"""The most that is read of one job's results or one flow's journal. The largest message fits."""
_WAIT_SECONDS: Final = 15.0


class PageMemory:
    """The reservations of one gateway process."""

    def __init__(self) -> None:
        self._ordinary = MemoryBudget(3 * PAGE_BYTES_MAX)
        self._large = asyncio.Lock()

    @asynccontextmanager
    async def reserved(self, user: str | None, *, reads_messages: bool) -> AsyncIterator[None]:
        """Wait for a page's memory, and apply its bounds to the reads within the block. Raises: Busy."""
        claim = MemoryClaim(self._ordinary, MemoryOwner(user, "/ui"))
        size = PAGE_BYTES_MAX if reads_messages else 0
        allowance = ReadAllowance(self._large, wait_seconds=_WAIT_SECONDS, history_bytes_max=_HISTORY_BYTES_MAX)
        try:
            if not await self._ordinary.reserve(claim, size, seconds=_WAIT_SECONDS):
                raise overloaded()
            with allowance.applied():
                yield
        finally:
            claim.release()
            allowance.end()
