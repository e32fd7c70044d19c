"""Collects a list of offset ranges from the paged responses to the `unsettled` and `undelivered` operations.

Mirrors and moves between clusters use it to learn which messages a partition has yet to deliver, or never will.
"""

from collections.abc import Callable, Sequence
from typing import Any, Self

from raftq.base.wire import operations as ops
from raftq.client.partitions import PartitionClient


class PagedRanges:
    """Fetches the `ranges` from `start` to `stop`, or without a `stop` to the `end` of the first page.

    `listed` takes the list from a page. Its ranges ascend and may overlap. A page has only the first
    ones, so the next request starts where they end, and an empty list means that there are no more.
    """

    def __init__(
        self, listed: Callable[[Any], Sequence[Sequence[int]]], start: int = 0, stop: int | None = None
    ) -> None:
        self.ranges: list[range] = []
        self.pages: list[Any] = []
        self._listed = listed
        self._start, self._stop = start, stop

    async def fetch(self, client: PartitionClient, request: ops.Call[Any]) -> Self:
        """Request the pages from a cluster. Each request gets its own `start`."""
        while self._stop is None or self._start < self._stop:
            self._add(await client.call(ops.Call(request, start=self._start)))
        return self

    def _add(self, page: Any) -> None:
        stop = self._stop = page["end"] if self._stop is None else self._stop
        listed = self._listed(page)
        self.pages.append(page)
        self.ranges += [range(low, min(high, stop)) for low, high in listed if low < min(high, stop)]
        self._start = max((high for _, high in listed), default=stop)
