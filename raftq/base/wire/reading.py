"""Encodes READ and BATCHES, which read without consuming, and the batch rows that DELIVERED also uses.

All integers little-endian, times in microseconds.

    READ       queue u32 | partition u32 | offset u64 | max_bytes u32 | wait i64 | flags u8?
    BATCHES    first_offset u64 | end_offset u64 | batches u32 | removed? | jumps? | rows | the batches
    removed    ranges u32 | ranges x { start u64 | stop u64 }
    jumps      the same
    rows       batches x { partition u32 | base_offset u64 | log_time i64 | length u32 }

`removed` lists the offsets whose messages were superseded or deleted by key. It is present if the highest bit
of `batches` is set, and `jumps` (`base/jumps.py`) if the next bit is. The decoding rules of `requests.py` apply.
"""

from collections.abc import Iterator, Sequence
from io import BytesIO
from itertools import chain, pairwise, repeat, starmap
from struct import Struct
from typing import Any, Final, NamedTuple, cast

from raftq.base.ids import Micros, Offset, Partition, QueueId
from raftq.base.jumps import NO_JUMPS, Jumps
from raftq.errors import ProtocolError

Buffer = bytes | bytearray | memoryview

LATEST: Final = Offset((1 << 64) - 1)
"""A READ offset past the end, whose reply gives the end offset and no batch."""

_READ: Final = Struct("<IIQIq")
_OMITS_REMOVED: Final = b"\x01"
"""The only valid `flags`. A READ without that flag has no such byte."""
_BATCHES: Final = Struct("<QQI")
_BATCH: Final = Struct("<IQqI")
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

    partition: Partition
    base_offset: Offset
    log_time: Micros
    data: Buffer


BatchFields = tuple[Partition, Offset, Micros, Buffer]
"""A `StoredBatch`, or a plain tuple, which is cheaper to make and to unpack."""


class LazyBatches(Sequence[StoredBatch]):
    """Makes each `StoredBatch` on demand: thousands of them keep the garbage collector busy."""

    def __init__(self, fields: list[BatchFields]) -> None:
        self.fields = fields

    def __len__(self) -> int:
        return len(self.fields)

    def __getitem__(self, at: int | slice) -> Any:
        return LazyBatches(self.fields[at]) if isinstance(at, slice) else StoredBatch(*self.fields[at])

    def __iter__(self) -> Iterator[StoredBatch]:
        return map(tuple.__new__, repeat(StoredBatch), self.fields)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and self.fields == list(other)

    def __hash__(self) -> int:
        return hash(tuple(self.fields))


def fields_of(batches: Sequence[StoredBatch]) -> Sequence[BatchFields]:
    """The batches of a response, in the form that is fastest to go through."""
    return batches.fields if type(batches) is LazyBatches else batches


class ReadRequest(NamedTuple):
    """Replay one partition from an offset on, consuming nothing.

    At the end of the log it waits up to `wait_us` for new messages. An offset past the end, such as
    LATEST, does not wait and gets no batch. One below the first retained offset starts there.
    One inside a jump starts after it, and the reply then has no lower `first_offset`.
    At or past the end, a request that does not wait is a linearizable read.
    """

    queue: QueueId
    partition: Partition
    offset: Offset
    max_bytes: int
    wait_us: int
    omits_removed: bool = False
    """Asks the node not to send removed messages. Only a node with the feature `sparse` accepts it."""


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
    *fields, omits_removed = request
    flags = _OMITS_REMOVED if omits_removed else b""
    return [_READ.pack(*fields) + flags]


def decode_read(body: memoryview) -> ReadRequest:
    omits_removed = bytes(body[_READ.size :]) == _OMITS_REMOVED
    if len(body) != _READ.size and not omits_removed:
        raise ProtocolError(f"a READ has {_READ.size} bytes, not {len(body)}")
    request = ReadRequest._make((*_READ.unpack_from(body), omits_removed))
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
    for partition, base_offset, log_time, data in batches:
        size += (length := len(data))
        parts.append(pack(partition, base_offset, log_time, length))
        bodies.append(data)
    if size < _JOINED_BYTES * (len(bodies) - 1):
        bodies = [b"".join(bodies)]
    return [b"".join(parts), *bodies]


def decode_rows(body: memoryview, begin: int, count: int) -> Sequence[StoredBatch]:
    position = begin + count * _BATCH.size
    if position > len(body):
        raise ProtocolError(f"a reply claims {count} batches in {len(body)} bytes")
    if count >= _MANY and len(body) < count * _SMALL_BYTES:
        return _copied_rows(body[begin:position], body[position:])
    batches = []
    for partition, base_offset, log_time, length in _BATCH.iter_unpack(body[begin:position]):
        data = body[position : position + length]
        position += length
        batches.append(StoredBatch(partition, base_offset, log_time, data))
    if position != len(body):
        raise ProtocolError("the batches of a reply do not add up to its length")
    return tuple(batches)


def _copied_rows(table: memoryview, data: memoryview) -> Sequence[StoredBatch]:
    """Splits the table by column, and runs no Python code for each batch."""
    words, wide = table.cast("I"), table[4:-4]
    lengths = words[5::6].tolist()
    if sum(lengths) != len(data):
        raise ProtocolError("the batches of a reply do not add up to its length")
    offsets, times = wide.cast("Q")[::3].tolist(), wide.cast("q")[1::3].tolist()
    rows = zip(words[::6].tolist(), offsets, times, map(BytesIO(data).read, lengths), strict=True)
    return LazyBatches(cast("list[BatchFields]", list(rows)))
