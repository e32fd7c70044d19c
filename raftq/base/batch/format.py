"""Defines and validates the batch format, which is the same on the wire, on disk and in Spark.

    0               4       5       6       8               12              16
    +---------------+-------+-------+-------+---------------+---------------+
    | magic "rqba"  |version| codec | flags | count         | payload_bytes |
    | 4 bytes       | u8    | u8    | u16   | u32           | u32           |
    +---------------+-------+-------+-------+---------------+---------------+
 16 | queue         | partition             | producer                      |
    | u32           | u32                   | u64                           |
    +---------------+-----------------------+-------------------------------+
 32 | epoch         | body_bytes            | sequence                      |
    | u32           | u32                   | u64                           |
    +---------------+-----------------------+-------------------------------+
 48 | base_time  i64 us                     | max_time  i64 us              |
 64 | delay      i64 us                     | ttl       i64 us              |
 80 | min_due    i64 us                     | max_due   i64 us              |
 96 | min_expire i64 us                     | max_expire i64 us             |
    +---------------+-------+---------------+-------------------------------+
112 | key_bytes     |priorit| 3 zero bytes  | checksum                      |
    | u32           | u8    |               | u64                           |
    +---------------+-------+---------------+-------------------------------+
128 | columns, in this order; each has count values, is present if flagged, |
    | and is padded with zeros to a multiple of 8 bytes:                    |
    |   body_length   u32   always                                          |
    |   key_length    u32   KEYS         0: the message has no key          |
    |   key_hash      u64   KEYS         xxh3-64 of the key; 0: no key      |
    |   header_length u32   HEADERS      0: the message has no headers      |
    |   time          i64   TIMES        producer time                      |
    |   due           i64   DUE          not before (rule 7); 0: by `delay` |
    |   expire        i64   EXPIRE       not after (rule 7); 0: by `ttl`    |
    |   priority      u8    PRIORITIES                                      |
    |   dedup_hash    16 B  DEDUP        xxh3-128 digest; zeros: none       |
    +-----------------------------------------------------------------------+
    | all bodies (body_bytes) | all keys (key_bytes) | all headers (rest)   |
    +-----------------------------------------------------------------------+

Little-endian. `payload_bytes` counts everything after the header. `body_bytes` and `key_bytes` let
a reader find the keys without summing the body lengths. Columns hold lengths, not end positions,
which encodes and decodes faster. Every column is 8-byte aligned, so it can be mapped in place.

    checksum = xxh3_64(payload, seed = xxh3_64(the first 120 bytes))

Rule 1. Lengths and counts are checked against the available bytes before use.
Rule 2. The checksum covers queue and partition, so a batch cannot end up in another queue.
Rule 3. If a column is absent, the header's field applies to all messages. If it is present,
        base_time, max_time, min_due and so on are its bounds (a minimum ignores zeros), and
        `priority` is its maximum. The state machine can therefore often decide from the header.
Rule 4. `Corrupted` means that the bytes changed after they were written; `ProtocolError` means that
        the writer wrote an invalid batch.
Rule 5. A codec (`codecs.py`) leaves the columns as they are, and compresses bodies, keys and headers
        as one block. `payload_bytes` and the checksum describe the stored bytes; `body_bytes`,
        `key_bytes` and all lengths describe the uncompressed ones. Brokers can thus count and select
        messages without decompressing, and the uncompressed size (`unpacked_bytes`) is known in
        advance. It must exceed the stored size, and is limited like that of any batch.
Rule 6. Brokers may be unable to cut messages out of a compressed batch, so its payload has at most
        MAX_COMPRESSED_BYTES and always fits in one response.
Rule 7. A `due` or `expire` value up to DELAY_US_MAX is relative to when the batch was logged, and a
        larger one is a timestamp (`absolute_time`). So one batch can hold different delays.

`headers.py` specifies the messages' headers.
"""

import sys
from array import array
from collections.abc import Sequence
from hashlib import blake2b
from struct import Struct, calcsize
from typing import Final, Literal, NamedTuple

from xxhash import xxh3_64_intdigest, xxh3_128_digest

