"""Converts between ordinary batches and *singles*, which are batches of one message. `format.py` has their layout.

Producers that send one message at a time fill a log with singles, and reading a batch costs a client dozens of
calls, whatever its size. So a *run*, a series of singles with consecutive offsets, is merged into one batch.
A leader merges the singles of a response. It does not decompress for that, so a client merges what is left.

Rules for merging:
1. Each single is verified first. The merged batch gets a new checksum, which would hide any damage.
2. A merged batch keeps what consumers and readers use: bodies, keys, headers, times, priorities and dedup hashes.
   It drops the producer, delays and expiries, so it is never stored or copied to another queue.
3. It takes its queue and partition from the singles, which must agree. Otherwise a client could not tell
   that an intact batch is another partition's.
4. A reader decides from a batch's timers whether a message with a dedup id can be a duplicate. So in a run, either
   all such messages have a delay or expiry, or none has. If they have, the merged batch's `delay` is 1.
5. Large singles are not merged, because copying them would cost more than it saves.

In the other direction, a replica splits an old batch into singles (`encode_single`). For retention by size,
`BatchRemainder` measures some messages of a batch as if they had been sent without the others. Its result is the
same whether a replica has the whole batch or has split it.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import repeat
from struct import Struct, pack
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from raftq.base.batch.builder import encode
from raftq.base.batch.codecs import CODECS, NOT_COMPRESSED, Decompressor, compress
from raftq.base.batch.format import (
    ALL_FLAGS,
    CHECKED_BYTES,
    COLUMNS,
    DEDUP,
    DUE,
    EXPIRE,
    HEADER_BYTES,
    HEADER_STRUCT,
    HEADERS,
    KEYS,
    MAGIC,
    NO_DEDUP,
    Buffer,
    Header,
    blobs_start,
    checksum,
    column,
    columns_bytes,
    header_struct,
)
from raftq.base.batch.headers import EncodedHeaders
from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION, KIB
from raftq.errors import RaftqError

_SINGLE_BYTES_MAX: Final = 8 * KIB
_RUN_BYTES_MAX: Final = 64 * KIB
"""A run is short, because a client that holds one of its messages keeps the whole merged batch in memory."""
RUN_SINGLES_MAX: Final = _RUN_BYTES_MAX // HEADER_BYTES

_SHAPE_BYTES: Final = 12
"""The *shape* is the start of a header: magic, version, codec, flags and count."""
_FIELDS: Final = Struct(
    "<"
    "12s4x"  # The shape.
    "Q12x"  # The address: queue and partition.
    "I8x"  # body_bytes
    "q56x"  # base_time
    "I"  # key_bytes
    "B"  # priority
)
_CHECKED_FIELDS: Final = header_struct("codec", "body_bytes", "key_bytes", "checksum")
_DELAY_AND_TTL: Final = slice(64, 80)
_NO_TIMERS: Final = bytes(16)

_SEQUENCE_MASK: Final = (1 << 64) - 1
_LENGTH_COLUMNS: Final = ("body_length", "key_length", "header_length")
_COLUMNS_BY_FLAGS: Final = tuple(
    tuple((name, layout.width) for name, layout in COLUMNS.items() if not layout.flag or layout.flag & flags)
    for flags in range(ALL_FLAGS + 1)
)
"""The name and width of each column that a batch with these flags has, in their order."""

_COMPRESSION_MARGIN: Final = 16
"""One part in this many of a compressed size is not counted.

A codec can do slightly worse with fewer messages, or in another version. Without a margin, removing a
message could make a partition count as larger.
"""


class LoggedBatch(Protocol):
    """A batch with its place in a partition, as a log returns it or as a response has it."""

    @property
    def base_offset(self) -> Offset: ...

    @property
    def log_time(self) -> Micros: ...

    @property
    def data(self) -> Buffer: ...


class _UnpackedSingle(msgspec.Struct, frozen=True, gc=False):
    base_offset: Offset
    log_time: Micros
    data: bytes


class _Layout(NamedTuple):
    """What follows from a single's flags."""

    flags: int
    body_start: int
    header_length: slice
    """The bytes of that column; empty without it."""
    uncompressed_shape: bytes


