"""Tracks the scheduled messages that were cancelled on the source of a copy."""

from operator import itemgetter

from raftq.client.partitions import PartitionClient
from raftq.federation.copying.paging import PagedRanges
from raftq.wire import operations as ops


async def has_delayed(client: PartitionClient, queue: str) -> bool:
    """Whether the queue has scheduled messages, which could be cancelled."""
    return any(each.delayed for each in (await client.describe_queue(queue)).subscriptions.values())


class Cancellations:
    """For one partition. `pending` holds the source offsets not yet cancelled on the target."""

    def __init__(self, source: PartitionClient, queue: str, partition: int) -> None:
        self.pending: set[int] = set()
        self._source = source
        self._request = ops.UNSETTLED(start=0, name=queue, partition=partition)
        self._known: set[range] = set()

    async def find(self, start: int, stop: int) -> None:
        """Add the cancelled ones among these offsets to `pending`."""
        self.pending.update(*await self._fetch(start, stop))

    async def find_new(self, stop: int) -> None:
        """Add those below `stop` that the previous call did not see."""
        current = await self._fetch(0, stop)
        changed = sorted((each.start, each.stop) for each in self._known - current)
        for each in current - self._known:
            at = each.start
            for low, high in changed:
                self.pending.update(range(at, min(low, each.stop)))
                at = max(at, high)
            self.pending.update(range(at, each.stop))
        self._known = current

    async def _fetch(self, start: int, stop: int) -> set[range]:
        pages = PagedRanges(itemgetter("cancelled"), start, stop)
        return set((await pages.fetch(self._source, self._request)).ranges)
