"""Encodes READ and BATCHES, which read without consuming, and the batch rows that DELIVERED also uses.

All integers little-endian, times in microseconds.

    READ       queue u32 | partition u32 | offset u64 | max_bytes u32 | wait i64 | flags u8?
    BATCHES    first_offset u64 | end_offset u64 | batches u32 | removed? | jumps? | rows | the batches
    removed    ranges u32 | ranges x { start u64 | stop u64 }
    jumps      the same
    rows       batches x { partition u32 | base_offset u64 | log_time i64 | length u32 }
    merged     messages u32 | messages x log_time i64 | batch

`removed` lists the offsets whose messages were superseded or deleted by key. It is present if the highest bit
of `batches` is set, and `jumps` (`base/jumps.py`) if the next bit is. A row's batch is `merged` if the highest bit
of its `length` is set. The decoding rules of `requests.py` apply.
"""

from array import array
from collections import deque
from collections.abc import Iterable, Sequence
from io import BytesIO
from itertools import chain, pairwise, repeat, starmap
from struct import Struct
from typing import Final, NamedTuple, cast

from raftq.base.batch import CODEC_AT, RUN_SINGLES_MAX, LoggedBatch, may_merge, merge_run, unpacked_singles
from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId
from raftq.base.jumps import NO_JUMPS, Jumps
from raftq.errors import ProtocolError

Buffer = bytes | bytearray | memoryview

LATEST: Final = Offset((1 << 64) - 1)
"""A READ offset past the end, whose reply gives the end offset and no batch."""

_READ: Final = Struct("<IIQIq")
_OMITS_REMOVED: Final = 1
_MERGES: Final = 2
_READ_FLAGS: Final = {b"": 0} | {bytes([flags]): flags for flags in range(1, (_OMITS_REMOVED | _MERGES) + 1)}
"""The valid ends of a READ. One without a flag has no such byte."""
_BATCHES: Final = Struct("<QQI")
_BATCH: Final = Struct("<IQqI")
_IS_MERGED: Final = 1 << 31
_MESSAGE_COUNT: Final = Struct("<I")
_LOG_TIME_BYTES: Final = 8
_HAS_REMOVED: Final = 1 << 31
_HAS_JUMPS: Final = 1 << 30
_RANGE_COUNT: Final = Struct("<I")
_RANGE: Final = Struct("<QQ")
RANGE_BYTES: Final = _RANGE.size
_MANY: Final = 16
_SMALL_BYTES: Final = 2_048
"""For many batches below this mean size, copies cost less than views."""
_JOINED_BYTES: Final = 1_024
"""Copying this much costs less than sending one more vector."""


class StoredBatch(NamedTuple):
    """A batch from the log. Its first message has the offset `base_offset`."""

    partition: PartitionNumber
    base_offset: Offset
    log_time: Micros
    data: Buffer


BatchFields = tuple[PartitionNumber, Offset, Micros, Buffer]
"""A `StoredBatch`, or a plain tuple, which is cheaper to make and to unpack."""


class MergedBatch(StoredBatch):
    """Batches of one message each, merged into one (`batch/merging.py`)."""

    log_times: array[int]
    """The log time of each message. `log_time` is the first."""


def _merged_batch(partition: PartitionNumber, base_offset: Offset, log_times: array[int], data: Buffer) -> MergedBatch:
    merged = MergedBatch(partition, base_offset, Micros(log_times[0]), data)
    merged.log_times = log_times
    return merged


def log_times_of(stored: BatchFields) -> array[int] | None:
    """The log time of each message of a merged batch; None for any other batch."""
    return stored.log_times if type(stored) is MergedBatch else None


def named_batches(rows: Iterable[BatchFields]) -> tuple[StoredBatch, ...]:
    """Make a `StoredBatch` of each row, without a Python call for each."""
    return tuple(map(tuple.__new__, repeat(StoredBatch), rows))


def batch_fields(partition: PartitionNumber, found: Iterable[LoggedBatch]) -> list[BatchFields]:
    """A partition's batches as the rows of a response."""
    return [(partition, each.base_offset, each.log_time, each.data) for each in found]


def merged_batches(partition: PartitionNumber, found: Sequence[LoggedBatch]) -> list[StoredBatch]:
    """A partition's verified batches for a response, with a `MergedBatch` in place of each run of singles.

    From the first compressed batch on, it leaves that to the client. Singles that compression did not shrink
    lie among those that it did, and merging only the former would cut the client's runs short.
    """
    batches: list[StoredBatch] = []
    at = 0
    while at + 1 < len(found) and not found[at].data[CODEC_AT]:
        first = found[at]
        run = None
        if may_merge(first, found[at + 1]):
            run = merge_run(found[at : at + RUN_SINGLES_MAX], first.base_offset)
        if run is None:
            batches.append(StoredBatch(partition, first.base_offset, first.log_time, first.data))
            at += 1
        else:
            batches.append(_merged_batch(partition, first.base_offset, array("q", run.log_times), run.data))
            at += len(run.log_times)
    batches += named_batches(batch_fields(partition, found[at:]))
    return batches


