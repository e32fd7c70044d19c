"""A saved partition as the source of a `PartitionCopy`."""

from bisect import bisect_right
from collections.abc import Iterator
from typing import Any, Final

from raftq.backup.manifest import SavedQueue
from raftq.backup.repository import Repository
from raftq.backup.transfers import ReadAhead
from raftq.backup.verify import importable
from raftq.env.offload import offload
from raftq.ids import Partition
from raftq.limits import KIB
from raftq.queue.moving import pieces
from raftq.wire import operations as ops

_STATE_BYTES: Final = 256 * KIB


class SavedSource:
    """Answers the export operations. Its log time stands still at the cut, so timers resume from there."""

    def __init__(self, repository: Repository, queue: SavedQueue, number: int, stream: int) -> None:
        self._repository = repository
        self._key = (queue.id, Partition(number))
        self._saved = queue.partitions[number]
        self._pieces = ReadAhead(repository, self._saved.pieces)
        self._stream, self._position = stream, 0
        self._encoded: Iterator[bytes] | None = None
        self._buffer = bytearray()

    async def __call__(self, request: ops.Call[Any], /) -> Any:
        """Raises: Corrupted, and what the store raises."""
        if request["do"] == ops.EXPORT_BATCHES.name:
            return await self._batches(request["start"])
        if request["do"] == ops.EXPORT_STATE.name:
            return await self._state(request["stream"], request["position"])
        assert request["do"] == ops.FENCE_PARTITION.name, "a copy sends nothing else to its source"
        return {}

    async def _batches(self, start: int) -> ops.ExportedBatches:
        saved = self._saved.pieces
        at = bisect_right(saved, start, key=lambda piece: piece.stop)
        data = b""
        end = stop = saved[-1].stop if saved else 0
        if at < len(saved):
            data = pieces.placed_after(await self._pieces.get(at), start)
            stop = saved[at].stop
        return {"data": data, "stop": stop, "end": end, "log_time": self._saved.log_time}

    async def _state(self, stream: int, position: int) -> ops.ExportedState:
        if self._encoded is None or (stream, position) != (self._stream, self._position):
            self._encoded = await offload(importable, self._repository, self._key, self._saved)
            self._stream, self._position, self._buffer = self._stream + 1, 0, bytearray()
        for piece in self._encoded if len(self._buffer) <= _STATE_BYTES else ():
            self._buffer += piece
            if len(self._buffer) > _STATE_BYTES:
                break
        position, data = self._position, bytes(self._buffer[:_STATE_BYTES])
        del self._buffer[:_STATE_BYTES]
        self._position += len(data)
        return {
            "stream": self._stream,
            "position": position,
            "data": data,
            "done": not self._buffer,
            "log_time": self._saved.log_time,
        }
