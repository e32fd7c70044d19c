"""Decides whether the primary continues a standby, before the mirror changes or deletes that standby.

A standby may have the only copy of messages that the primary has lost in a recovery or a cold restore.

Rules:

1. A standby keeps a message that it needs unless `copies/backup/comparison.py` proves that the primary had it too, or
   the primary has not gone back since the standby's last checkpoint. Otherwise the primary may have finished another
   message at the same offset.
2. A standby is deleted only if the primary has not gone back since then. Otherwise the id that the primary has
   deleted may be that of another queue.
3. The proof of that is the checkpoint's mark in the primary's history (`broker/metadata/epochs.py`). It says nothing
   about the batches that were copied after the checkpoint.
"""

import asyncio
from collections.abc import Awaitable, Callable

from raftq.base import last_release
from raftq.base.ids import GroupId, PartitionNumber
from raftq.base.wire import operations as ops
from raftq.copies.backup.cluster import ClusterRequests
from raftq.copies.backup.comparison import BatchReader, ComparedBatch, ComparisonFailed, CopyDiffers, proven_end
from raftq.copies.backup.cut import Leadership
from raftq.errors import NotInstalled, ProtocolError


class CannotFollow(Exception):
    """One queue cannot be mirrored until the operator acts. The others go on."""


class Diverged(CannotFollow):
    """The primary has lost messages that the standby has, so the standby may have their only copy."""

    def __init__(self, partition: int) -> None:
        super().__init__(
            f"partition {partition} of the primary has lost messages that the standby has; promote "
            "the standby to keep them, or delete it to copy the queue again"
        )


class Unproven(CannotFollow):
    """The primary may have lost messages that the standby has. A later leader may prove that it has not."""

    def __init__(self, observation: str) -> None:
        super().__init__(
            f"{observation}, and the primary cannot prove that it was not recovered or restored since "
            "the last copy. If it was, promote the standby to keep its messages; otherwise delete it"
        )


class PrimaryHistory:
    """Tells whether the primary has gone back since a standby's last checkpoint."""

    def __init__(self, source: ClusterRequests) -> None:
        self._source = source
        self._leaders: dict[GroupId, Leadership] = {}
        """The leader of each group that was elected before the last catalog."""
        self._lock = asyncio.Lock()
        self.target_clock = 0
        """The standby's wall clock, minus this process's monotonic time."""

    def continues(self, row: ops.StandbyStatus) -> bool:
        """Whether the primary had not gone back at the last catalog. False without a checkpoint."""
        if mark := row.get("mark"):
            return self.includes(mark)
        cut_at = row["cut_at"] - self.target_clock
        is_up_since_cut = self._source.uptime.unbroken_since <= cut_at
        return last_release.PROVES_BY_UPTIME and row["generation"] > 0 and is_up_since_cut

    def includes(self, mark: ops.HistoryMark) -> bool:
        """Whether the primary's history had this mark at the last catalog."""
        epoch_id, number = mark
        return any(each == epoch_id and first <= number <= last for each, first, last in self._source.epochs or ())

    async def continues_under(self, leader: Leadership, row: ops.StandbyStatus) -> bool:
        """As `continues`, for the log of a leader that may be newer than the last catalog."""
        async with self._lock:
            if self._leaders.get(leader.group) != leader:
                await self._source.catalog()
                self._leaders[leader.group] = leader
        return self.continues(row)


class StandbyMessages:
    """A standby's partition, as a `ComparedCopy`. Methods raise RaftqError.

    Args:
        follow: Sends `follow_partition` with this `single_at`.
        followed: The reply to that request without the field.
        saved_end: The next offset in its last saved state. No state needs the batches after it yet.
        vouched_end: The offset up to which the primary's history can vouch for its batches (rule 3).
    """

    def __init__(
        self,
        follow: Callable[[int], Awaitable[ops.FollowedPartition]],
        followed: ops.FollowedPartition,
        *,
        saved_end: int,
        vouched_end: int,
    ) -> None:
        self._follow = follow
        last_offset, self._last_checksum = followed["last_batch"]
        self._last_batch = range(last_offset, followed["copied"])
        self._saved_end = saved_end
        self._vouched_end = vouched_end
        self._lost: list[tuple[int, int]] = []
        """The offsets whose bodies a recovery of the primary has given up."""

    async def check(
        self, read: BatchReader, partition: PartitionNumber, is_unbroken: Callable[[], Awaitable[bool]]
    ) -> None:
        """Check that the primary continues this partition (rule 1). Raises: Diverged, Unproven.

        `is_unbroken` asks the `PrimaryHistory`.
        """

        async def read_source(offsets: range) -> ops.BackedUpBatches:
            reply = await read(offsets)
            self._lost = reply.get("lost", [])
            return reply

        end = self._last_batch.stop
        try:
            proven = await proven_end(read_source, partition, self, end)
        except CopyDiffers:
            raise Diverged(partition) from None
        except ComparisonFailed:
            if end <= self._vouched_end and await is_unbroken():
                return
            raise Unproven(f"partition {partition} cannot be compared with the primary's") from None
        is_proven = proven == end and not self._lost
        # A standby without a committed message has nothing to lose.
        if is_proven or not self._saved_end or await is_unbroken():
            return
        for start, stop in self._lost:
            if start < end and await self._needed_end(min(stop, end)) > start:
                raise Diverged(partition)
        if proven < end and proven < await self._needed_end(end):
            raise Unproven(f"partition {partition} of the primary no longer has messages that the standby needs")

    async def _needed_end(self, stop: int) -> int:
        """The end of the last message below `stop` that it needs. If it cannot tell, it may need any."""
        try:
            followed = await self._follow(stop - 1)
        except NotInstalled, ProtocolError:  # The node cannot unpack the batch.
            return stop
        return followed.get("needed_end", stop)

    async def newest_below(self, stop: int) -> range:
        if stop > self._last_batch.start:
            return range(self._last_batch.start, stop)
        if 0 < stop <= self._saved_end:
            stop = await self._needed_end(stop)
        return range(max(stop - 1, 0), stop)

    async def match(self, source: ComparedBatch, offset: int) -> int:
        if source.offsets.start == self._last_batch.start and source.header.checksum == self._last_checksum:
            return self._last_batch.stop
        # Other checksums prove nothing yet, because either side may have split the batch into single messages.
        single = (await self._follow(offset)).get("single")
        if single is None:
            return 0
        if single != source.single_checksum(offset):
            raise CopyDiffers
        return self._last_batch.stop if offset in self._last_batch else offset + 1
