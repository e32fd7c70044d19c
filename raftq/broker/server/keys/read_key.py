"""Serves `read_key` and `read_keys` on a partition's leader: a key's version, and one page of its messages.

A key's version is the offset of its last message. The state machine has it. The other offsets come
from the partition's key index, which is built in the background and may be behind (`indexer.py`).
Only hashes are compared here; the client compares the keys themselves.

Rules:

1. The leader first confirms that it still leads, and applies every write that it has acknowledged.
   Otherwise a client could read a version that is older than its own last write.
2. A page has no message after the version that it reports, so the two describe the same state.
3. A page is never served from an index that has not reached the end of the requested range, because it
   would silently lack messages. The request fails with Busy instead.
4. The next page continues after `last`, and None means that there is none. `last` follows the offsets
   that were examined, not those returned. A page whose messages were all left out would otherwise end
   the read early.
5. In a partition with removals (`is_opted_in`), the version and the page are taken together, after the wait for
   the index. Otherwise a key that is overwritten during the wait, and whose old value is removed, reads as empty.
6. There, `first` is the key's own oldest retained offset, so that a client notices a removal between pages.
   Removed rows do not count toward the limit, or a key with one value could take several pages.
7. `read_keys` reads and returns no more for all its keys than `read_key` may for one, and ends before a key
   that fails. Otherwise it could stall the node, outgrow its reserved memory, or fail one caller for another.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftq.base.batch import DEDUP, Batch, read_header
from raftq.base.ids import QueueId
from raftq.base.limits import KIB, MIB, SECOND
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.undelivered import is_duplicate
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.server.admin.offset_operations import known_queue
from raftq.broker.server.keys.indexer import KeyIndexer, ReplicaIndexes, rebuild
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted_partitions import open_partition
from raftq.errors import Busy, Corrupted, InvalidArgument, ReplicaDamaged
from raftq.log.host import Group
from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.key_index import DamagedRun, KeyIndex

PAGE_MESSAGES = 500
_PAGE_BYTES: Final = MIB
_READ_BYTES: Final = 16 * MIB
"""One page reads at most about this much from disk. A small message costs a read of its whole batch."""
_CUT_BYTES: Final = 4 * KIB
"""Cutting a message out of its batch costs about as much as sending this."""
_PAGE_OVERHEAD_BYTES: Final = 96
_BATCH_OVERHEAD_BYTES: Final = 40
_OFFSET_BYTES: Final = 9
"""Upper bounds on what the encoding adds for a page, a batch and an offset."""
_OFFSETS_MAX: Final = 2_000
"""`read_keys` ends once it has this many messages, since each costs a lookup and may be cut out."""
_REMOVED_ROWS = 2_048
"""One step passes over at most this many removed rows, which the index keeps until a merge."""


class _KeyExtent(NamedTuple):
    """The bounds of a key's retained messages, in one state of the partition."""

    version: int | None
    first: int


class _BatchReader:
    """Reads the batches of one request. It keeps the last, which often holds the next key's message too."""

    def __init__(self, indexes: ReplicaIndexes, partition: Partition) -> None:
        self.read_bytes = 0
        self._indexes = indexes
        self._partition = partition
        self._last: StoredBatch | None = None

    def batch_at(self, offset: int) -> StoredBatch:
        """Return the batch that has `offset`. Raises: Corrupted, OSError."""
        last = self._last
        if last is not None and last.base_offset <= offset < last.base_offset + last.count:
            return last
        batches = self._indexes.batches(self._partition, offset, offset + 1)
        if not batches:
            raise Corrupted(f"offset {offset} is missing from this replica")
        self._last = batches[0]
        self.read_bytes += len(self._last.data)
        return self._last


async def indexed_partition(call: ServerCall, fields: ops.KnownQueue) -> Partition:
    """Return the call's partition, once it has every acknowledged write (rule 1).

    Raises: InvalidArgument if it has no key index; Busy, QueueNotFound and the errors of a leader.
    """
    known_queue(call, fields)
    await call.read_with_early_acks()
    partition = open_partition(call.machine, *call.partition)
    if partition.versions is None:
        raise InvalidArgument(f"queue {fields['name']!r} does not index its keys; create one with index_keys=True")
    return partition