from raftq.base.batch.codecs import CODECS, NOT_COMPRESSED
from raftq.base.ids import PartitionNumber, ProducerId, QueueId
from raftq.base.limits import (
    DELAY_US_MAX,
    FORMAT_VERSION,
    MAX_BATCH_BYTES,
    MAX_BATCH_MESSAGES,
    MAX_COMPRESSED_BYTES,
    MAX_HEADERS_BYTES,
    MAX_KEY_BYTES,
    TIMESTAMP_US_MAX,
)
from raftq.errors import Corrupted, ProtocolError, UnsupportedVersion

assert sys.byteorder == "little", "columns are read in place, which needs a little-endian CPU"
assert array("I").itemsize == 4
assert array("Q").itemsize == 8

Buffer = bytes | bytearray | memoryview

MAGIC: Final = b"rqba"
KEYS: Final = 1  # The lowest flag, so `flags > KEYS` means that another one is set.
HEADERS: Final = 2
TIMES: Final = 4
DUE: Final = 8
EXPIRE: Final = 16
PRIORITIES: Final = 32
DEDUP: Final = 64
ALL_FLAGS: Final = 127

ALWAYS_REPEATED: Final = b"\xff" * 16
"""From feature level 2, a message with this dedup hash is always discarded as a duplicate."""
KEEPS_AGE: Final = DELAY_US_MAX - 1
"""As a batch's ttl: a queue with SQS semantics counts each message's retention from its `due` time."""
NO_DEDUP: Final = bytes(16)
HEADER_STRUCT: Final = Struct("<4s B B H I I I I Q I I Q q q q q q q q q I B 3x Q")
HEADER_BYTES: Final = HEADER_STRUCT.size
assert HEADER_BYTES == 128
CHECKED_BYTES: Final = HEADER_BYTES - 8
CODEC_AT: Final = 5
FLAGS_AT: Final = 6
_LENGTH: Final = Struct("<I")
_COPIED_BYTES: Final = 1_024
"""Up to this size, a copy costs less than a memoryview."""


class _ColumnLayout(NamedTuple):
    """A column's layout. `flag` 0 means always present; `code` is its struct and array type code."""

    flag: int
    width: int
    code: Literal["B", "I", "Q", "q"]


COLUMNS: Final = {
    "body_length": _ColumnLayout(0, 4, "I"),
    "key_length": _ColumnLayout(KEYS, 4, "I"),
    "key_hash": _ColumnLayout(KEYS, 8, "Q"),
    "header_length": _ColumnLayout(HEADERS, 4, "I"),
    "time": _ColumnLayout(TIMES, 8, "q"),
    "due": _ColumnLayout(DUE, 8, "q"),
    "expire": _ColumnLayout(EXPIRE, 8, "q"),
    "priority": _ColumnLayout(PRIORITIES, 1, "B"),
    "dedup_hash": _ColumnLayout(DEDUP, 16, "B"),
}


def _present(flags: int) -> list[_ColumnLayout]:
    return [column for column in COLUMNS.values() if not column.flag or column.flag & flags]


# For each combination of flags: the number of 4-byte columns, the bytes per message in wider ones,
# and the number of 1-byte columns. With it, `columns_bytes` needs no loop.
_SHAPES: Final = tuple(
    (
        sum(column.width == 4 for column in _present(flags)),
        sum(column.width for column in _present(flags) if column.width >= 8),
        sum(column.width == 1 for column in _present(flags)),
    )
    for flags in range(ALL_FLAGS + 1)
)


def columns_bytes(flags: int, count: int) -> int:
    """The size of a payload's columns; the rest is bodies, keys and headers."""
    narrow, wide, single = _SHAPES[flags]
    return narrow * (4 * count + 7 & -8) + wide * count + single * (count + 7 & -8)


def key_hash(key: bytes) -> int:
    """A key's value in the `key_hash` column, which also selects its partition."""
    return xxh3_64_intdigest(key)


def key_digest(key: bytes) -> bytes:
    """Names a deleted key without storing it again. Unlike with `key_hash`, nobody can craft a collision."""
    return blake2b(key, digest_size=16).digest()


