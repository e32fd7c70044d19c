"""Commits the cursor of a stream with the option `cursor`, so that the cluster can show the stream's lag.

The checkpoint alone says where a stream continues. The cursor follows the *start* of each micro-batch that Spark
plans, because Spark plans one only once the checkpoint has the result of the one before. The reader's `commit` would
not do. Spark calls it only when a further micro-batch has data, so an idle or finished stream would lag for ever,
and one that is stuck in its first micro-batch would have no cursor.
"""

import warnings
from collections.abc import Sequence
from typing import NamedTuple

from raftq.base.ids import PartitionNumber
from raftq.base.jumps import Jumps
from raftq.base.reserved_names import is_internal_cursor
from raftq.base.task_groups import finish_all
from raftq.base.text.commands import queue_command
from raftq.base.wire.control import check_cursor
from raftq.client.reading.requests import StoredCursor
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.spark.client import PipelineClient


class QueueProgress(NamedTuple):
    """How far a stream has processed a queue."""

    queue: QueueInfo
    held: Sequence[range]
    """The retained offsets of each partition."""
    jumps: Sequence[Jumps]
    processed: Sequence[int]
    """The offset after the last processed message of each partition. Partitions that were added since are left out."""

    def position(self, partition: int) -> int:
        """Where the cursor belongs. An offset in lost history counts as the end of what has survived."""
        processed = self.processed[partition] if partition < len(self.processed) else 0
        return self.jumps[partition].skip_back(min(processed, self.held[partition].stop))

    def lead(self, partition: int, offset: int) -> int:
        """By how many retained messages a cursor at `offset` is ahead of the stream. Negative if it is behind."""
        if partition >= len(self.held):  # It was added after the stream's look-up.
            return 0
        first, jumps = self.held[partition].start, self.jumps[partition]
        stream, cursor = max(self.position(partition), first), max(offset, first)
        return jumps.messages_between(stream, cursor) if cursor >= stream else -jumps.messages_between(cursor, stream)


class StreamCursor:
    """The cursor `name` in each queue of one run of a stream. Raises: InvalidArgument for a malformed name."""

    def __init__(self, name: str) -> None:
        self.name = check_cursor(name)
        self._claimed: set[int] = set()
        """The ids of the queues in which this run has committed it."""

    async def follow(self, client: PipelineClient, queues: Sequence[QueueProgress], *, is_new: bool) -> bool:
        """Move the cursor up to the stream, and return whether that worked. `is_new`: there is no checkpoint yet.

        The first call for a queue raises if the cursor cannot show the stream's lag there, and then commits nothing.
        Later failures only warn, because the stream does not depend on its cursor.
        """
        unclaimed = [each for each in queues if each.queue.id not in self._claimed]
        for each in unclaimed:
            self._check_queue(each.queue)
            self._check_unused(each, await client.reads(each.queue).cursor(self.name), is_new=is_new)
        is_done = True
        for each in queues:
            try:
                await self._commit(client, each)
            except QueueNotFound:  # The stream's next look-up reports it.
                is_done = False
            except RaftqError as error:
                if each.queue.id not in self._claimed:
                    raise
                warnings.warn(f"the cursor {self.name!r} stays behind the stream for now: {error}", stacklevel=1)
                is_done = False
            self._claimed.add(each.queue.id)
        return is_done

    def _check_queue(self, queue: QueueInfo) -> None:
        if is_internal_cursor(queue=queue.name, cursor=self.name):
            raise InvalidArgument(f"option cursor: raftq keeps its own state in {self.name!r}; choose another name")
        if not queue.is_log:
            command = queue_command("update", queue.name, "--retain-seconds", "7d")
            raise InvalidArgument(
                f"option cursor needs a log, and queue {queue.name!r} is none, so no metric or alert would show the "
                f"lag; make it one, as with `{command}`, or leave the option out"
            )

    def _check_unused(self, progress: QueueProgress, stored: StoredCursor, *, is_new: bool) -> None:
        """Refuse a cursor that this stream cannot have left. Moving it would make its reader skip messages."""
        for partition, offset in sorted(stored.offsets.items()):
            lead = progress.lead(partition, offset)
            if lead > 0 or (lead < 0 and is_new):
                name = progress.queue.name
                command = queue_command("cursors", name, "--drop", self.name)
                raise InvalidArgument(
                    f"the cursor {self.name!r} is at offset {offset} of queue {name!r}, partition {partition}, but "
                    f"this stream {'starts' if is_new else 'continues'} at {progress.position(partition)}: a stream "
                    "follows its checkpoint, never its cursor. Give each stream and reader a cursor of its own. If "
                    f"this one is left from another checkpoint, run `{command}`"
                )

    async def _commit(self, client: PipelineClient, progress: QueueProgress) -> None:
        """Write only the partitions that differ. Reading first also brings back a cursor that was dropped."""
        reads = client.reads(progress.queue)
        stored = await reads.cursor(self.name)
        if any(progress.lead(partition, offset) > 0 for partition, offset in stored.offsets.items()):
            warnings.warn(
                f"another reader has moved the cursor {self.name!r} of queue {progress.queue.name!r} ahead of this "
                "stream, which hides the stream's lag; give each a cursor of its own",
                stacklevel=1,
            )
        await finish_all(
            reads.commit(self.name, PartitionNumber(partition), offset, reads_all=partition == 0)
            for partition, offset in enumerate(map(progress.position, range(len(progress.held))))
            if stored.offsets.get(partition, -1) < offset or (partition == 0 and not stored.reads_all)
        )
