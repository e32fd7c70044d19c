"""Checks that the source of a copy still has the last message that was copied from it.

If a source has lost copied messages, the copier's position is inside a jump. Below feature level 10, or after a restore
of directories without `raftq cluster restored`, there is no jump. New messages then get the offsets of the lost ones,
and the copier would pass over them without notice.

A source goes back only while its nodes are stopped. So it is asked only after a connection to it has broken.
A message that either side no longer stores proves nothing, and then only the source's end is compared.
"""

from collections.abc import Callable
from contextlib import aclosing, suppress
from typing import NamedTuple, Self

from xxhash import xxh3_64_intdigest

from raftq.base.batch import Batch
from raftq.base.wire import operations as ops
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import OffsetOutOfRange, QueueNotFound
from raftq.federation.member import ClusterClient


class CopiedMessage(NamedTuple):
    """A message's offset on the source, and what it shares with its copy."""

    offset: int
    time: int
    body_hash: int

    @classmethod
    def of(cls, batch: Batch, index: int, offset: int) -> Self:
        [body] = batch.bodies(index, index + 1)
        return cls(offset, batch.times[index], xxh3_64_intdigest(body))


async def _stored_at(client: ClusterClient, queue: QueueInfo, partition: int, offset: int) -> tuple[Batch, int] | None:
    """Return the batch that has this offset, and the message's index in it; None if it was removed."""
    with suppress(OffsetOutOfRange):
        async with aclosing(client.stretches(queue, partition, range(offset, offset + 1))) as stretches:
            async for stretch in stretches:
                for stored in () if offset in stretch.removed else stretch.batches:
                    batch = Batch(bytes(stored.data))
                    index = offset - stored.base_offset
                    if 0 <= index < batch.count:
                        return batch, index
    return None


async def copy_at(
    target: ClusterClient, queue: QueueInfo, partition: int, offset: int, producer: int
) -> CopiedMessage | None:
    """Return the message at this offset of the target, if it is still stored and `producer` has copied it there."""
    found = await _stored_at(target, queue, partition, offset)
    if found is None:
        return None
    batch, index = found
    if batch.header.producer != producer:
        return None
    return CopiedMessage.of(batch, index, batch.header.sequence + index)


class Continuity:
    """Watches one partition of a source. `on_step_back` raises unless the copy is to go on regardless."""

    def __init__(self, source: ClusterClient, queue: QueueInfo, partition: int) -> None:
        self.last: CopiedMessage | None = None
        self.on_step_back: Callable[[int], None] | None = None
        """Called with the partition. Without it, nothing is checked."""
        self._source = source
        self._queue = queue
        self._partition = partition
        self._confirmed_epoch: object = None

    @property
    def is_confirmed(self) -> bool:
        return self._source.epoch is self._confirmed_epoch

    async def confirm(self, position: int) -> None:
        """Check the source while nothing that was fetched from it waits to be copied."""
        epoch = self._source.epoch
        await self.check(position)
        self._confirmed_epoch = epoch

    async def check(self, position: int) -> None:
        """Check the source between a fetch and its copy.

        That fetch, or the next, may be from before a step back. So the check is repeated until `confirm`.
        """
        if self.on_step_back is None or not position or self.is_confirmed:
            return
        if await self._has_gone_back(position):
            name = self._queue.name
            if (await self._source.current_queue(name)).id != self._queue.id:
                raise QueueNotFound(f"queue {name!r} was replaced")
            self.on_step_back(self._partition)
            self.last = None

    async def _has_gone_back(self, position: int) -> bool:
        # Unlike a read, this waits until a new leader has applied its whole log.
        request = ops.UNSETTLED(name=self._queue.name, partition=self._partition, start=position)
        page = await self._source.call(request)
        if page["end"] < position:
            return True
        last = self.last
        jumps = await self._source.jumps(self._queue, self._partition)
        if last is None:
            return jumps.has_lost(position)
        if jumps.has_lost(position) and jumps.covers(last.offset):
            return True
        found = await _stored_at(self._source, self._queue, self._partition, last.offset)
        return found is not None and CopiedMessage.of(*found, last.offset) != last