@dataclass
class ReadKeyOperation:
    """Handles `read_key` and `read_keys`."""

    indexer: KeyIndexer
    skipped: Callable[[Group, Partition], RangeSet]
    """Returns the offsets that were skipped when a standby queue was promoted to a primary.

    Batches may be stored and indexed there, but they are no part of the queue, and no version counts them.
    """
    note_use: Callable[[Group, QueueId], Awaitable[None]]
    """Keeps a queue with `expires_after` from expiring."""

    @serves(ops.READ_KEY)
    async def _read_key(self, call: ServerCall, fields: ops.ReadKey) -> ops.KeyPage:
        await self.note_use(call.group, call.partition[0])
        partition = await indexed_partition(call, fields)
        reader = _BatchReader(self.indexer.of(call.group), partition)
        return await self._read(call, partition, fields, reader)

    @serves(ops.READ_KEYS)
    async def _read_keys(self, call: ServerCall, fields: ops.ReadKeys) -> ops.KeyPages:
        """Read a page for each of the first keys, as many as fit the limits of a single `read_key` (rule 7)."""
        reads = ops.unpack_key_reads(fields)
        await self.note_use(call.group, call.partition[0])
        partition = await indexed_partition(call, fields)
        reader = _BatchReader(self.indexer.of(call.group), partition)
        pages: list[ops.KeyPage] = []
        size = offset_count = 0
        for read in reads:
            try:
                page = await self._read(call, partition, read, reader)
            except Busy, ReplicaDamaged:
                break
            size += _PAGE_OVERHEAD_BYTES
            for _base_offset, _log_time, data, offsets in page["batches"]:
                size += _BATCH_OVERHEAD_BYTES + len(data) + _OFFSET_BYTES * len(offsets)
                offset_count += len(offsets)
            if pages and size > _PAGE_BYTES:
                break
            pages.append(page)
            if reader.read_bytes > _READ_BYTES or offset_count >= _OFFSETS_MAX:
                break
        return {"pages": pages}

    async def _read(
        self, call: ServerCall, partition: Partition, fields: ops.ReadKey, reader: _BatchReader
    ) -> ops.KeyPage:
        page = await self._read_page(call, partition, fields, reader)
        if partition.jumps.has_lost(fields["start"]):
            page["jumps"] = list(partition.jumps)
        return page

    async def _read_page(
        self, call: ServerCall, partition: Partition, fields: ops.ReadKey, reader: _BatchReader
    ) -> ops.KeyPage:
        limit = min(fields["limit"], PAGE_MESSAGES)
        if not limit:  # The version alone needs no index.
            version = _version(partition, fields)
            return ops.KeyPage(version=version, first=partition.bounds.earliest, batches=[], last=None)
        try:
            extent = await self._wait_for_index(call, partition, fields)
            return self._page(call, partition, fields, extent, limit, reader)
        except DamagedRun as damage:  # A run is one of the index's files.
            index = self.indexer.of(call.group).advance(partition, 0)
            rebuild(index, damage)
            # The background work finishes the rebuild, even if the client does not retry.
            self.indexer.postpone(call.group, index.key)
            raise _being_built(fields["name"], index, partition) from None
        except (Corrupted, OSError) as problem:
            # The error says that the fault is this replica's, and not the request's.
            raise ReplicaDamaged(f"the key cannot be read here: {problem}") from problem

    async def _wait_for_index(self, call: ServerCall, partition: Partition, fields: ops.ReadKey) -> _KeyExtent:
        """Return the key's extent once the index has the rows that the page needs.

        If the index is behind, this request builds it further, for up to a second (rule 3).
        """
        deadline = call.context.now() + SECOND
        version = _version(partition, fields)
        first = 0
        while True:
            first = max(first, partition.bounds.earliest)
            if partition.is_opted_in:
                version = _version(partition, fields)  # Rule 5.
                if version is None:  # It may have been forgotten since the client's last page.
                    return _KeyExtent(version, partition.next_offset)
                wanted = range(first, version + 1)
            else:
                wanted = _wanted_offsets(fields, _KeyExtent(version, first))
            if not wanted:
                return _KeyExtent(version, first)
            indexes = self.indexer.of(call.group)
            index = indexes.advance(partition, wanted.stop)
            if index.end < wanted.stop:
                if call.context.now() > deadline:
                    raise _being_built(fields["name"], index, partition)
            elif not partition.is_opted_in:
                return _KeyExtent(version, first)
            else:
                first, is_found = _skip_removed(index, partition, fields["key_hash"], wanted)
                if is_found:
                    return _KeyExtent(version, first)
            await asyncio.sleep(0)
            # Meanwhile the partition may have been moved or deleted, or replaced by a snapshot.
            if indexes.partition(index.key) is not partition:
                raise _being_built(fields["name"], index, partition)

    def _page(
        self,
        call: ServerCall,
        partition: Partition,
        fields: ops.ReadKey,
        extent: _KeyExtent,
        limit: int,
        reader: _BatchReader,
    ) -> ops.KeyPage:
        page = ops.KeyPage(version=extent.version, first=extent.first, batches=[], last=None)
        wanted = _wanted_offsets(fields, extent)
        if not wanted:
            return page
        indexes = self.indexer.of(call.group)
        index = indexes.advance(partition, wanted.stop)
        reverse = fields["reverse"]
        rows = index.offsets(fields["key_hash"], wanted.start, wanted.stop, reverse=reverse)
        removed = partition.bounds.removed
        offsets = []
        for examined, offset in enumerate(rows, 1):
            if not removed or not removed.overlaps(offset, offset + 1):  # Rule 6.
                offsets.append(offset)
            if len(offsets) == limit or examined == limit + _REMOVED_ROWS:  # Rule 4.
                page["last"] = _skip_gone(partition, offset, reverse=reverse)
                break
        skipped = self.skipped(call.group, partition)
        if skipped:
            offsets = [offset for offset in offsets if not skipped.overlaps(offset, offset + 1)]
        _fill_page(page, reader, partition, offsets)
        return page