def dedup_hash(identifier: bytes) -> bytes:
    """A dedup id's 16-byte value in the `dedup_hash` column."""
    return xxh3_128_digest(identifier)


def checksum(head: Buffer, payload: Buffer) -> int:
    """Hash the header up to its checksum field, and then the payload."""
    return xxh3_64_intdigest(payload, xxh3_64_intdigest(head))


class Header(NamedTuple):
    """The fixed part of a batch. Times and durations are microseconds; 0 means "none"."""

    magic: bytes
    version: int
    codec: int
    flags: int
    count: int  # type: ignore[assignment]  # Shadows the unused tuple.count.
    payload_bytes: int
    queue: QueueId
    partition: PartitionNumber
    producer: ProducerId
    epoch: int
    body_bytes: int
    sequence: int
    base_time: int
    max_time: int
    delay: int
    ttl: int
    min_due: int
    max_due: int
    min_expire: int
    max_expire: int
    key_bytes: int
    priority: int
    checksum: int


def header_struct(*names: str) -> Struct:
    """A struct that unpacks only these fields of `Header`, without checks. Name them in the header's order."""
    assert names == tuple(filter(names.__contains__, Header._fields)), names
    fields = iter(Header._fields)
    layout = "<"
    for code in HEADER_STRUCT.format.removeprefix("<").split():
        is_wanted = not code.endswith("x") and next(fields) in names
        layout += code if is_wanted else f"{calcsize('<' + code)}x"
    return Struct(layout)


_IDENTITY: Final = header_struct("count", "queue", "producer", "epoch", "sequence", "base_time", "max_time", "checksum")


# The queue state machine calls `read_header` and may store its errors, so do not reword them.
def _check_frame(header: Header, size: int) -> None:
    """Check the magic and version, and that the header describes a batch of `size` bytes."""
    if header.magic != MAGIC:
        raise Corrupted(f"a batch begins with {MAGIC!r}, not {header.magic!r}")
    if header.version != FORMAT_VERSION:
        raise UnsupportedVersion(f"batch format {header.version} is not known, only {FORMAT_VERSION}; upgrade raftq")
    if header.payload_bytes != size - HEADER_BYTES:
        raise Corrupted(f"a batch claims {header.payload_bytes} bytes of payload, {size - HEADER_BYTES} are there")


def _check_fields(header: Header) -> None:
    count, flags = header.count, header.flags
    if not 1 <= count <= MAX_BATCH_MESSAGES:
        raise ProtocolError(f"a batch has 1 to {MAX_BATCH_MESSAGES} messages, not {count}")
    if header.payload_bytes > MAX_BATCH_BYTES:
        raise ProtocolError(f"a batch has at most {MAX_BATCH_BYTES} bytes of payload")
    if flags > ALL_FLAGS:
        raise ProtocolError(f"a batch has unknown column flags 0x{flags & ~ALL_FLAGS:x}")
    stored = header.payload_bytes - columns_bytes(flags, count)
    if header.codec == NOT_COMPRESSED:
        rest = stored - header.body_bytes - header.key_bytes
        adds_up = rest >= 0 and (not rest or flags & HEADERS)
    elif header.codec in CODECS.values():
        adds_up = stored > 0 and header.payload_bytes <= MAX_COMPRESSED_BYTES
    else:
        raise UnsupportedVersion(f"a batch has the unknown codec {header.codec}; upgrade raftq")
    if not adds_up or (header.key_bytes and not flags & KEYS):
        raise ProtocolError(
            f"a batch of {count} messages does not add up: {header.payload_bytes} bytes of payload, "
            f"{header.body_bytes} of bodies, {header.key_bytes} of keys, column flags 0x{flags:x}"
        )
    if not (
        0 <= header.delay <= DELAY_US_MAX
        and 0 <= header.ttl <= DELAY_US_MAX
        and 0 <= header.base_time <= header.max_time <= TIMESTAMP_US_MAX
        and 0 <= header.min_due <= header.max_due <= TIMESTAMP_US_MAX
        and 0 <= header.min_expire <= header.max_expire <= TIMESTAMP_US_MAX
        and (not header.max_due or flags & DUE)
        and (not header.max_expire or flags & EXPIRE)
        and (header.base_time == header.max_time or flags & TIMES)
    ):
        raise ProtocolError("a batch has times outside their range, or bounds without their column")


