"""Decides when a worker may skip a backlog of busy keys, to reach other keys' messages behind it.

A key is busy while the worker runs a message with it. Skipping, called a search (`feed.py`), leaves many
messages in flight. So it starts only if another key really waits, and if the leader agrees.

To find out, this reads the ready messages from the log, which delivers nothing. The leader refuses during a purge.
"""

import asyncio
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable
from itertools import groupby
from operator import itemgetter
from typing import Any, Final

from raftq.base.batch import Batch
from raftq.base.ids import Offset, PartitionNumber
from raftq.base.task_groups import together
from raftq.client.consuming.feed import ConsumerFeed
from raftq.client.reading.requests import QueueReads
from raftq.errors import RaftqError

_PAUSE_SECONDS: Final = 0.2
_PARTITIONS_PER_SECOND: Final = 200
_ERROR_PAUSE_SECONDS: Final = 5.0


class _BusyRanges:
    """The offsets of one partition that are known to have busy keys, and need no second read."""

    def __init__(self) -> None:
        self.keys: set[bytes | None] = set()
        self._ranges: list[list[int]] = []

    def after(self, offset: int) -> int:
        """Return the first offset from this one on that is not known to have a busy key."""
        while (at := self._position(offset)) and self._ranges[at - 1][1] > offset:
            offset = self._ranges[at - 1][1]
        return offset

    def add(self, start: int, keys: list[bytes | None], busy: set[bytes]) -> None:
        self.keys |= busy.intersection(keys)
        for is_busy, run in groupby(keys, busy.__contains__):
            stop = start + len(list(run))
            if is_busy and (start := self.after(start)) < stop:
                at = self._position(start)
                if at and self._ranges[at - 1][1] == start:
                    self._ranges[at - 1][1] = stop
                else:
                    self._ranges.insert(at, [start, stop])
            start = stop

    def drop_below(self, offset: int) -> None:
        del self._ranges[: max(self._position(offset) - 1, 0)]

    def _position(self, offset: int) -> int:
        return bisect_right(self._ranges, offset, key=itemgetter(0))


class KeyLookahead:
    """Starts and stops the searches of one consumer (`feed`). `changed` is called when one starts."""

    def __init__(self, feed: ConsumerFeed[Any], changed: Callable[[], None]) -> None:
        self._feed = feed
        self._changed = changed
        self._is_due = asyncio.Event()
        self._known = defaultdict[PartitionNumber, _BusyRanges](_BusyRanges)

    def tick(self) -> None:
        if self._feed.skipped.count or self._feed.needs_lookahead():
            self._is_due.set()

    async def run(self, open_reads: Callable[[], QueueReads], subscription: str) -> None:
        feed = self._feed
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            reads, pause = open_reads(), _PAUSE_SECONDS
            try:
                if skipping := feed.skipped.partitions():
                    if not all(await together(_renew(reads, subscription, it) for it in skipping)):
                        feed.stop_searching()
                elif feed.needs_lookahead():
                    numbers, busy = range(len(reads.info.groups)), feed.busy_keys()
                    await together(self._look(reads, subscription, PartitionNumber(it), busy) for it in numbers)
                    if feed.needs_lookahead():
                        pause = max(pause, len(numbers) / _PARTITIONS_PER_SECOND)
            except RaftqError:  # A receive reports it.
                feed.stop_searching()
                pause = _ERROR_PAUSE_SECONDS
            await asyncio.sleep(pause)

    async def _look(self, reads: QueueReads, subscription: str, partition: PartitionNumber, busy: set[bytes]) -> None:
        try:
            is_found = await self._has_other_key(reads, subscription, partition, busy)
            if is_found and await reads.may_skip(subscription, partition):
                self._feed.other_key_waits()
                self._changed()
        except RaftqError as error:
            if not error.retriable:
                raise

    async def _has_other_key(
        self, reads: QueueReads, subscription: str, partition: PartitionNumber, busy: set[bytes]
    ) -> bool:
        if not self._known[partition].keys <= busy:
            del self._known[partition]
        known, ready = self._known[partition], await reads.ready(subscription, partition)
        if ready:
            known.drop_below(ready[0].start)
        for each in ready:
            while (offset := known.after(each.start)) < each.stop:
                if self._feed.skipped.count:  # A search has begun, and the leader must be told.
                    return False
                batches = (await reads.raw_read(partition, Offset(offset), merges=True)).batches
                for stored in batches:
                    known.add(stored.base_offset, Batch(bytes(stored.data)).keys(), busy)
                if known.after(offset) == offset:
                    return bool(batches)
        return False


async def _renew(reads: QueueReads, subscription: str, partition: PartitionNumber) -> bool:
    """Tell the leader that the search goes on, and return whether it may.

    Without a leader, nothing can be purged or requeued, so it may then too.
    """
    try:
        return await reads.may_skip(subscription, partition)
    except RaftqError as error:
        return error.retriable
