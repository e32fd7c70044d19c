"""The `read_key` operation: a key hash's version, and one page of its messages.

A key's *version* is the offset of its last message. The state machine has it. The other offsets come
from the partition's key index, which is built in the background and may be behind (`indexer.py`).
Only hashes are compared here; the client compares the keys themselves.

Rules:

1. The leader first confirms that it still leads, and applies every write that it has acknowledged.
   Otherwise a client could read a version that is older than its own last write.
2. A page has no message after the version that it reports, so the two describe the same moment.
3. A page is never served from an index that has not reached the end of the requested range, because it
   would silently lack messages. The request fails with Busy instead.
4. The next page continues after `last`, and None means that there is none. `last` follows the offsets
   that were examined, not those returned. A page whose messages were all left out would otherwise end
   the read early.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from raftq.batch import DEDUP, Batch, read_header
from raftq.errors import Busy, Corrupted, InvalidArgument, RaftqError, ReplicaDamaged
from raftq.host import Group
from raftq.limits import KIB, MIB, SECOND
from raftq.queue.administration.unsettled import is_duplicate
from raftq.queue.state.partition import Partition
from raftq.queue.structures.ranges import RangeSet
from raftq.server.admin.offsets import known_queue
from raftq.server.keys.indexer import KeyIndexer, ReplicaIndexes, rebuild
from raftq.server.routing.dispatcher import serves
from raftq.server.routing.eager import Signal
from raftq.server.routing.server_call import ServerCall
from raftq.server.stats.hosted import open_partition
from raftq.storage.keys.index import KeyIndex
from raftq.storage.keys.runs import DamagedRun
from raftq.storage.reading import StoredBatch
from raftq.wire import operations as ops

PAGE_MESSAGES = 500
_PAGE_BYTES: Final = MIB
_READ_BYTES: Final = 16 * MIB
"""One page reads at most about this much from disk. A small message costs a read of its whole batch."""
_CUT_BYTES: Final = 4 * KIB
"""Cutting a message out of its batch costs about as much as sending this."""


@dataclass
class ReadKeyOperation:
    """Handles `read_key`."""

    indexer: KeyIndexer
    skipped: Callable[[Group, Partition], RangeSet]
    """Returns the offsets that were skipped when a standby queue was promoted to a primary.

    Batches may be stored and indexed there, but they are no part of the queue, and no version counts them.
    """

    @serves(ops.READ_KEY)
    async def _read_key(self, call: ServerCall, fields: ops.ReadKey) -> ops.KeyPage:
        known_queue(call, fields)
        confirmed = Signal[object](loop=call.context.loop)
        # Rule 1. Some writes are acknowledged before their commit, and this waits for those too.
        call.group.read_with_early_acks(lambda error, _: confirmed.set(error))
        error = await confirmed
        if isinstance(error, RaftqError):
            raise error
        partition = open_partition(call.machine, *call.partition)
        if partition.versions is None:
            raise InvalidArgument(
                f"queue {fields['name']!r} cannot be read by key; create one with index_keys=True"
            )
        version = partition.versions.get(fields["key_hash"])
        stop = 0 if version is None else min(fields["stop"], version + 1)  # Rule 2.
        limit = min(fields["limit"], PAGE_MESSAGES)
        page = ops.KeyPage(version=version, first=partition.earliest, batches=[], last=None)
        if not limit or max(fields["start"], partition.earliest) >= stop:
            return page  # The version alone needs no index.
        try:
            offsets = await self._find_offsets(call, partition, fields, stop, limit)
            page["first"] = partition.earliest  # Messages may have expired during the wait.
            if len(offsets) == limit:  # Rule 4.
                page["last"] = _skip_gone(partition, offsets[-1], reverse=fields["reverse"])
            skipped = self.skipped(call.group, partition)
            if skipped:
                offsets = [offset for offset in offsets if not skipped.overlaps(offset, offset + 1)]
            _fill_page(page, self.indexer.of(call.group), partition, offsets)
        except (Corrupted, OSError) as problem:
            # The error says that the fault is this replica's, and not the request's.
            raise ReplicaDamaged(f"the key cannot be read here: {problem}") from problem
        return page

    async def _find_offsets(
        self, call: ServerCall, partition: Partition, fields: ops.ReadKey, stop: int, limit: int
    ) -> list[int]:
        """Return the key hash's next offsets below `stop`, in the order of the read.

        If the index is behind, this request builds it further, for up to a second (rule 3).
        """
        indexes = self.indexer.of(call.group)
        deadline = call.context.now() + SECOND
        index = indexes.advance(partition, stop)
        while index.end < stop:
            await asyncio.sleep(0)
            # Meanwhile the partition may have been moved or deleted, or replaced by a snapshot.
            if call.context.now() > deadline or indexes.partition(index.key) is not partition:
                raise _being_built(fields["name"], index, partition)
            index = indexes.advance(partition, stop)
        start = max(fields["start"], partition.earliest)
        offsets = index.offsets(fields["key_hash"], start, stop, reverse=fields["reverse"])
        try:
            return list(islice(offsets, limit))
        except DamagedRun as damage:
            rebuild(index, damage)
            # The background work finishes the rebuild, even if the client does not retry.
            self.indexer.postpone(call.group, index.key)
        raise _being_built(fields["name"], index, partition)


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


def _fill_page(
    page: ops.KeyPage, indexes: ReplicaIndexes, partition: Partition, offsets: list[int]
) -> None:
    """Add the retained messages among `offsets`, until the page is full. Raises: Corrupted, OSError."""
    # Above the earliest offset, messages can be missing for two reasons: a forced recovery has accepted
    # their loss, or they are settled and below `keep_from`, the offset from which a log retains settled
    # messages. `may_lack` tests both, and is not asked about each offset if neither is possible.
    if partition.lost or partition.keep_from > partition.earliest:
        offsets = [offset for offset in offsets if not partition.may_lack(offset, offset + 1)]
    position = 0
    read_bytes = 0
    page_bytes = 0
    while position < len(offsets):
        offset = offsets[position]
        batches = indexes.batches(partition, offset, offset + 1)
        if not batches:
            raise Corrupted(f"offset {offset} is missing from this replica")
        batch = batches[0]
        # All the offsets in one batch share its read. They ascend or descend, so they are adjacent.
        in_batch = range(batch.base_offset, batch.base_offset + batch.count)
        end = position + 1
        while end < len(offsets) and offsets[end] in in_batch:
            end += 1
        wire_batches = list(_wire_batches(partition, batch, offsets[position:end]))
        read_bytes += len(batch.data)
        page_bytes += sum([len(data) for _base_offset, _log_time, data, _offsets in wire_batches])
        # The first batch is sent whatever its size, or the read could never get past it.
        if position > 0 and (page_bytes > _PAGE_BYTES or read_bytes > _READ_BYTES):
            page["last"] = offsets[position - 1]
            return
        page["batches"] += wire_batches
        position = end


def _wire_batches(
    partition: Partition, stored: StoredBatch, offsets: list[int]
) -> Iterator[ops.KeyBatch]:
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