def read_header(data: Buffer) -> Header:
    """Parse and validate the header of the batch `data`. Cheap: the checksum is not verified.

    Raises: Corrupted, ProtocolError, UnsupportedVersion.
    """
    size = len(data)
    if size < HEADER_BYTES:
        raise Corrupted(f"a batch has at least {HEADER_BYTES} bytes, this one {size}")
    fields = HEADER_STRUCT.unpack_from(data)
    header = tuple.__new__(Header, fields)  # Equivalent to `_make`, but saves a Python call.
    (
        magic, version, codec, flags, count, payload_bytes, _, _, _, _, body_bytes, _, base_time,
        max_time, delay, ttl, min_due, max_due, min_expire, max_expire, key_bytes, _, _,
    ) = fields  # fmt: skip
    # This runs several times per batch. Most batches have only bodies, keys and a single time, and
    # for them the full validation reduces to these checks.
    if (
        codec or flags > KEYS or min_due or max_due or min_expire or max_expire
        or (delay and not 0 < delay <= DELAY_US_MAX)
        or (ttl and not 0 < ttl <= DELAY_US_MAX)
        or magic != MAGIC
        or version != FORMAT_VERSION
        or payload_bytes != size - HEADER_BYTES
        or payload_bytes - body_bytes
        != (columns_bytes(flags, count) + key_bytes if flags else 4 * count + 7 & -8)
        or (key_bytes and not flags)
        or payload_bytes > MAX_BATCH_BYTES
        or not 1 <= count <= MAX_BATCH_MESSAGES
        or not 0 <= base_time == max_time <= TIMESTAMP_US_MAX
    ):  # fmt: skip
        _check_frame(header, size)
        _check_fields(header)
    return header


def verify_checksum(data: Buffer) -> Header:
    """`read_header`, plus the checksum. Use it if the writer is trusted.

    Raises: Corrupted, ProtocolError, UnsupportedVersion.
    """
    try:
        header = read_header(data)
    except ProtocolError, UnsupportedVersion:
        # An invalid header is the writer's fault only if the checksum matches.
        header = Header._make(HEADER_STRUCT.unpack_from(data))
        _check_frame(header, len(data))
        _compare_checksum(data, header)
        raise
    _compare_checksum(data, header)
    return header


def _compare_checksum(data: Buffer, header: Header) -> None:
    if len(data) > _COPIED_BYTES:
        data = memoryview(data)
    seed = xxh3_64_intdigest(data[:CHECKED_BYTES])
    if xxh3_64_intdigest(data[HEADER_BYTES:], seed) != header.checksum:
        raise Corrupted(f"a batch for queue {header.queue}, partition {header.partition} fails its checksum")


def verify(data: Buffer, header: Header | None = None) -> Header:
    """`verify_checksum`, plus a check of the columns against the header. Use it on untrusted input.

    It makes one pass over each column, or none for a plain batch of equal-sized bodies. Pass the
    result of an earlier `read_header` as `header` to avoid validating it twice.

    Raises: Corrupted, ProtocolError, UnsupportedVersion.
    """
    if header is None:
        header = verify_checksum(data)
    else:
        _compare_checksum(data, header)
    count, flags = header.count, header.flags
    if count == 1:
        is_valid = _LENGTH.unpack_from(data, HEADER_BYTES)[0] == header.body_bytes
    else:
        column_bytes = bytes(memoryview(data)[HEADER_BYTES : HEADER_BYTES + 4 * count])
        lengths = memoryview(column_bytes).cast("I")
        if column_bytes[4:] == column_bytes[:-4]:
            is_valid = lengths[0] * count == header.body_bytes
        else:
            is_valid = sum(lengths) == header.body_bytes
    if flags and is_valid:
        is_valid = _optional_columns_agree(memoryview(data), header)
    if not is_valid:
        raise ProtocolError(
            f"a batch for queue {header.queue}, partition {header.partition} has columns that disagree with its header"
        )
    if header.codec != NOT_COMPRESSED:
        unpacked_bytes(data, header)  # Raises if the uncompressed size is invalid.
    return header


