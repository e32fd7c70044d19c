"""Finds the intact batches in a damaged piece, so that the damage costs only the batches that it has hit."""

from contextlib import suppress
from typing import NamedTuple

from raftq.base import batch
from raftq.base.ids import Offset
from raftq.broker.queue.moving import pieces
from raftq.copies.backup.manifest import SavedPiece
from raftq.copies.backup.repository import BackupRepository
from raftq.errors import Corrupted, RaftqError


class SalvagedPiece(NamedTuple):
    """What is left of a piece. `data` is a sound piece with the offsets in `ranges`, unless those are empty."""

    data: bytes
    ranges: list[tuple[int, int]]
    has_unverified_times: bool
    """Whether its table is damaged, which has the times at which the batches were sent."""


def salvage(repository: BackupRepository, piece: SavedPiece, number: int, log_time: int) -> SalvagedPiece:
    """Read what is intact in a piece of this partition, which was captured at `log_time`.

    Raises: what the store raises.
    """
    data = b""
    with suppress(Corrupted):
        data = repository.get_unverified(piece.digest)
    try:
        found = pieces.intact_batches(data)
        has_unverified_times = False
    except RaftqError:
        found = _without_table(data, piece, log_time)
        has_unverified_times = True
    # A file may have been overwritten with another piece, which is sound in itself.
    if not found or not _is_part_of(piece, found, number, data):
        return SalvagedPiece(b"", [], has_unverified_times=False)
    encoded = pieces.encode(found)
    ranges = pieces.ranges_of(encoded, batch.read_header(found[0].data).partition)
    return SalvagedPiece(encoded, ranges, has_unverified_times)


def _is_part_of(piece: SavedPiece, found: list[pieces.CopiedBatch], number: int, data: bytes) -> bool:
    """Whether the batches can be this piece's. A file without any damage of its own cannot."""
    with suppress(RaftqError):
        pieces.decode(data, batch.read_header(found[0].data).partition)
        return False
    for each in found:
        header = batch.read_header(each.data)
        stop = each.base_offset + header.count
        is_listed = any(low <= each.base_offset and stop <= high for low, high in piece.ranges)
        if header.partition != number or not is_listed:
            return False
    return True


def _without_table(data: bytes, piece: SavedPiece, log_time: int) -> list[pieces.CopiedBatch]:
    """The unbroken run of intact batches that ends the piece. Their offsets follow from the manifest's."""
    if len(data) != piece.size:
        return []
    run = _last_run(data)
    table = data[: len(data) - sum(map(len, run))]
    ranges = list(piece.ranges)
    found: list[pieces.CopiedBatch] = []
    time = log_time
    for each in reversed(run):
        if not ranges:
            return []
        start, stop = ranges.pop()
        base = stop - batch.read_header(each).count
        if base < start:
            return []
        if base > start:
            ranges.append((start, base))
        # Times never fall in a log, so the next batch's time stands in for one that cannot be right.
        claimed = pieces.claimed_time(table, base, each)
        if 0 < claimed <= time:
            time = claimed
        found.append(pieces.CopiedBatch(Offset(base), time, each))
    return found[::-1]


def _last_run(data: bytes) -> list[bytes]:
    """The intact batches that follow each other up to the end of the data."""
    run: list[bytes] = []
    position = 0
    while 0 <= position < len(data):
        size = _claimed_size(data, position)
        candidate = memoryview(data)[position : position + size]
        try:
            batch.verify(candidate)
        except RaftqError:
            run = []
            position = data.find(batch.MAGIC, position + 1)
        else:
            run.append(bytes(candidate))
            position += size
    return run


def _claimed_size(data: bytes, position: int) -> int:
    """The size of the batch at `position` according to its unverified header; 0 if there is no room for one."""
    if position + batch.HEADER_BYTES > len(data):
        return 0
    header = batch.Header._make(batch.HEADER_STRUCT.unpack_from(data, position))
    return batch.HEADER_BYTES + header.payload_bytes
