"""The `read_key` operation: a key hash's version, and one page of its messages."""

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
from raftq.storage.keys.runs import DamagedRun
from raftq.storage.reading import StoredBatch
from raftq.wire import operations as ops

PAGE_MESSAGES = 500
_PAGE_BYTES: Final = MIB
_READ_BYTES: Final = 16 * MIB
"""Of the batches that one page is cut from."""
_CUT_BYTES: Final = 4 * KIB
"""Cutting a message out of its batch costs about as much as sending this."""


@dataclass
class ReadKeyOperation:
    """Handles `read_key`."""

    indexer: KeyIndexer
    skipped: Callable[[Group, Partition], RangeSet]
    """The offsets that promotions have skipped. The index has their rows, but no version counts them."""

    @serves(ops.READ_KEY)
    async def _read_key(self, call: ServerCall, fields: ops.ReadKey) -> ops.KeyPage:
        known_queue(call, fields)
        confirmed = Signal[object](loop=call.context.loop)
        call.group.read_with_early_acks(lambda error, _: confirmed.set(error))
        if isinstance(error := await confirmed, RaftqError):
            raise error.with_traceback(None)
        partition = open_partition(call.machine, *call.partition)
        if partition.versions is None:
            raise InvalidArgument(
                f"queue {fields['name']!r} cannot be read by key; create one with index_keys=True"
            )
        version = partition.versions.get(fields["key_hash"])
        stop = 0 if version is None else min(fields["stop"], version + 1)
        limit = min(fields["limit"], PAGE_MESSAGES)
        page = ops.KeyPage(version=version, first=partition.earliest, batches=[], last=None)
        if limit and max(fields["start"], partition.earliest) < stop:
            try:
                offsets = await self._find(call, partition, fields, stop, limit)
                page["first"] = partition.earliest
                if len(offsets) == limit:
                    page["last"] = _skip_gone(partition, offsets[-1], reverse=fields["reverse"])
                if skipped := self.skipped(call.group, partition):
                    offsets = [each for each in offsets if not skipped.overlaps(each, each + 1)]
                _fill(page, self.indexer.of(call.group), partition, offsets)
            except (Corrupted, OSError) as problem:
                raise ReplicaDamaged(f"the key cannot be read here: {problem}") from problem
        return page

    async def _find(
        self, call: ServerCall, partition: Partition, fields: ops.ReadKey, stop: int, limit: int
    ) -> list[int]:
        """The next offsets below `stop`. It helps the index to get there, for up to a second."""
        indexes, until = self.indexer.of(call.group), call.context.now() + SECOND
        while (index := indexes.advance(partition, stop)).end < stop:
            await asyncio.sleep(0)
            if call.context.now() > until or indexes.partition(index.key) is not partition:
                break
        else:
            start = max(fields["start"], partition.earliest)
            found = index.offsets(fields["key_hash"], start, stop, reverse=fields["reverse"])
            try:
                return list(islice(found, limit))
            except DamagedRun as damage:
                rebuild(index, damage)
                self.indexer.postpone(call.group, index.key)
        raise Busy(
            f"the key index of {fields['name']!r} is being built, and has reached offset "
            f"{index.end} of {partition.next_offset}; retry shortly",
            retry_after=0.01,
        )


def _skip_gone(partition: Partition, offset: int, *, reverse: bool) -> int:
    """The far end of the gone messages around `offset`, whose rows the next page need not visit."""
    if not partition.is_gone(offset, offset + 1):
        return offset
    if reverse:
        return bisect_left(range(offset), True, key=lambda at: partition.is_gone(at, offset))
    return partition.first_needed(offset) - 1


def _fill(
    page: ops.KeyPage, indexes: ReplicaIndexes, partition: Partition, offsets: list[int]
) -> None:
    """Add the retained messages among `offsets`, until the page is full. Raises: Corrupted, OSError."""
    if partition.lost or partition.keep_from > partition.earliest:
        offsets = [each for each in offsets if not partition.may_lack(each, each + 1)]
    at = read = size = 0
    while at < len(offsets):
        if not (found := indexes.batches(partition, offsets[at], offsets[at] + 1)):
            raise Corrupted(f"offset {offsets[at]} is missing from this replica")
        batch, end = found[0], at + 1
        while end < len(offsets) and 0 <= offsets[end] - batch.base_offset < batch.count:
            end += 1
        rows = list(_rows(partition, batch, offsets[at:end]))
        read, size = read + len(batch.data), size + sum([len(row[2]) for row in rows])
        if at and (size > _PAGE_BYTES or read > _READ_BYTES):
            page["last"] = offsets[at - 1]
            return
        page["batches"] += rows
        at = end


def _rows(partition: Partition, stored: StoredBatch, offsets: list[int]) -> Iterator[ops.KeyBatch]:
    header, base = read_header(stored.data), stored.base_offset
    if header.flags & DEDUP:
        offsets = [each for each in offsets if not is_duplicate(partition, each)]
    count = len(offsets)
    if not header.codec and 2 * count <= header.count and count * _CUT_BYTES < len(stored.data):
        batch = Batch(stored.data, header)
        for each in offsets:
            yield each, stored.log_time, batch.cut(each - base, each - base + 1), [each]
    elif offsets:
        yield base, stored.log_time, bytes(stored.data), offsets