def _shape(codec: int, flags: int) -> bytes:
    return pack("<4sBBHI", MAGIC, FORMAT_VERSION, codec, flags, 1)


def _layout(flags: int) -> _Layout:
    start = HEADER_BYTES + columns_bytes(flags & KEYS, 1)
    header_length = slice(start, start + 4 if flags & HEADERS else start)
    return _Layout(flags, HEADER_BYTES + columns_bytes(flags, 1), header_length, _shape(NOT_COMPRESSED, flags))


_UNCOMPRESSED_LAYOUTS: Final = {each.uncompressed_shape: each for each in map(_layout, range(ALL_FLAGS + 1))}
_LAYOUTS: Final = {
    _shape(codec, each.flags): each for codec in CODECS.values() for each in _UNCOMPRESSED_LAYOUTS.values()
}


class MergedRun(NamedTuple):
    """A merged batch, and the log time of each of its messages."""

    data: bytes
    log_times: list[Micros]


def may_merge(first: LoggedBatch, second: LoggedBatch) -> bool:
    """Whether these may begin a run. It is cheap enough to ask for every batch."""
    if second.base_offset != first.base_offset + 1 or max(len(first.data), len(second.data)) > _SINGLE_BYTES_MAX:
        return False
    return bytes(second.data[:_SHAPE_BYTES]) in _LAYOUTS


def merge_run(batches: Iterable[LoggedBatch], first_offset: int) -> MergedRun | None:
    """Merge the verified, uncompressed singles that these batches begin with. Return None unless there are two.

    The loop runs for every message that is read, so it calls no Python function.
    """
    bodies: list[Buffer] = []
    times, log_times = [], []
    keys, headers, priorities = {}, {}, {}  # By offset, since most messages have none.
    dedup_hashes: dict[int, bytes] = {}
    known_shape, run_address = b"", -1
    run_has_timers = False
    room = _RUN_BYTES_MAX
    unpack_fields = _FIELDS.unpack_from
    for offset, stored in enumerate(batches, first_offset):
        data = stored.data
        shape, address, body_bytes, time, key_bytes, priority = unpack_fields(data)
        if shape != known_shape:
            if shape not in _UNCOMPRESSED_LAYOUTS:
                break
            flags, body_start, _, known_shape = _UNCOMPRESSED_LAYOUTS[shape]
            has_dedup_hash = bool(flags & DEDUP)
            run_address = run_address if bodies else address
        size = len(data)
        room -= size
        if stored.base_offset != offset or address != run_address or size > _SINGLE_BYTES_MAX or room < 0:
            break
        if has_dedup_hash:
            digest = bytes(data[body_start - len(NO_DEDUP) : body_start])
            has_timers = bool(flags & (DUE | EXPIRE)) or data[_DELAY_AND_TTL] != _NO_TIMERS
            if digest == NO_DEDUP or (dedup_hashes and has_timers != run_has_timers):
                break  # Rule 4. A split batch leaves empty hashes, which a reader takes for dedup ids too.
            dedup_hashes[offset] = digest
            run_has_timers = has_timers
        body_stop = body_start + body_bytes
        if body_stop < size:
            key_stop = body_stop + key_bytes
            if key_bytes:
                keys[offset] = data[body_stop:key_stop]
            if key_stop < size:
                headers[offset] = data[key_stop:]
        if priority:
            priorities[offset] = priority
        bodies.append(data[body_start:body_stop])
        times.append(time or stored.log_time)  # A time of 0 means that the producer gave none.
        log_times.append(stored.log_time)
    if len(bodies) < 2:
        return None
    offsets = range(first_offset, first_offset + len(bodies))
    partition, queue = divmod(run_address, 1 << 32)
    merged = encode(
        bodies,
        queue=QueueId(queue),
        partition=PartitionNumber(partition),
        keys=_filled(keys, offsets, b"") if keys else None,
        headers=EncodedHeaders(_filled(headers, offsets, b"")) if headers else None,
        times=times,
        delay_us=int(run_has_timers),
        priorities=_filled(priorities, offsets, 0) if priorities else None,
        dedup_hashes=_filled(dedup_hashes, offsets, NO_DEDUP) if dedup_hashes else None,
    )
    return MergedRun(merged, log_times)


