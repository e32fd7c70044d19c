"""Reads one partition of a running cluster for `raftq export` or `raftq replay`, as a split of a `Recording`.

The offsets to read are fixed when the recording is opened. If keys can have been overwritten since, as with
`keep_last`, their values are beyond that end. A read then goes on with a catch-up
(`client/reading/catch_up.py`). Otherwise a busy key would be in no export at all. A stretch is one fetched
range of offsets, with its batches.
"""

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import NamedTuple

import pyarrow as pa

from raftq.client.partitions import PartitionClient, Stretch
from raftq.client.reading.absent import AbsentOffsets, OffsetSet, united
from raftq.client.transport.queue_info import QueueInfo
from raftq.spark.pipeline import blocks
from raftq.spark.view.cluster import ClusterView
from raftq.spark.view.kinds import Kind


class LivePartition(NamedTuple):
    """A partition, with its retained offsets (`held`) and the `absent` ones when the recording was opened."""

    queue: QueueInfo
    partition: int
    held: range
    absent: AbsentOffsets

    @property
    def key(self) -> tuple[str, int]:
        return self.queue.name, self.partition

    @property
    def offsets(self) -> dict[tuple[str, int], range]:
        return {self.key: self.held}

    @property
    def weight(self) -> int:
        return self.absent.jumps.messages_between(self.held.start, self.held.stop)

    async def read(
        self,
        client: PartitionClient | None,
        resume: Mapping[tuple[str, int], int],
        removed_since: list[tuple[int, int]] | None = None,
    ) -> AsyncGenerator[dict[tuple[str, int], list[pa.RecordBatch]]]:
        """Yield the messages. `removed_since` gets the further ranges that are left out, and are no gap."""
        assert client is not None
        start = resume.get(self.key, self.held.start)
        stretches = self._stretches(client, start, [] if removed_since is None else removed_since)
        async with aclosing(stretches):
            async for stretch in stretches:
                for block in blocks.dense_blocks(stretch):
                    yield {self.key: [block]}

    async def _stretches(
        self, client: PartitionClient, start: int, removed_since: list[tuple[int, int]]
    ) -> AsyncGenerator[Stretch]:
        planned = client.stretches(self.queue, self.partition, range(start, self.held.stop))
        async with aclosing(planned):
            async for stretch in planned:
                _add_removed(removed_since, stretch, but_not=self.absent.removed)
                yield stretch
        # With `keep_last`, the superseded offsets may have expired, or a failed task may have passed them.
        if not (removed_since or self.queue.config.get("keep_last")):
            return
        # The recording's kinds do not cover these messages.
        view = ClusterView(client.reads(self.queue), self.partition)
        rest = await client.catch_up(self.queue, self.partition, max(start, self.held.stop), narrow=view.narrow)
        async with aclosing(rest):
            async for fetched in rest:
                stretch = fetched._replace(removed=fetched.removed | view.kinds.left_out.overlapping(fetched.offsets))
                _add_removed(removed_since, stretch, but_not=view.kinds.offsets(Kind.UNKNOWN))
                yield stretch


def _add_removed(ranges: list[tuple[int, int]], stretch: Stretch, *, but_not: OffsetSet) -> None:
    """Append the removed offsets of a stretch to ranges that ascend and do not touch."""
    added = [
        removed
        for part in but_not.around(stretch.offsets)
        for removed in stretch.removed.covered(part.start, part.stop)
    ]
    ranges[-1:] = united(ranges[-1:] + added).ranges
