"""Copies partitions from one group to another, up to the point at which the target can take them over.

The batches are copied in chunks (`piece`) while the source stays in service. Then the source is fenced, and the last
batches and the partition's state follow. Times in the state are shifted by the difference between the groups' log
times.

It only sends operations, so a node uses it within a cluster and a client between clusters. It keeps no
state: after any error, run it again, and it resumes from what the target has.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol

from raftq.base.limits import KIB
from raftq.base.task_groups import at_most, start_task
from raftq.base.wire import operations as ops
from raftq.errors import Busy, QueueFull, RaftqError, StorageFull, UnsupportedVersion

FRAGMENT_BYTES: Final = 1_000 * KIB
"""What fits in a request. Only a chunk with one large batch needs several."""
SAME_CLOCK_US: Final = 100_000
"""Log times that differ by less are taken as equal, so that timers keep their absolute times."""
_PASSES_MAX: Final = 8
"""If producers outrun the copy, the source is fenced after this many passes, and the pause is longer."""
_PIECES_AT_ONCE: Final = 4
_COPIES_AT_ONCE: Final = 2
_FINISHES_AT_ONCE: Final = 8


class OperationCaller(Protocol):
    """Sends an operation to the leader of the group that it names. Raises: RaftqError."""

    def __call__(self, request: ops.Call[ops.Reply], /) -> Awaitable[ops.Reply]: ...


def is_refusal(error: RaftqError) -> bool:
    """Whether the move should be cancelled instead of retried."""
    return not error.retriable or isinstance(error, (StorageFull, QueueFull))


class PartitionCopy:
    """One partition's copy. `offset` and `end` show its progress; `on_progress` gets each chunk's size.

    `choose_shift` gets the measured difference between the log times, and returns the one for the state.
    """

    def __init__(
        self,
        source: tuple[OperationCaller, ops.InMove],
        target: tuple[OperationCaller, ops.InMove],
        on_progress: Callable[[int], None] = lambda _: None,
        choose_shift: Callable[[int], int] = lambda measured: measured,
    ) -> None:
        self._source, self._from = source
        self._target, self._to = target
        self._on_progress = on_progress
        self._choose_shift = choose_shift
        self.stream = 0
        """The encoding of the state that the target has."""
        self.offset = 0
        self.end = 0
        self.is_verified = False
        self.last_pass_pieces = 0
        self._shift = 0
        self._target_level = 0
        self._source_level = 0
        self._copied = 0
        """The end of the last imported batch. It is below `offset` if compacted batches follow."""
        self._is_interrupted = False
        """Whether a pass has failed, so that the target may have more than `_copied` says."""
        self.has_all_batches = False
        """Whether an earlier run has begun to send the state, which follows the last batch.

        A new leader of the source may still have unneeded messages after that batch. They are not sent,
        because a target that is loading its state would refuse them, and so cancel the move.
        """

    async def begin(self) -> None:
        before = await self._status()
        self._target_level = before.get("level", 0)
        probe = await self._export(1 << 63)
        self._shift = _shift(before, probe["log_time"], await self._status())
        self.offset, self.end, self.is_verified = before["copied"], probe["end"], before["verified"]
        self._copied = before["copied"]
        self.stream = before["stream"]
        self.has_all_batches = self.is_verified or before["size"] > 0

    async def _export(self, start: int) -> ops.ExportedBatches:
        piece = await self._source(ops.EXPORT_BATCHES(start=start, **self._from))
        if (level := piece.get("level", 0)) > self._target_level:
            raise UnsupportedVersion(f"the queue needs feature level {level}; upgrade the target cluster")
        self._source_level = piece.get("source_level", 0)
        return piece

    async def _status(self) -> ops.ImportProgress:
        request = ops.IMPORT_BATCHES(data=b"", position=0, size=0, shift=0, **self._to)
        return await self._target(request)

    async def copy_batches(self) -> None:
        """Copy what the source has now. The next chunk is read while earlier ones are imported."""
        self.last_pass_pieces = 0
        imports: deque[asyncio.Future[None]] = deque()
        if self._is_interrupted:
            self._copied = max(self._copied, (await self._status())["copied"])
        self._is_interrupted = True
        try:
            start = self._copied
            piece = await self._export(start)
            end = piece["end"]
            while piece["data"]:
                # The target assembles one fragmented chunk at a time, and takes chunks in order.
                is_alone = len(piece["data"]) > FRAGMENT_BYTES
                await _until_at_most(0 if is_alone else _PIECES_AT_ONCE - 1, imports)
                imports.append(start_task(self._import(piece, start)))
                if piece["stop"] >= end:
                    break
                start = piece["stop"]
                piece = await self._export(start)
                if is_alone:
                    await _until_at_most(0, imports)
            await _until_at_most(0, imports)
        finally:
            for task in imports:
                task.cancel()
        self._is_interrupted = False
        self.offset, self.end = piece["stop"], piece["end"]

    async def _import(self, piece: ops.ExportedBatches, start: int) -> None:
        data, copied = piece["data"], -1
        while copied < piece["stop"]:  # A new leader lacks the earlier fragments.
            before = copied
            for at in range(0, len(data), FRAGMENT_BYTES):
                request = ops.IMPORT_BATCHES(
                    data=data[at : at + FRAGMENT_BYTES], position=at, size=len(data), shift=self._shift, **self._to
                )
                copied = (await self._target(request))["copied"]
            # An older release drops a batch if a delayed import has given it some of its messages, split
            # off one by one. Repeating the chunk would never end, but the next pass starts after those.
            if copied == before and copied > start:
                raise Busy(f"the target has part of the batch at offset {copied}; retry")
        self._copied = max(self._copied, piece["stop"])
        self.offset, self.end = self._copied, piece["end"]
        self.last_pass_pieces += 1
        self._on_progress(len(data))

    async def fence(self) -> None:
        await self._source(ops.FENCE_PARTITION(**self._from))

    async def finish(self) -> None:
        """After the fence: copy the last batches and the state, and have the target verify them."""
        if not self.has_all_batches:
            await self.copy_batches()
        while not self.is_verified:
            stream, measured = await self._copy_state()
            shift = self._choose_shift(measured)
            while not self.is_verified:
                reply = await self._target(ops.VERIFY_IMPORT(stream=stream, shift=shift, **self._to))
                self.is_verified = reply["verified"]
                self.stream = reply["stream"]
                if self.stream != stream:
                    break

    async def _copy_state(self) -> tuple[int, int]:
        """Returns the stream that the target has in full, and the shift between the log times."""
        stream = position = 0
        while True:
            before = await self._status()
            request = ops.EXPORT_STATE(stream=stream, position=position, **self._from)
            if self._source_level:  # Any other source may not know the field.
                request = ops.Call[ops.ExportedState](request, level=self._target_level)
            part = await self._source(request)
            stream, position, data = part["stream"], part["position"], part["data"]
            after = await self._target(ops.IMPORT_STATE(stream=stream, position=position, data=data, **self._to))
            position += len(data)
            is_stored = (after["stream"], after["size"]) == (stream, position)
            if after["verified"] or (is_stored and part["done"]):
                return stream, _shift(before, part["log_time"], after)
            if not is_stored:
                stream = position = 0


def _shift(before: ops.ImportProgress, source_time: int, after: ops.ImportProgress) -> int:
    """The target's log time less the source's, which was read between two readings of the target's."""
    low, high = before["log_time"], after["log_time"]
    if low - SAME_CLOCK_US <= source_time <= high + SAME_CLOCK_US:
        return 0
    return (low + high) // 2 - source_time


async def copy_partitions(copies: Sequence[PartitionCopy]) -> None:
    """Copy partitions until every source is fenced and every target verified. Raises: RaftqError."""
    await at_most(_FINISHES_AT_ONCE, (each.begin() for each in copies))
    behind = [each for each in copies if not each.has_all_batches]
    for _ in range(_PASSES_MAX):
        await at_most(_COPIES_AT_ONCE, (each.copy_batches() for each in behind))
        if all(each.last_pass_pieces <= 1 for each in behind):
            break
    await at_most(_FINISHES_AT_ONCE, (each.fence() for each in copies))
    await at_most(_FINISHES_AT_ONCE, (each.finish() for each in copies))


async def _until_at_most(most: int, tasks: deque[asyncio.Future[None]]) -> None:
    while len(tasks) > most:
        await tasks.popleft()