def _filled(by_offset: dict[int, Any], offsets: range, missing: object) -> list[Any]:
    if len(by_offset) == len(offsets):
        return list(by_offset.values())
    return list(map(by_offset.get, offsets, repeat(missing)))


def unpacked_singles(batches: Iterable[LoggedBatch]) -> Iterator[LoggedBatch]:
    """Verify and decompress received singles for `merge_run`, one at a time.

    It raises nothing, but ends before any batch that is not a small and intact single. `Batch` then reads
    that one, or says what is wrong with it.
    """
    decompressors: dict[int, Decompressor] = {}
    for stored in batches:
        if not HEADER_BYTES <= len(stored.data) <= _SINGLE_BYTES_MAX:
            return
        data = bytes(stored.data)
        layout = _LAYOUTS.get(data[:_SHAPE_BYTES])
        codec, body_bytes, key_bytes, stated_checksum = _CHECKED_FIELDS.unpack_from(data)
        if layout is None or checksum(data[:CHECKED_BYTES], data[HEADER_BYTES:]) != stated_checksum:
            return
        _, body_start, header_length, uncompressed_shape = layout
        blobs_bytes = body_bytes + key_bytes + int.from_bytes(data[header_length], "little")
        size = body_start + blobs_bytes
        if codec != NOT_COMPRESSED and len(data) < size <= _SINGLE_BYTES_MAX:
            try:
                if codec not in decompressors:
                    decompressors[codec] = Decompressor(codec)
                blobs = decompressors[codec].decompress(data[body_start:], blobs_bytes)
            except RaftqError:
                return
            data = b"".join((uncompressed_shape, data[_SHAPE_BYTES:body_start], blobs))
        if len(data) != size:
            return
        yield _UnpackedSingle(stored.base_offset, stored.log_time, data)


def unmerged_payload_bytes(data: Buffer, header: Header) -> int:
    """The payload bytes of the singles in a merged batch, without the columns that it has dropped."""
    plain_bytes = columns_bytes(0, 1)
    size = header.payload_bytes - columns_bytes(header.flags, header.count) + header.count * plain_bytes
    for name, flag in ("key_length", KEYS), ("header_length", HEADERS), ("dedup_hash", DEDUP):
        values = column(data, header, name)
        if values is None:
            continue
        if flag == DEDUP:
            values = values.cast("Q")[::2]  # Half of a hash is not zero either.
        size += sum(map(bool, values)) * (columns_bytes(flag, 1) - plain_bytes)
    return size


def encode_single(data: Buffer, header: Header, position: int, *, body: bytes, key: bytes, headers: bytes) -> bytes:
    """Encode the single at `position` of an unpacked batch, given that message's parts.

    A replica splits an old batch into singles, so that one needed message does not keep its neighbours on disk.
    `format.py` has the layout of a batch, and decision 0042 has the reasons for splitting.

    Rules:

    1. A single depends only on its batch and its position there. Replicas split at different times, and compare
       their copies by bytes. So these bytes are a stored format, and no release may change them.
    2. A single is never compressed, because two versions of a codec may give different bytes.
    3. It keeps every flag and column, even one that has no value for its message, and every other field of the
       header. Mirrors and audits read delays, TTLs, dedup ids and producers from stored batches.
    4. Its sequence is the batch's plus the position, which is that message's own sequence. A batch without a
       producer has no sequences, so its singles keep the field as it is.
    """
    parts: list[Buffer] = []
    values: dict[str, int] = {}
    column_start = HEADER_BYTES
    for name, width in _COLUMNS_BY_FLAGS[header.flags]:
        start = column_start + position * width
        value = data[start : start + width]
        values[name] = int.from_bytes(value, "little")
        parts += (value, bytes(-width % 8))
        column_start += width * header.count + 7 & -8
    payload = b"".join([*parts, body, key, headers])
    sequence = header.sequence
    if header.producer:
        sequence = (sequence + position) & _SEQUENCE_MASK
    # In a valid batch, an absent column has the same value for all messages, which the header gives.
    time = values.get("time", header.base_time)
    due = values.get("due", 0)
    expire = values.get("expire", 0)
    priority = values.get("priority", header.priority)
    head = HEADER_STRUCT.pack(
        header.magic, header.version, header.codec, header.flags, 1, len(payload),
        header.queue, header.partition, header.producer, header.epoch, len(body), sequence,
        time, time, header.delay, header.ttl, due, due, expire, expire,
        len(key), priority, 0,
    )[:CHECKED_BYTES]  # fmt: skip
    return b"".join((head, checksum(head, payload).to_bytes(8, "little"), payload))


