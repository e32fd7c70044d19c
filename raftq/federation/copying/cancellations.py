"""Tracks the messages that were cancelled on the source of a mirror, or of a move between clusters.

The copier (`partition.py`) then cancels their copies too.
"""

from raftq.base.wire import operations as ops
from raftq.client.partitions import PartitionClient
from raftq.federation.copying.paging import PagedRanges


async def has_delayed(client: PartitionClient, queue: str) -> bool:
    """Whether the queue has scheduled messages, which could be cancelled."""
    return any(each.delayed for each in (await client.describe_queue(queue)).subscriptions.values())


class Cancellations:
    """The cancellations of one partition. `pending` has the source offsets not yet cancelled on the target.

    Where a log has no record of its old cancellations, it lists its expired messages as cancelled too. That list
    can be long, and is used only where `may_be_scheduled` is set.
    """

    def __init__(self, source: PartitionClient, queue: str, partition: int) -> None:
        self.pending: set[int] = set()
        self.may_be_ready = False
        """Whether the source may have cancelled messages that were ready, which `cancel` does only with ready=True."""
        self._source = source
        self._request = ops.UNSETTLED(start=0, name=queue, partition=partition)
        self._known: set[range] = set()

    def note(self, page: ops.Unsettled) -> None:
        """Learn from any response to `unsettled` whether ready messages may have been cancelled."""
        self.may_be_ready |= "withdrawn" in page

    async def find(self, start: int, stop: int, *, may_be_scheduled: bool = True) -> None:
        """Add the cancelled ones among these offsets to `pending`."""
        self.pending.update(*await self._fetch(start, stop, may_be_scheduled=may_be_scheduled))

    async def find_new(self, stop: int, *, may_be_scheduled: bool = True) -> None:
        """Add those below `stop` that the previous call did not see."""
        current = await self._fetch(0, stop, may_be_scheduled=may_be_scheduled)
        changed = sorted((each.start, each.stop) for each in self._known - current)
        for each in current - self._known:
            at = each.start
            for low, high in changed:
                self.pending.update(range(at, min(low, each.stop)))
                at = max(at, high)
            self.pending.update(range(at, each.stop))
        self._known = current

    async def _fetch(self, start: int, stop: int, *, may_be_scheduled: bool) -> set[range]:
        def cancelled(page: ops.Unsettled) -> list[ops.OffsetRange]:
            self.note(page)
            return page["cancelled"] if may_be_scheduled else page.get("withdrawn", [])

        pages = PagedRanges(cancelled, start, stop)
        return set((await pages.fetch(self._source, self._request)).ranges)