def merge_first_run(received: deque[StoredBatch]) -> None:
    """Put a `MergedBatch` in place of the run of singles that a client's next batches begin with, if any."""
    if len(received) < 2 or not may_merge(received[0], received[1]):
        return
    first = received[0]
    run = merge_run(unpacked_singles(received), first.base_offset)
    if run is not None:
        for _ in run.log_times:
            received.popleft()
        received.appendleft(_merged_batch(first.partition, first.base_offset, array("q", run.log_times), run.data))


class ReadRequest(NamedTuple):
    """Replay one partition from an offset on, consuming nothing.

    At the end of the log it waits up to `wait_us` for new messages. An offset past the end, such as
    LATEST, does not wait and gets no batch. One below the first retained offset starts there.
    One inside a jump starts after it, and the reply then has no lower `first_offset`.
    At or past the end, a request that does not wait is a linearizable read.
    """

    queue: QueueId
    partition: PartitionNumber
    offset: Offset
    max_bytes: int
    wait_us: int
    omits_removed: bool = False
    """Asks the node not to send removed messages. Only a node with the feature `sparse` accepts it."""
    merges: bool = False
    """The reply may have merged batches. Only a node with the feature `release-0.10` accepts it."""


class BatchesReply(NamedTuple):
    """Batches in offset order. Offsets missing between them are removed, in a jump, or no longer retained."""

    first_offset: Offset
    end_offset: Offset
    batches: Sequence[StoredBatch]
    removed: Sequence[tuple[int, int]] | None = None
    """The removed offsets from the requested one to the last batch's end, or without a batch to `end_offset`.

    They are ascending (start, stop) pairs, and may reach further. The field is None if the whole
    partition has no removed offset.
    """
    jumps: Jumps = NO_JUMPS
    """All jumps of the partition. No batch is in one, but `removed` may list their offsets too."""


def encode_read(request: ReadRequest) -> list[Buffer]:
    *fields, omits_removed, merges = request
    flags = omits_removed * _OMITS_REMOVED | merges * _MERGES
    return [_READ.pack(*fields) + (bytes([flags]) if flags else b"")]


def decode_read(body: memoryview) -> ReadRequest:
    flags = _READ_FLAGS.get(bytes(body[_READ.size :]))
    if len(body) < _READ.size or flags is None:
        raise ProtocolError(f"a READ has {_READ.size} bytes, not {len(body)}")
    request = ReadRequest._make((*_READ.unpack_from(body), bool(flags & _OMITS_REMOVED), bool(flags & _MERGES)))
    if request.wait_us < 0:
        raise ProtocolError("a READ has a negative time")
    return request


def encode_batches(
    reply: tuple[Offset, Offset, Sequence[BatchFields], Sequence[tuple[int, int]] | None, Jumps],
) -> list[Buffer]:
    """Encode a BATCHES. `reply` has the fields of `BatchesReply`."""
    first_offset, end_offset, batches, removed, jumps = reply
    count = len(batches)
    lists: list[bytes] = []
    if removed is not None:
        count |= _HAS_REMOVED
        lists += _RANGE_COUNT.pack(len(removed)), encode_ranges(removed)
    if jumps:
        count |= _HAS_JUMPS
        lists += _RANGE_COUNT.pack(len(jumps)), encode_ranges(jumps)
    return with_batches([_BATCHES.pack(first_offset, end_offset, count), *lists], batches)


def decode_batches(body: memoryview) -> BatchesReply:
    if len(body) < _BATCHES.size:
        raise ProtocolError("a BATCHES is cut short")
    first_offset, end_offset, count = _BATCHES.unpack_from(body)
    position = _BATCHES.size
    removed = None
    jumps = NO_JUMPS
    if count & _HAS_REMOVED:
        ranges = _slice_of_ranges(body, position)
        removed = decode_ranges(body[ranges])
        position = ranges.stop
    if count & _HAS_JUMPS:
        ranges = _slice_of_ranges(body, position)
        jumps = _decode_jumps(body[ranges])
        position = ranges.stop
    batches = decode_rows(body, position, count & ~(_HAS_REMOVED | _HAS_JUMPS))
    return BatchesReply(first_offset, end_offset, batches, removed, jumps)


def without_removed(parts: tuple[Buffer, ...]) -> tuple[Buffer, ...]:
    """Return the parts of a BATCHES in the layout of clients that lack the feature `removed`."""
    return _without_list(parts, _HAS_REMOVED)


def without_jumps(parts: tuple[Buffer, ...]) -> tuple[Buffer, ...]:
    """Return the parts of a BATCHES in the layout of clients that do not know of jumps."""
    return _without_list(parts, _HAS_JUMPS)