def singles_size(data: Buffer, header: Header, positions: Collection[int]) -> int:
    """The bytes that the singles at `positions` take together. It reads only columns, and unpacks nothing."""
    size = len(positions) * (HEADER_BYTES + columns_bytes(header.flags, 1))
    for name in _LENGTH_COLUMNS:
        lengths = column(data, header, name)
        if lengths is not None:
            size += sum(map(lengths.__getitem__, positions))
    return size


class BatchRemainder:
    """The messages that are left of one batch, in parts that can only be dropped whole."""

    def __init__(self, flags: int, codec: int) -> None:
        """`codec` is the strongest with which the batch may have been sent."""
        self._flags = flags
        self._codec = codec
        self._counts: list[int] = []
        self._blobs: tuple[list[bytes], ...] = ([], [], [])
        """The bodies, the keys and the headers, with one item for each part."""
        self._longest = [0, 0, 0]

    def add(self, data: Buffer, header: Header, ranges: list[tuple[int, int]]) -> None:
        """Add a part: the messages in these ascending ranges of positions in an unpacked batch."""
        self._counts.append(sum(stop - start for start, stop in ranges))
        cursor = blobs_start(header)
        for kind, name in enumerate(_LENGTH_COLUMNS):
            lengths = column(data, header, name)
            if lengths is None:
                continue
            pieces = []
            position = 0
            for start, stop in ranges:
                begin = cursor + sum(lengths[position:start])
                cursor = begin + sum(lengths[start:stop])
                pieces.append(data[begin:cursor])
                self._longest[kind] = max(self._longest[kind], *lengths[start:stop])
                position = stop
            cursor += sum(lengths[position:])
            self._blobs[kind].append(b"".join(pieces))

    @property
    def message_bytes(self) -> int:
        """The size of the bodies, keys and headers, before compression."""
        return sum(sum(map(len, blobs)) for blobs in self._blobs)

    @property
    def largest_single(self) -> int:
        """A bound on the size of any one message as a batch of its own."""
        return HEADER_BYTES + columns_bytes(self._flags, 1) + sum(self._longest)

    def size(self, first_part: int = 0) -> int:
        """The size of one batch with the parts from this one on. Raises: NotInstalled."""
        payload = b"".join([b"".join(blobs[first_part:]) for blobs in self._blobs])
        size = len(payload)
        for codec in CODECS.values():
            if NOT_COMPRESSED < codec <= self._codec:
                packed = len(compress(codec, payload))
                size = min(size, packed - packed // _COMPRESSION_MARGIN)
        return HEADER_BYTES + columns_bytes(self._flags, sum(self._counts[first_part:])) + size


def largest_single(data: Buffer, header: Header) -> int:
    """`BatchRemainder.largest_single` for all messages of a batch, which need not be unpacked."""
    longest = [max(column(data, header, name) or (0,)) for name in _LENGTH_COLUMNS]
    return HEADER_BYTES + columns_bytes(header.flags, 1) + sum(longest)
