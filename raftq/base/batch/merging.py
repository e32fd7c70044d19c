"""Merges a run of *singles*, which are batches of one message, into one ordinary batch.

Producers that send one message at a time fill a log with singles, and reading a batch costs a client dozens of
calls, whatever its size. A run is a series of singles with consecutive offsets. `format.py` has their layout.
A leader merges the singles of a response. It does not decompress for that, so a client merges what is left.

Rules:

1. Each single is verified first. The merged batch gets a new checksum, which would hide any damage.
2. A merged batch keeps what consumers and readers use: bodies, keys, headers, times, priorities and dedup hashes.
   It drops the producer, delays and expiries, so it is never stored or copied to another queue.
3. It takes its queue and partition from the singles, which must agree. Otherwise a client could not tell
   that an intact batch is another partition's.
4. A reader decides from a batch's timers whether a message with a dedup id can be a duplicate. So in a run, either
   all such messages have a delay or expiry, or none has. If they have, the merged batch's `delay` is 1.
5. Large singles are not merged, because copying them would cost more than it saves.
"""

from collections.abc import Iterable, Iterator
from itertools import repeat
from struct import Struct, pack
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from raftq.base.batch.builder import encode
from raftq.base.batch.codecs import CODECS, NOT_COMPRESSED, Decompressor
from raftq.base.batch.format import (
    ALL_FLAGS,
    CHECKED_BYTES,
    DEDUP,
    DUE,
    EXPIRE,
    HEADER_BYTES,
    HEADERS,
    KEYS,
    MAGIC,
    NO_DEDUP,
    Buffer,
    Header,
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
