"""Serves a backup's saved partition as the source of a `PartitionCopy`, so that a restore can import it like a
partition that moves.

The target adds the backup's age to every time in the state and in the batches. So a log's retention, a subscription's
expiry and a dedup window keep the time that they had left. Messages keep their own times, because the source subtracts
that same age from those first. So the nodes need no rule for it.
"""

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

from xxhash import xxh3_64_intdigest

from raftq.base.env.threads import offload
from raftq.base.ids import NEVER
from raftq.base.limits import KIB
from raftq.base.wire import operations as ops
from raftq.broker.queue.moving import pieces, state_stream
from raftq.broker.queue.moving.rebase import DueTimeShift
from raftq.broker.queue.state.transit import DetachedPartition
from raftq.broker.queue.structures.chunks import run
from raftq.copies.backup.repository import BackupRepository, ReadAhead, SavedPiece, SavedQueue
from raftq.copies.backup.restore_losses import PartitionDamage, restorable_state, salvage
from raftq.errors import Corrupted

_STATE_BYTES: Final = 256 * KIB
STREAM_BITS: Final = 62
"""The random bits of a stream's number. The next bit is set if its state keeps the times of expiry."""
_LOSS_MARK: Final = 0x6C6F73
"""The first 24 of those bits if the state has a loss. The next 16 are then a hash of that loss."""
_LOSS_HASH_BITS: Final = 16
_LOSS_AT_BIT: Final = 22


def _loss_label(damage: PartitionDamage | None) -> int:
    """What the number of a stream says of its state's loss; 0 if it has none."""
    if damage is None or not damage.has_loss:
        return 0
    digest = xxh3_64_intdigest(repr((damage.is_state_lost, damage.lost)).encode())
    return _LOSS_MARK << _LOSS_HASH_BITS | digest % (1 << _LOSS_HASH_BITS)


def has_other_loss(stream: int, damage: PartitionDamage | None) -> bool:
    """Whether this encoding of a state has given up messages, and not those that the damage costs now.

    It may be that of an interrupted restore, after which files were repaired.
    """
    label = stream % (1 << STREAM_BITS) >> _LOSS_AT_BIT
    return label >> _LOSS_HASH_BITS == _LOSS_MARK and label != _loss_label(damage)


def keeps_expiries(stream: int) -> bool:
    """Whether this encoding of a state keeps the times of expiry. It may be that of an interrupted restore."""
    return bool(stream >> STREAM_BITS)


class SavedSource:
    """Serves the export operations in place of a node, at the backup's log time, so timers resume from there.

    Args:
        repository: Has the backup's objects.
        queue: The saved queue.
        number: The partition.
        stream: A random number of `STREAM_BITS`. It names an encoding of the state, so a copy can resume it.
        state: The importable state, if it is decoded already.
        target_time: Reads the target's log time.
        shifts_expiries: Whether messages get the time to live that they had left at the backup.
        damage: The damage in the partition's files, if any.
    """

    def __init__(
        self,
        repository: BackupRepository,
        queue: SavedQueue,
        number: int,
        stream: int,
        *,
        state: DetachedPartition | None = None,
        target_time: Callable[[], Awaitable[int]],
        shifts_expiries: bool,
        damage: PartitionDamage | None = None,
    ) -> None:
        self._repository = repository
        self._queue = queue
        self._number = number
        self._damage = damage
        self._saved = queue.partitions[number]
        # A piece is an object with a range of the partition's batches.
        self._pieces = damage.pieces() if damage else self._saved.pieces
        self._reads = ReadAhead(repository, self._pieces, self._read_piece)
        self._decoded = state
        self._target_time = target_time
        self._shifts_expiries = shifts_expiries
        self._subtracted = 0
        if label := _loss_label(damage):
            # The highest random bit stays clear, because each new encoding adds one.
            stream = label << _LOSS_AT_BIT | stream % (1 << _LOSS_AT_BIT - 1)
        self._stream = stream if shifts_expiries else stream | 1 << STREAM_BITS
        self._position = 0
        self._encoded: Iterator[bytes] | None = None
        self._buffer = bytearray()

    async def __call__(self, request: ops.Call[Any], /) -> Any:
        """Handle one export request. Raises: Corrupted, and what the store raises."""
        if request["do"] == ops.EXPORT_BATCHES.name:
            return await self._batches(request["start"])
        if request["do"] == ops.EXPORT_STATE.name:
            return await self._state(request["stream"], request["position"])
        assert request["do"] == ops.FENCE_PARTITION.name, "a copy sends nothing else to its source"
        return {}

    def choose_shift(self, measured: int) -> int:
        """What the target must add to the times of the state that was sent last."""
        return self._subtracted or measured

    async def _encode_state(self) -> Iterator[bytes]:
        state = self._decoded or await offload(
            restorable_state, self._repository, self._queue, self._number, self._damage
        )
        self._decoded = None
        # A negative age means that a clock is wrong. The remaining times are then the better guide.
        self._subtracted = max(await self._target_time() - self._saved.log_time, 0)
        backwards = DueTimeShift(-self._subtracted)
        await offload(run, backwards.partition(state.partition))
        if not self._shifts_expiries:
            await offload(run, backwards.expiries(state.partition))
        if state.partition.timers.next_expiry() is not None:
            # Otherwise a receive before the target's first tick would get expired messages.
            state = state._replace(unfinished_tick=NEVER)
        return state_stream.encode(state)

    def _read_piece(self, piece: SavedPiece) -> bytes:
        if self._damage is None or piece.digest not in self._damage.salvaged:
            return self._repository.get(piece.digest)
        # The manifest's own record of the piece has the offsets of its damaged batches too.
        [whole] = [each for each in self._saved.pieces if each.digest == piece.digest]
        left = salvage(self._repository, whole, self._number, self._saved.log_time)
        if left.ranges != piece.ranges:
            raise Corrupted(f"objects/{piece.digest} has changed during the restore; repeat it")
        return left.data

    async def _batches(self, start: int) -> ops.ExportedBatches:
        saved = self._pieces
        at = bisect_right(saved, start, key=lambda piece: piece.stop)
        data = b""
        end = stop = saved[-1].stop if saved else 0
        if at < len(saved):
            # A piece names the end of the one before, so that the target can tell a loss from a gap.
            data = pieces.placed_after(await self._reads.get(at), start)
            stop = saved[at].stop
        return {"data": data, "stop": stop, "end": end, "log_time": self._saved.log_time}

    async def _state(self, stream: int, position: int) -> ops.ExportedState:
        if self._encoded is None or (stream, position) != (self._stream, self._position):
            self._encoded = await self._encode_state()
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
