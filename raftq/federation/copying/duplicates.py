"""Finds the messages with a dedup id that the source of a copy has discarded.

The target cannot decide that: its `dedup_window` runs by the time of copying.
"""

from collections import OrderedDict
from operator import itemgetter

from raftq.batch import ALWAYS_REPEATED, DEDUP, NO_DEDUP, Batch, read_header
from raftq.client.partitions import PartitionClient, StoredBatch
from raftq.client.transport.queue_info import QueueInfo
from raftq.federation.copying import compat
from raftq.federation.copying.paging import PagedRanges
from raftq.federation.copying.publish_options import OptionHistory
from raftq.wire import operations as ops


class DuplicateFinder:
    """For one partition, read in order. `holds` names subscriptions that settle nothing uncopied."""

    def __init__(self, source: PartitionClient, queue: QueueInfo, partition: int) -> None:
        self.holds: list[str] = []
        self._source = source
        self._request = ops.UNSETTLED(start=0, name=queue.name, partition=partition)
        self._drops = "overflow" in queue.config
        self._first_seen: OrderedDict[bytes, int] = OrderedDict()

    async def among(
        self, batches: list[StoredBatch], offsets: range, history: OptionHistory
    ) -> set[int]:
        """Those of `offsets` in these batches that must not be delivered."""
        messages = [
            (offset, dedup, stored.log_time)
            for stored in batches
            if read_header(stored.data).flags & DEDUP
            for offset, dedup in enumerate(
                Batch(bytes(stored.data)).dedup_hashes, stored.base_offset
            )
            if dedup != NO_DEDUP and offset in offsets
        ]
        if not messages:
            return set()
        start, stop = messages[0][0], messages[-1][0] + 1
        listed = PagedRanges(lambda page: page.get("repeated", page["discarded"]), start, stop)
        page = (await listed.fetch(self._source, self._request)).pages[-1]
        discarded = set[int]().union(*listed.ranges)
        recorded_from = page.get("recorded_from")
        if recorded_from is None:
            forgotten = compat.forgotten_discards(page, self.holds, drops=self._drops)
            recorded_from = forgotten.start
            discarded.update(at for at, _, _ in messages if at in forgotten)
        found = {
            offset
            for offset, dedup, time in messages
            if offset in discarded
            or (
                offset < recorded_from
                and self._is_duplicate(dedup, time, history.at(offset).dedup_window_us)
            )
        }
        if (guessed := found - discarded) and "folded" in listed.pages[0]:
            # Live messages lie between folded ones, and a guess must not drop them.
            needed = PagedRanges(itemgetter("ranges"), start, stop)
            await needed.fetch(self._source, self._request)
            return found - guessed | guessed.difference(*needed.ranges)
        return found

    def _is_duplicate(self, dedup: bytes, time: int, window: int) -> bool:
        """Apply the window to settled history, by the source's log time."""
        seen = self._first_seen
        while seen and next(iter(seen.values())) <= time - window:
            seen.popitem(last=False)
        if dedup in seen or dedup == ALWAYS_REPEATED:
            return True
        seen[dedup] = time
        return False
