"""Stores one partition's batches and state in a backup. `create.py` has one saver for each partition.

The batches are stored as *pieces*: objects with a range of offsets. A backup is incremental, because the
saver reuses the previous backup's pieces as far as `comparison.py` proves that the log continues them. It rewrites
pieces whose messages are mostly `folded`: finished, and reduced to a count in the partition's state.
"""

from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from typing import Final

from raftq.base.batch import Batch, Header, singles_size
from raftq.base.env.offload import offload
from raftq.base.ids import GroupId, Offset, PartitionNumber, QueueId
from raftq.base.limits import MAX_COMMANDS
from raftq.base.wire import operations as ops
from raftq.broker.queue.moving import backups, pieces
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.copies.backup.cluster import ClusterRequests
from raftq.copies.backup.comparison import ComparedBatch, ComparisonFailed, CopyDiffers, proven_end
from raftq.copies.backup.cut import CutPartition, Key, Leadership, leadership_of, read_batches, read_state
from raftq.copies.backup.manifest import SavedPartition, SavedPiece
from raftq.copies.backup.transfers import Uploads
from raftq.copies.backup.verify import importable_parts
from raftq.errors import Corrupted, NotInstalled, ProtocolError

_END: Final = 1 << 63


def _count(ranges: Iterable[tuple[int, int]]) -> int:
    return sum(stop - start for start, stop in ranges)


def _split_if_smaller(
    batch: pieces.CopiedBatch, header: Header, live: list[tuple[int, int]]
) -> list[pieces.CopiedBatch]:
    """Split a batch into one-message batches of the `live` offsets, if those take at most half its space."""
    offsets = [offset for start, stop in live for offset in range(start, stop)]
    positions = [offset - batch.base_offset for offset in offsets]
    size = singles_size(batch.data, header, positions) + len(positions) * pieces.ROW_BYTES
    if 2 * size > len(batch.data):
        return [batch]
    try:
        messages = Batch(batch.data, header)
    except NotInstalled, ProtocolError:
        return [batch]
    return [
        batch._replace(base_offset=Offset(offset), data=messages.single(position))
        for offset, position in zip(offsets, positions, strict=True)
    ]


def _is_same_send(one: ComparedBatch, other: ComparedBatch, offset: int) -> bool:
    """Whether two batches with this offset are equal, or one is a single message that was split from the other."""
    if one.batch.appended_at != other.batch.appended_at:
        return False
    if (one.header.count == 1) == (other.header.count == 1):
        return one.offsets == other.offsets and one.header.checksum == other.header.checksum
    return one.single_checksum(offset) == other.single_checksum(offset)


class _SavedMessages:
    """A partition's pieces, as a `ComparedCopy`."""

    def __init__(self, uploads: Uploads, number: PartitionNumber, saved: list[SavedPiece]) -> None:
        self._uploads = uploads
        self._number = number
        self._pieces = saved

    def _last_piece_below(self, stop: int) -> SavedPiece | None:
        return next((each for each in reversed(self._pieces) if each.ranges[0][0] < stop), None)

    async def newest_below(self, stop: int) -> range:
        piece = self._last_piece_below(stop)
        if piece is None:
            return range(0)
        start, end = max(each for each in piece.ranges if each[0] < stop)
        return range(start, min(end, stop))

    async def match(self, source: ComparedBatch, offset: int) -> int:
        piece = self._last_piece_below(offset + 1)
        if piece is None or not any(start <= offset < stop for start, stop in piece.ranges):
            return 0
        await self._uploads.finish()
        return await offload(self._match_in, piece, source, offset)

    def _match_in(self, piece: SavedPiece, source: ComparedBatch, offset: int) -> int:
        try:
            stored = pieces.decode(self._uploads.repository.get(piece.digest), self._number)
        except Corrupted as error:
            raise ComparisonFailed from error
        for saved in map(ComparedBatch._make, stored):
            if offset in saved.offsets and _is_same_send(source, saved, offset):
                return saved.offsets.stop
        raise CopyDiffers


