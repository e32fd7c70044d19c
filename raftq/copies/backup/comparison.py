"""Finds how far a copy of a partition is proven to equal its source. Backups and standbys both use it.

A recovery or a cold restore reuses offsets, so an offset alone does not name a message.

Rules:

1. Two logs that have the same send at one offset agree on everything before it. So only the newest message that
   both sides still store is compared.
2. A message that either side has compacted proves nothing. Taking it for equal would leave a lost message in the
   place of the new one that has its offset.
"""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, Protocol

from raftq.base.batch import Header
from raftq.base.ids import PartitionNumber
from raftq.base.wire import operations as ops
from raftq.broker.queue.moving import pieces
from raftq.errors import NotInstalled, ProtocolError

_ATTEMPTS_MAX: Final = 64
"""Each takes a few requests. Giving up is safe, because it proves nothing."""

BatchReader = Callable[[range], Awaitable[ops.BackedUpBatches]]
"""Reads the source's first batches with these offsets."""


class CopyDiffers(Exception):
    """The copy has another message than its source at some offset."""


class ComparisonFailed(Exception):
    """The copy and its source may share messages, but none could be compared."""


class ComparedBatch(NamedTuple):
    """A batch of either side."""

    batch: pieces.CopiedBatch
    header: Header

    @property
    def offsets(self) -> range:
        return range(self.batch.base_offset, self.batch.base_offset + self.header.count)

    def single_checksum(self, offset: int) -> int:
        """The checksum of one message, which splitting its batch does not change.

        Raises: NotInstalled, ProtocolError if the batch cannot be unpacked.
        """
        return pieces.single_checksum(self.batch, offset, self.header.queue)


class ComparedCopy(Protocol):
    """A backup's or a standby's messages of one partition."""

    async def newest_below(self, stop: int) -> range:
        """Some offsets that end with its newest message below `stop`, or later. Empty if it has none."""

    async def match(self, source: ComparedBatch, offset: int) -> int:
        """Compare the message at `offset`. Returns the end of its batch in the copy, or 0 if the copy lacks it.

        Raises: CopyDiffers.
        """


async def proven_end(read: BatchReader, partition: PartitionNumber, copy: ComparedCopy, stop: int) -> int:
    """Return the offset below which the copy, which ends at `stop`, is proven to equal its source.

    Both sides store none of the copy's messages from that offset on.

    Raises: CopyDiffers, ComparisonFailed, RaftqError.
    """
    try:
        for _ in range(_ATTEMPTS_MAX):
            offsets = await copy.newest_below(stop)
            source = await _newest_batch(read, partition, offsets) if offsets else None
            if source is None:
                return 0
            offset = min(source.offsets.stop, offsets.stop) - 1
            if end := await copy.match(source, offset):
                return end
            stop = offset
    except (NotInstalled, ProtocolError) as error:  # A batch cannot be unpacked.
        raise ComparisonFailed from error
    raise ComparisonFailed


async def _newest_batch(read: BatchReader, partition: PartitionNumber, offsets: range) -> ComparedBatch | None:
    """The source's last batch that begins below the end of `offsets`.

    It is usually among them. Otherwise a binary search finds it, because the source reads only forwards.
    """
    newest = None
    low, high = 0, offsets.stop
    start = offsets.start
    while low < high:
        reply = await read(range(start, high))
        if reply["data"]:
            newest = ComparedBatch(*pieces.decode(reply["data"], partition)[-1])
            low = newest.offsets.stop
        else:
            high = start
        low = max(low, reply["released"])  # The source's truncation point.
        start = (low + high) // 2
    return newest