def _version(partition: Partition, fields: ops.ReadKey) -> int | None:
    assert partition.versions is not None
    return partition.versions.get(fields["key_hash"])


def _wanted_offsets(fields: ops.ReadKey, extent: _KeyExtent) -> range:
    """Return the part of the requested range in which the key can have messages (rule 2)."""
    if extent.version is None:
        return range(0)
    return range(max(fields["start"], extent.first), min(fields["stop"], extent.version + 1))


def _skip_removed(index: KeyIndex, partition: Partition, key_hash: int, offsets: range) -> tuple[int, bool]:
    """Pass over the hash's first removed rows, and return the offset reached and whether the search has ended."""
    rows = index.offsets(key_hash, offsets.start, offsets.stop, reverse=False)
    for examined, offset in enumerate(rows, 1):
        following = partition.bounds.removed.first_missing(offset)
        if following == offset:
            return offset, True
        if examined == _REMOVED_ROWS:
            return min(following, offsets.stop), False
    return offsets.stop, True


def _being_built(queue_name: str, index: KeyIndex, partition: Partition) -> Busy:
    return Busy(
        f"the key index of {queue_name!r} is being built, and has reached offset "
        f"{index.end} of {partition.next_offset}; retry shortly",
        retry_after=0.01,
    )


def _skip_gone(partition: Partition, offset: int, *, reverse: bool) -> int:
    """If the message at `offset` is gone, return the last of the gone ones that follow it in the read.

    The index keeps their rows until a merge, and the client would otherwise get many empty pages.
    """
    if not partition.is_gone(offset, offset + 1):
        return offset
    if reverse:
        # This is a binary search for the lowest start from which everything up to `offset` is gone:
        # the key is False for all starts below that one, and True from there on.
        return bisect_left(range(offset), True, key=lambda start: partition.is_gone(start, offset))
    return partition.first_needed(offset) - 1


def _fill_page(page: ops.KeyPage, reader: _BatchReader, partition: Partition, offsets: list[int]) -> None:
    """Add the retained messages among `offsets`, until the page is full. Raises: Corrupted, OSError."""
    # Above the earliest offset, messages can be missing for two reasons: a forced recovery has accepted
    # their loss, or they are settled and below `keep_from`, the offset from which a log retains settled
    # messages. `may_lack` tests both, and is not asked about each offset if neither is possible.
    if partition.bounds.lost or partition.bounds.keep_from > partition.bounds.earliest:
        offsets = [offset for offset in offsets if not partition.may_lack(offset, offset + 1)]
    position = 0
    page_bytes = 0
    while position < len(offsets):
        batch = reader.batch_at(offsets[position])
        # All the offsets in one batch share its read. They ascend or descend, so they are adjacent.
        in_batch = range(batch.base_offset, batch.base_offset + batch.count)
        end = position + 1
        while end < len(offsets) and offsets[end] in in_batch:
            end += 1
        wire_batches = list(_wire_batches(partition, batch, offsets[position:end]))
        page_bytes += sum([len(data) for _base_offset, _log_time, data, _offsets in wire_batches])
        # The first batch is sent whatever its size, or the read could never get past it.
        if position > 0 and (page_bytes > _PAGE_BYTES or reader.read_bytes > _READ_BYTES):
            page["last"] = offsets[position - 1]
            return
        page["batches"] += wire_batches
        position = end


def _wire_batches(partition: Partition, stored: StoredBatch, offsets: list[int]) -> Iterator[ops.KeyBatch]:
    """Yield these messages of one batch in wire form: each in a batch of its own, or the whole batch."""
    header = read_header(stored.data)
    base = stored.base_offset
    if header.flags & DEDUP:
        # A message with a repeated dedup id is stored with its batch, but is no message of the key.
        offsets = [offset for offset in offsets if not is_duplicate(partition, offset)]
    # A compressed batch is not cut, because that would take decompressing it on the node. Neither is one
    # of which most messages are wanted: the pieces would save few bytes, and each needs a header.
    is_small_share = 2 * len(offsets) <= header.count
    is_cutting_cheaper = len(offsets) * _CUT_BYTES < len(stored.data)
    if not header.codec and is_small_share and is_cutting_cheaper:
        batch = Batch(stored.data, header)
        for offset in offsets:
            yield offset, stored.log_time, batch.cut(offset - base, offset - base + 1), [offset]
    elif offsets:
        yield base, stored.log_time, bytes(stored.data), offsets