class PartitionSaver:
    """Saves one partition.

    The `earlier` pieces are those of the previous backup, and are compared before reuse.
    """

    def __init__(self, cluster: ClusterRequests, uploads: Uploads, key: Key, earlier: list[SavedPiece]) -> None:
        self._cluster = cluster
        self._uploads = uploads
        self._queue, self._number = QueueId(key[0]), PartitionNumber(key[1])
        self._pieces = earlier
        self._leader: Leadership | None = None
        """The leader whose log the pieces are known to agree with."""
        self._audit_from = 0
        """Finished messages below this offset are no longer kept for audits, and may be left out."""

    async def _read(self, group: GroupId, cut: int, start: int, stop: int) -> ops.BackedUpBatches:
        key = self._queue, self._number
        return await read_batches(self._cluster, key, range(start, stop), group=group, cut=cut)

    @property
    def _stop(self) -> int:
        return self._pieces[-1].stop if self._pieces else 0

    async def copy(self, group: GroupId, cut: int, on_piece: Callable[[], None]) -> None:
        """Store the batches up to the backup's consistent cut with this number; for 0, those that exist now."""
        end = _END
        while True:
            reply = await self._read(group, cut, self._stop, end)
            end, self._audit_from = min(end, reply["end"]), reply["audit_from"]
            leader = leadership_of(group, reply)
            if leader != self._leader and self._pieces:
                await self._compare(group, cut, reply)
                continue
            self._leader = leader
            if data := reply["data"]:
                ranges = pieces.ranges_of(data, self._number)
                self._pieces.append(SavedPiece(ranges, len(data), await self._uploads.put(data)))
                on_piece()
            if reply["stop"] >= end:
                return

    async def _compare(self, group: GroupId, cut: int, now: ops.BackedUpBatches) -> None:
        """Keep only the pieces that are proven to equal this log. A recovery can reuse offsets and queue ids."""

        async def read(offsets: range) -> ops.BackedUpBatches:
            return await self._read(group, cut, offsets.start, offsets.stop)

        # The log is truncated below the offset "released".
        self._pieces = [each for each in self._pieces if each.stop > now["released"]]
        proven = 0
        if self._stop <= now["end"]:
            saved = _SavedMessages(self._uploads, self._number, self._pieces)
            with suppress(CopyDiffers, ComparisonFailed):
                proven = await proven_end(read, self._number, saved, self._stop)
        self._pieces = [each for each in self._pieces if each.stop <= proven]
        self._leader = leadership_of(group, now)

    async def _compact(self, earlier: list[SavedPiece], folded: RangeSet) -> list[SavedPiece]:
        """Drop the pieces whose messages are all folded, and rewrite those in which at least half are.

        The last one stays, because the next backup continues after it.
        """
        await self._uploads.finish()
        found = []
        for piece in earlier[:-1]:
            live = _count(part for each in piece.ranges for part in folded.missing(*each))
            if 2 * live > (piece.live or _count(piece.ranges)):
                found.append(piece)
            elif live:
                with suppress(Corrupted):  # `finish` notices that it is missing, and copies again.
                    data = await offload(self._without, piece, folded)
                    digest = await self._uploads.put(data)
                    found.append(SavedPiece(pieces.ranges_of(data, self._number), len(data), digest, live))
        return found + earlier[-1:]

    def _without(self, piece: SavedPiece, folded: RangeSet) -> bytes:
        stored = pieces.decode(self._uploads.repository.get(piece.digest), self._number)
        kept: list[pieces.CopiedBatch] = []
        for batch, header in stored:
            live = list(folded.missing(batch.base_offset, batch.base_offset + header.count))
            if not live:
                continue
            # A restore imports a piece as one entry, with a command for each batch.
            fits_entry = len(kept) + _count(live) + len(stored) < MAX_COMMANDS
            kept += _split_if_smaller(batch, header, live) if fits_entry else [batch]
        return pieces.encode(kept)

    async def finish(self, at: CutPartition, cut: int) -> SavedPartition:
        """Store what the cut has captured, and check that it is complete. Raises: Corrupted."""
        if self._leader != at.leadership or self._stop < at.end:
            if at.released < at.end:
                await self.copy(at.group, cut, lambda: None)
            else:
                self._pieces = []
        key, parts, state = (self._queue, self._number), [], []
        async with aclosing(read_state(self._cluster, key, group=at.group, cut=cut)) as responses:
            async for part in responses:
                parts.append(part)
                state.append(await self._uploads.put(part))
        needed = [each for each in self._pieces if each.stop > at.released]
        if folded := await offload(backups.folded, list(parts), self._audit_from):
            needed = await self._compact(needed, folded)
        saved = SavedPartition(at.log_time, needed, state, sum(map(len, parts)), at.arrived)
        try:
            await offload(importable_parts, list(parts), key, saved)
        except Corrupted:
            # A recovery has undone acks, so messages that earlier pieces left out are needed again.
            self._pieces = []
            await self.copy(at.group, cut, lambda: None)
            saved.pieces = list(self._pieces)
            await offload(importable_parts, parts, key, saved)
        return saved
