"""Requests a reader's next batches while it handles the present ones, so node and client work at once.

That request is the *early request*. It is only an optimization: if it fails, or the reader turns out to
want another offset, its result is dropped and an ordinary request is sent.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.base.batch import read_header
from raftq.base.ids import Offset, PartitionNumber
from raftq.base.wire.reading import BatchesReply
from raftq.client.reading.absent import NO_OFFSETS, AbsentOffsets
from raftq.client.reading.requests import QueueReads
from raftq.errors import RaftqError

_STEPS_TO_SEND: Final = 2
"""The iterations of the event loop that a new task needs to write its request.

`read` waits for them, because the application may not yield to the loop until it needs the next batches.
"""


class ReadAhead:
    """Reads one partition, with at most one request ahead of the reader."""

    def __init__(self, reads: QueueReads, partition: PartitionNumber) -> None:
        self._reads = reads
        self._read = partial(reads.raw_read, partition, omits_removed=True, merges=True)
        self._has_read = False
        self._early_request: asyncio.Task[None] | None = None
        self._early_reply: dict[Offset, BatchesReply] = {}
        """The reply to the early request, if it has come, under the offset that was requested."""

    async def read(self, offset: Offset, end: int, *, wait_us: int, share: int) -> BatchesReply:
        """Return the batches from `offset` on, as `QueueReads.raw_read` does. The reader stops at `end`."""
        deadline = None
        task = self._early_request
        # A task that was started on another event loop cannot be awaited here.
        if task and not task.done() and task.get_loop() is asyncio.get_running_loop():
            # This wait counts against the timeout, or an outage would take twice as long to report.
            deadline = self._reads.deadline()
            await asyncio.gather(task, return_exceptions=True)
        reply = self._early_reply.get(offset)
        self._early_reply = {}
        if reply is None:
            reply = await self._read(offset, wait_us=wait_us, share=share, deadline=deadline)
        # The first reply starts no early request, so that a short read costs only one request.
        # Neither does one of several partitions that are read at once: those share a bounded buffer.
        if self._has_read and share == 1 and reply.batches:
            with suppress(RaftqError):  # A damaged batch is reported when the reader unpacks it.
                last = reply.batches[-1]
                last_end = last.base_offset + read_header(last.data).count
                removed = AbsentOffsets.of_reply(reply, NO_OFFSETS).removed
                next_offset = Offset(removed.first_from(last_end))
                if next_offset < min(end, reply.end_offset):
                    self._early_request = self._reads.in_background(self._read_early(next_offset))
                    for _ in range(_STEPS_TO_SEND):
                        await asyncio.sleep(0)
        self._has_read = True
        return reply

    async def _read_early(self, offset: Offset) -> None:
        self._early_reply = {offset: await self._read(offset)}