def _optional_columns_agree(view: memoryview, header: Header) -> bool:
    """Check the optional columns. Absent ones cost nothing, as single keyed messages are common."""
    flags = header.flags
    if flags & KEYS:
        lengths = column(view, header, "key_length") or ()
        if sum(lengths) != header.key_bytes or max(lengths) > MAX_KEY_BYTES:
            return False
    if flags & HEADERS:
        lengths = column(view, header, "header_length") or ()
        rest = unpacked_bytes(view, header) - blobs_start(header) - header.body_bytes - header.key_bytes
        if sum(lengths) != rest or max(lengths) > MAX_HEADERS_BYTES:
            return False
    if flags & TIMES:
        times = column(view, header, "time") or ()
        if (min(times), max(times)) != (header.base_time, header.max_time):
            return False
    if flags & (DUE | EXPIRE):
        for name, bounds in (
            ("due", (header.min_due, header.max_due)),
            ("expire", (header.min_expire, header.max_expire)),
        ):
            values = column(view, header, name)
            if values is not None and _bounds(values) != bounds:
                return False
    priorities = column(view, header, "priority") if flags & PRIORITIES else None
    return priorities is None or max(priorities) == header.priority


def _bounds(values: Sequence[int]) -> tuple[int, int]:
    return min(filter(None, values), default=0), max(values)


def read_identity(data: Buffer) -> tuple[int, QueueId, ProducerId, int, int, int, int, int]:
    """The fields that tell a valid batch from others, for less than `read_header` costs.

    They are `count`, `queue`, `producer`, `epoch`, `sequence`, `base_time`, `max_time` and `checksum`.
    """
    return _IDENTITY.unpack_from(data)


def with_queue(data: Buffer, queue: int) -> bytes:
    """A verified batch with another queue id, and the checksum that follows from it."""
    view = memoryview(data)
    head = b"".join((view[:16], queue.to_bytes(4, "little"), view[20:CHECKED_BYTES]))
    payload = view[HEADER_BYTES:]
    return b"".join((head, checksum(head, payload).to_bytes(8, "little"), payload))


def blobs_start(header: Header) -> int:
    """The position of the bodies, compressed or not; keys and headers follow."""
    return HEADER_BYTES + columns_bytes(header.flags, header.count)


def unpacked_bytes(data: Buffer, header: Header | None = None) -> int:
    """A batch's uncompressed size. For an uncompressed batch this costs almost nothing.

    Raises: ProtocolError if that size exceeds the limit, or does not exceed the compressed size.
    """
    if data[CODEC_AT] == NOT_COMPRESSED:
        return len(data)
    header = header or read_header(data)
    size = blobs_start(header) + header.body_bytes + header.key_bytes
    size += sum(column(data, header, "header_length") or ())
    if not len(data) < size <= HEADER_BYTES + MAX_BATCH_BYTES:
        raise ProtocolError(
            f"a compressed batch of {len(data)} bytes claims to become {size}; it must become "
            f"longer, and has at most {MAX_BATCH_BYTES} bytes of payload then"
        )
    return size


def absolute_time(value: int, log_time: int) -> int:
    """The timestamp for a `due` or `expire` value (rule 7); 0 stays 0, meaning none."""
    return log_time + value if 0 < value <= DELAY_US_MAX else value


def column(data: Buffer, header: Header, name: str) -> memoryview | None:
    """A view of one column, without copying; None if the batch lacks it.

    `dedup_hash` is 16 bytes per message; the others are integers.
    """
    flag, width, code = COLUMNS[name]
    position, flags, count = HEADER_BYTES, header.flags, header.count
    if flag:
        if not flag & flags:
            return None
        position += columns_bytes(flags & flag - 1, count)  # Those with lower flags come first.
        if name == "key_hash":
            position += 4 * count + 7 & -8
    values = memoryview(data)[position : position + width * count]
    return values if code == "B" else values.cast(code)
