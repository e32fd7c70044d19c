"""Encodes and verifies a piece: the unit in which moves, backups and standbys transfer a partition's batches.

A piece has some consecutive stored batches of one partition:

"rqpb" | version u8 | three zeros | count u32 | after u64
| count x { base offset u64 | appended at i64 | length u32 | the batch's checksum u64 }
| xxh3 of all before, u64 | the batches

`after` is the end of the piece before, so that the target can tell a lost piece from a gap in the offsets.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from struct import Struct
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base import batch
from raftq.base.batch import Buffer
from raftq.base.ids import Offset, PartitionNumber, QueueId
from raftq.base.limits import MAX_COMMANDS, TIMESTAMP_US_MAX
from raftq.broker.queue.commands.packing import OFFSET_MAX
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.errors import Corrupted, RaftqError, UnsupportedVersion

_MAGIC: Final = b"rqpb"
_VERSION: Final = 1
_HEAD: Final = Struct("<4sB3xIQ")
_ROW: Final = Struct("<QqIQ")
_CHECKSUM: Final = Struct("<Q")
_BATCH_CHECKSUM_AT: Final = batch.HEADER_BYTES - _CHECKSUM.size
_COPIED_BYTES: Final = 1_024
"""Batches that are this short on average are copied: that costs less than views of them."""

ROW_BYTES: Final = _ROW.size


class CopiedBatch(NamedTuple):
    """A batch with its position and the log time of its publish."""

    base_offset: Offset
    appended_at: int
    data: Buffer


BatchFields = tuple[Offset, int, Buffer]
"""A `CopiedBatch`, or a plain tuple, which is cheaper to make."""


def encode(batches: Sequence[BatchFields], after: int = 0) -> bytes:
    pack = _ROW.pack
    checksum_at = _CHECKSUM.unpack_from
    rows = [pack(base, time, len(data), checksum_at(data, _BATCH_CHECKSUM_AT)[0]) for base, time, data in batches]
    table = _HEAD.pack(_MAGIC, _VERSION, len(rows), after) + b"".join(rows)
    checksum = _CHECKSUM.pack(xxh3_64_intdigest(table))
    return b"".join((table, checksum, *[data for _, _, data in batches]))


def singles(whole: BatchFields, start: int, stop: int) -> Iterator[CopiedBatch]:
    """Split a batch's messages in [start, stop) into one-message batches, each encoded on demand.

    Raises: NotInstalled, ProtocolError if the batch cannot be unpacked.
    """
    base_offset, appended_at, data = whole
    messages = batch.Batch(data)
    for offset in range(max(start, base_offset), min(stop, base_offset + messages.count)):
        yield CopiedBatch(Offset(offset), appended_at, messages.single(offset - base_offset))


def single_checksum(whole: BatchFields, offset: int, queue: int) -> int:
    """The checksum of the message at `offset` as a one-message batch of `queue`. Splitting does not change it.

    Raises: NotInstalled, ProtocolError if the batch cannot be unpacked.
    """
    [single] = singles(whole, offset, offset + 1)
    return batch.read_header(batch.with_queue(single.data, queue)).checksum


def decode(piece: Buffer, partition: PartitionNumber) -> list[tuple[CopiedBatch, batch.Header]]:
    """Verify a piece, and return its batches with their headers.

    Raises: Corrupted, UnsupportedVersion.
    """
    view = memoryview(piece)
    count, table, at = _table(view)
    found = []
    stop = 0
    new = tuple.__new__  # It saves a Python call for each batch.
    source = bytes(piece) if len(view) <= _COPIED_BYTES * count else view
    for base, time, length, checksum in table:
        data = source[at : at + length]
        at += length
        try:
            header = batch.verify(data)
        except RaftqError as error:
            raise Corrupted(f"the batch at offset {base} is damaged: {error}") from error
        is_in_range = stop <= base <= OFFSET_MAX - header.count and time <= TIMESTAMP_US_MAX
        if not is_in_range or header.checksum != checksum or header.partition != partition:
            raise Corrupted(f"the batch at offset {base} does not belong there")
        found.append((new(CopiedBatch, (base, time, data)), header))
        stop = base + header.count
    if at != len(view):
        raise Corrupted("a piece of batches has trailing bytes")
    return found


def ranges_of(piece: Buffer, partition: PartitionNumber) -> list[tuple[int, int]]:
    """Verify a piece as `decode` does, and return only the offsets of its batches."""
    found = RangeSet()
    for each, header in decode(piece, partition):
        found.add(each.base_offset, each.base_offset + header.count)
    return list(found)


def _table(view: memoryview) -> tuple[int, Iterator[tuple[int, ...]], int]:
    """The number of batches, their verified rows, and where the first batch starts."""
    if len(view) < _HEAD.size or bytes(view[: len(_MAGIC)]) != _MAGIC:
        raise Corrupted("the data is not a piece of a partition's batches")
    _, version, count, _ = _HEAD.unpack_from(view)
    if version != _VERSION:
        raise UnsupportedVersion(f"a piece of batches has version {version}; upgrade raftq")
    end = _HEAD.size + count * _ROW.size
    at = end + _CHECKSUM.size
    if count >= MAX_COMMANDS or view[end:at] != _CHECKSUM.pack(xxh3_64_intdigest(view[:end])):
        raise Corrupted("a piece of batches does not match its checksum")
    return count, _ROW.iter_unpack(view[_HEAD.size : end]), at


def intact_batches(piece: bytes) -> list[CopiedBatch]:
    """Return the batches of a damaged piece that match their rows. Raises: RaftqError if its table is damaged."""
    _, table, at = _table(memoryview(piece))
    found = []
    for base, time, length, checksum in table:
        data = piece[at : at + length]
        at += length
        with suppress(RaftqError):
            if batch.verify(data).checksum == checksum:
                found.append(CopiedBatch(Offset(base), time, data))
    return found


def claimed_time(table: bytes, base_offset: int, data: bytes) -> int:
    """The unverified time in a damaged table's row for this batch; 0 if the rest of that row is damaged."""
    [checksum] = _CHECKSUM.unpack_from(data, _BATCH_CHECKSUM_AT)
    row = _ROW.pack(base_offset, 0, len(data), checksum)
    pattern = re.escape(row[:8]) + b"(.{8})" + re.escape(row[16:])
    found = re.search(pattern, table, re.DOTALL)
    return int.from_bytes(found[1], "little", signed=True) if found else 0


def follows(piece: Buffer) -> int:
    """The offset up to which a target must have the batches before it takes this verified piece."""
    *_, after = _HEAD.unpack_from(piece)
    return int(after)


def placed_after(piece: bytes, after: int) -> bytes:
    """Return a verified piece with another value of `after`."""
    _, version, count, _ = _HEAD.unpack_from(piece)
    end = _HEAD.size + count * _ROW.size
    table = _HEAD.pack(_MAGIC, version, count, after) + piece[_HEAD.size : end]
    return table + _CHECKSUM.pack(xxh3_64_intdigest(table)) + piece[end + _CHECKSUM.size :]


def as_commands(
    batches: Sequence[tuple[CopiedBatch, batch.Header]], queue: QueueId, arrival: int, shift: int
) -> list[tuple[bytes, Buffer]]:
    """The publishes that import the batches into `queue`, to follow a BATCHES command."""
    flags = batch.IMPORTED | arrival
    return [
        (
            batch.encode_stamp(queue, header.partition, base, header.count, flags, max(time + shift, 1)),
            data if header.queue == queue else batch.with_queue(data, queue),
        )
        for (base, time, data), header in batches
    ]