def _without_list(parts: tuple[Buffer, ...], flag: int) -> tuple[Buffer, ...]:
    first_offset, end_offset, count = _BATCHES.unpack_from(parts[0])
    if not count & flag:
        return parts
    head = memoryview(parts[0])
    start = _BATCHES.size
    if flag == _HAS_JUMPS and count & _HAS_REMOVED:
        start = _slice_of_ranges(head, start).stop
    header = _BATCHES.pack(first_offset, end_offset, count - flag)
    return (b"".join((header, head[_BATCHES.size : start], head[_slice_of_ranges(head, start).stop :])), *parts[1:])


def _slice_of_ranges(body: memoryview, position: int) -> slice:
    """Where the ranges are of the list that begins at `position`."""
    start = position + _RANGE_COUNT.size
    if start > len(body):
        raise ProtocolError("a BATCHES is cut short")
    (count,) = _RANGE_COUNT.unpack_from(body, position)
    stop = start + count * RANGE_BYTES
    if stop > len(body):
        raise ProtocolError(f"a reply claims {count} ranges in {len(body)} bytes")
    return slice(start, stop)


def _decode_jumps(data: Buffer) -> Jumps:
    jumps = Jumps.of(_RANGE.iter_unpack(data))
    if any(lower > higher for lower, higher in pairwise(chain.from_iterable(jumps))):
        raise ProtocolError("the jumps of a reply do not ascend")
    return jumps


def encode_ranges(ranges: Sequence[tuple[int, int]]) -> bytes:
    return b"".join(starmap(_RANGE.pack, ranges))


def decode_ranges(data: Buffer) -> list[tuple[int, int]]:
    if len(data) % RANGE_BYTES:
        raise ProtocolError("the removed ranges of a reply are cut short")
    ranges = list(_RANGE.iter_unpack(data))
    if any(lower >= higher for lower, higher in pairwise(chain.from_iterable(ranges))):
        raise ProtocolError("the removed ranges of a reply do not ascend")
    return ranges


def with_batches(parts: list[bytes], batches: Sequence[BatchFields]) -> list[Buffer]:
    """The parts and the rows as one vector, then the batches. Small ones are joined."""
    bodies: list[Buffer] = []
    pack, size = _BATCH.pack, 0
    for stored in batches:
        partition, base_offset, log_time, data = stored
        length, flag = len(data), 0
        if type(stored) is MergedBatch:
            log_times = _MESSAGE_COUNT.pack(len(stored.log_times)) + stored.log_times.tobytes()
            bodies.append(log_times)
            length, flag = length + len(log_times), _IS_MERGED
        size += length
        parts.append(pack(partition, base_offset, log_time, length | flag))
        bodies.append(data)
    if size < _JOINED_BYTES * (len(bodies) - 1):
        bodies = [b"".join(bodies)]
    return [b"".join(parts), *bodies]


def decode_rows(body: memoryview, begin: int, count: int) -> Sequence[StoredBatch]:
    position = begin + count * _BATCH.size
    if position > len(body):
        raise ProtocolError(f"a reply claims {count} batches in {len(body)} bytes")
    table = body[begin:position]
    if count >= _MANY and len(body) < count * _SMALL_BYTES:
        lengths = table.cast("I")[5::6].tolist()
        if sum(lengths) == len(body) - position:  # Otherwise one is merged, or they are wrong.
            return _copied_rows(table, lengths, body[position:])
    batches: list[StoredBatch] = []
    for partition, base_offset, log_time, field in _BATCH.iter_unpack(table):
        length = field & ~_IS_MERGED
        data = body[position : position + length]
        position += length
        if field & _IS_MERGED:
            batches.append(_decode_merged(partition, base_offset, data))
        else:
            batches.append(StoredBatch(partition, base_offset, log_time, data))
    if position != len(body):
        raise ProtocolError("the batches of a reply do not add up to its length")
    return tuple(batches)


def _decode_merged(partition: PartitionNumber, base_offset: Offset, data: memoryview) -> MergedBatch:
    messages = int.from_bytes(data[: _MESSAGE_COUNT.size], "little")
    batch_start = _MESSAGE_COUNT.size + messages * _LOG_TIME_BYTES
    if not messages or batch_start > len(data):
        raise ProtocolError(f"a merged batch claims {messages} log times in {len(data)} bytes")
    log_times = array("q", bytes(data[_MESSAGE_COUNT.size : batch_start]))
    return _merged_batch(partition, base_offset, log_times, data[batch_start:])


def _copied_rows(table: memoryview, lengths: list[int], data: memoryview) -> Sequence[StoredBatch]:
    """Splits the table by column, and runs no Python code for each batch."""
    words, wide = table.cast("I"), table[4:-4]
    offsets, times = wide.cast("Q")[::3].tolist(), wide.cast("q")[1::3].tolist()
    rows = zip(words[::6].tolist(), offsets, times, map(BytesIO(data).read, lengths), strict=True)
    return named_batches(cast("Iterable[BatchFields]", rows))
