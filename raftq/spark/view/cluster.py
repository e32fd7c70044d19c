"""Asks a partition's leader for the kinds of its messages.

Records go with time, so the order of requests matters. Kinds that were fetched before the messages cover
whatever a READ still returns. Those fetched afterwards are followed by a look at what has gone meanwhile.
A stretch is one fetched range of offsets, with its batches.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final

from raftq.base.ids import PartitionNumber
from raftq.base.limits import OFFSET_MAX
from raftq.base.wire import operations as ops
from raftq.client.reading.absent import NO_OFFSETS, united
from raftq.client.reading.requests import QueueReads, Stretch
from raftq.errors import ProtocolError
from raftq.spark.view import last_release
from raftq.spark.view.kinds import Kind, PartitionKinds, offset_set, removal_kind

_ALL_OFFSETS: Final = range(OFFSET_MAX)


async def complete_from(reads: QueueReads, partition: int) -> int:
    """The offset from which the cluster has every message, and knows its kind. Raises: RaftqError."""
    number = PartitionNumber(partition)
    return await _from_any_release(
        partial(reads.complete_from, number), partial(last_release.complete_from, reads, number)
    )


async def kinds_in_cluster(reads: QueueReads, partition: int) -> PartitionKinds:
    """The kinds of all that the partition has now. Read its messages afterwards. Raises: RaftqError."""
    recorded = await _recorded(reads, PartitionNumber(partition), _ALL_OFFSETS)
    absent = await reads.absent(PartitionNumber(partition), _ALL_OFFSETS)
    jumps = united(await reads.jumps(PartitionNumber(partition)))
    removed = (part for each in absent.removed.ranges for part in jumps.around(range(*each)))
    more = {
        removal_kind(has_keep_last=bool(reads.info.config.get("keep_last"))): united(
            (part.start, part.stop) for part in removed
        ),
        Kind.SKIPPED: absent.skipped | jumps,
    }
    ranges = {**recorded.ranges, **{kind: offsets for kind, offsets in more.items() if offsets}}
    return replace(recorded, ranges=ranges, start=await complete_from(reads, partition))


async def _recorded(reads: QueueReads, partition: PartitionNumber, offsets: range) -> PartitionKinds:
    """The duplicates, cancelled and unknown messages among these offsets, up to the `end` of the result."""
    pages: list[ops.KindsPage] = []
    start, stop = offsets.start, offsets.stop
    while not pages or start < stop:
        page = await _from_any_release(
            partial(reads.kinds, partition, start, stop), partial(last_release.kinds, reads, partition, start, stop)
        )
        pages.append(page)
        start, stop = page["stop"], min(stop, page["end"])
    ranges = {
        Kind.UNKNOWN: offset_set(each for page in pages for each in page["unknown"]),
        Kind.CANCELLED: offset_set(each for page in pages for each in page["cancelled"]),
        Kind.DUPLICATE: offset_set(each for page in pages for each in page["duplicate"]),
    }
    unexplained = offset_set(each for page in pages for each in page["unexplained"])
    return PartitionKinds(
        ranges={kind: listed for kind, listed in ranges.items() if listed},
        end=stop,
        unexplained=NO_OFFSETS if reads.info.config.get("message_ttl_us") else unexplained,
        delays=pages[-1]["delays"],
    )


async def _from_any_release[Reply](
    request: Callable[[], Awaitable[Reply]], of_last_release: Callable[[], Awaitable[Reply]]
) -> Reply:
    try:
        return await request()
    except ProtocolError as error:
        if error.reason != "unknown_operation":
            raise
    return await of_last_release()


class ClusterView:
    """The kinds of the messages that one read of a partition fetches. Pass `narrow` to that read."""

    def __init__(self, reads: QueueReads, partition: int) -> None:
        self.kinds = PartitionKinds(end=0)
        """It covers every stretch that `narrow` has returned. Removed offsets are in the stretches instead."""
        self._reads = reads
        self._partition = PartitionNumber(partition)

    async def prepare(self, offsets: range) -> None:
        """Fetch the kinds of the offsets that the read is planned for, before it begins."""
        if offsets:
            self.kinds = await _recorded(self._reads, self._partition, offsets)

    async def narrow(self, stretch: Stretch) -> Stretch:
        """Extend `kinds` to a stretch beyond the plan. A removal can take a record away, so it adds the new ones."""
        offsets = stretch.offsets
        if offsets.stop <= (self.kinds.end or 0):
            return stretch
        later = await _recorded(self._reads, self._partition, offsets)
        absent = await self._reads.removed(self._partition, offsets)
        self.kinds = PartitionKinds(
            ranges={kind: self.kinds.offsets(kind) | later.offsets(kind) for kind in Kind},
            end=offsets.stop,
            unexplained=self.kinds.unexplained | later.unexplained,
            delays=later.delays,
        )
        removed = absent.removed.overlapping(offsets)
        if not removed:
            return stretch
        return stretch._replace(removed=stretch.removed | removed, log_end=max(stretch.log_end, absent.log_end))
