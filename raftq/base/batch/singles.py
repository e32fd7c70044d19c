"""Verifies and decodes a run of *singles*, which are batches of one message, in one loop.

Producers that send one message at a time fill a log with singles. Reading a batch through `Batch` costs
several objects and dozens of calls, whatever its size. This fast path avoids both. A run is a series
of singles with consecutive offsets in one partition. `format.py` has the layout of a batch.

The loop in `read_singles` runs for every message that is read, so it is dense, and calls no helpers.

Rules:

1. A run accepts only what `Batch` accepts, and raises nothing. It ends before any other batch, and
   `Batch` then reads that one or says what is wrong with it. So each check here mirrors one in
   `format.py`, and may be stricter, but never looser: a reader would get a damaged message.
2. A message keeps its run in memory. So a run is short, and its bodies are returned separately.
3. The sizes in a header must agree with the columns and with the batch's length. Otherwise the slices
   for the body, the key and the headers would take the wrong bytes.
4. Neighbours mostly have equal timers (the header's delay and expiry fields), so a run remembers the last
   valid ones, and verifies only others. It does not remember those of a single with a rare column. They may
   be that column's minimum and maximum, which would be invalid in a single without it.
"""

from array import array
from collections.abc import Callable, Sequence
from itertools import product
from struct import Struct, pack
from struct import error as struct_error
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from raftq.base.batch.codecs import CODECS, decompress
from raftq.base.batch.format import (
    ALL_FLAGS,
    CHECKED_BYTES,
    DEDUP,
    HEADER_BYTES,
    HEADERS,
    KEYS,
    MAGIC,
    Buffer,
    columns_bytes,
    verify,
)
from raftq.base.limits import FORMAT_VERSION, KIB, MAX_HEADERS_BYTES, MAX_KEY_BYTES, TIMESTAMP_MICROS_MAX
from raftq.errors import RaftqError

Row = tuple[int, int, int, Buffer]
"""A stored batch: its partition, base offset, log time and bytes.

It is a plain tuple, because a named one would add a call for every message.
"""

_RUN_MESSAGES: Final = 128
_RUN_BYTES: Final = 2 * KIB
"""A run ends before its keys and headers take more memory than this (rule 2).

Its first single is taken in any case, so that messages with large headers still use this path.
"""
_OBJECT_BYTES: Final = 48
"""A message with a key or headers counts this much more, for the objects that hold them."""
_SINGLE_BYTES: Final = MAX_HEADERS_BYTES
"""The largest single, uncompressed. Larger ones are left to `Batch`, which makes one copy fewer of their bytes.

It must not be higher: the loop has no other check that a message's headers are within their limit.
"""

_COUNT_LOW_BYTE: Final = 8
_FIELDS: Final = Struct(
    "<"
    "12s"  # The shape: magic, version, codec, flags and count.
    "I"  # payload_bytes
    "Q"  # The address: the queue in the low half, and the partition in the high half.
    "12x"  # producer and epoch
    "I"  # body_bytes
    "8x"  # sequence
    "QQ"  # base_time and max_time. They are read as unsigned, so that a negative one is too large.
    "48s"  # The timers: delay, ttl, min_due, max_due, min_expire and max_expire.
    "I"  # key_bytes
    "4x"  # priority and padding
    "Q"  # checksum
    "I"  # The only value of the first column, body_length.
)
_NO_TIMERS: Final = bytes(48)
"""The timers of a single without any delay or expiry, which are always valid."""
# The header (128 bytes) and the padded body_length (8) are skipped. The next column is key_length, or
# without a key header_length. With both, padding (4) and the key_hash (8) lie between them.
_ONE_LENGTH: Final = Struct("<136xI")
_BOTH_LENGTHS: Final = Struct("<136xI12xI")
_CHECKED_FLAGS: Final = KEYS | HEADERS | DEDUP
"""Other columns are rare in a single, and are left to `verify`."""
_HEAD: Final = slice(0, CHECKED_BYTES)
_PAYLOAD: Final = slice(HEADER_BYTES, None)


class _SingleLayout(msgspec.Struct, frozen=True, gc=False):
    """What follows from a single's shape."""

    codec: int
    has_key: bool
    has_headers: bool
    has_rare_columns: bool
    body_start: int


_LAYOUTS: Final = {
    pack("<4sBBHI", MAGIC, FORMAT_VERSION, codec, flags, 1): _SingleLayout(
        codec=codec,
        has_key=bool(flags & KEYS),
        has_headers=bool(flags & HEADERS),
        has_rare_columns=bool(flags & ~_CHECKED_FLAGS),
        body_start=HEADER_BYTES + columns_bytes(flags, 1),
    )
    for codec, flags in product(CODECS.values(), range(ALL_FLAGS + 1))
}
"""Every valid shape of a single, so one lookup checks magic, version, codec, flags and count."""


class SinglesRun(msgspec.Struct, eq=False, gc=False):
    """A run without its bodies. Every field is indexed by a message's position in the run."""

    times: Sequence[int]
    """The producer's time, or else the log time."""
    log_times: Sequence[int]
    sizes: Sequence[int]
    """The bytes of each batch, uncompressed."""
    keys: dict[int, bytes]
    headers: dict[int, bytes]


def read_singles(
    rows: Sequence[Row], start: int, queue: int, expand: Callable[[int, bytes, int], bytes] = decompress
) -> tuple[SinglesRun, list[bytes]] | None:
    """Return the run that begins at `rows[start]`, and its bodies; None if that is no single of `queue`."""
    partition, first_offset, _, data = rows[start]
    if not HEADER_BYTES < len(data) <= _SINGLE_BYTES or data[_COUNT_LOW_BYTE] != 1:
        return None  # Most other batches are turned away here, before anything is allocated.
    bodies, times, log_times, sizes, keys, headers = [], [], [], [], {}, {}
    own_address = queue | partition << 32
    known_shape = None
    valid_timers = _NO_TIMERS
    budget = _RUN_BYTES
    offset = first_offset
    try:
        for row_partition, base_offset, log_time, data in rows[start : start + _RUN_MESSAGES]:
            size = len(data)
            if size > _SINGLE_BYTES or base_offset != offset or row_partition != partition:
                break
            (
                shape, payload_bytes, address, body_bytes, time, max_time, timers, key_bytes,
                checksum, body_length,
            ) = _FIELDS.unpack_from(data)  # fmt: skip
            if shape != known_shape:  # Otherwise the previous single's layout still applies.
                layout = _LAYOUTS[shape]
                body_start = layout.body_start
                known_shape = shape
            if type(data) is not bytes:
                data = bytes(data)  # A slice of a view would keep the whole response in memory.
            if (
                xxh3_64_intdigest(data[_PAYLOAD], xxh3_64_intdigest(data[_HEAD])) != checksum
                or address != own_address  # An intact batch may be another partition's.
                or payload_bytes + HEADER_BYTES != size or body_length != body_bytes  # Rule 3.
                or time != max_time or time > TIMESTAMP_MICROS_MAX  # One message has one time.
            ):  # fmt: skip
                break
            if layout.has_rare_columns or timers != valid_timers:  # See rule 4.
                verify(data)
                valid_timers = _NO_TIMERS if layout.has_rare_columns else timers
            key_start = body_start + body_bytes
            full_size = key_start  # This becomes the batch's uncompressed size.
            key_length = header_length = 0
            if layout.has_key or layout.has_headers:
                if not layout.has_headers:
                    (key_length,) = _ONE_LENGTH.unpack_from(data)
                elif not layout.has_key:
                    (header_length,) = _ONE_LENGTH.unpack_from(data)
                else:
                    key_length, header_length = _BOTH_LENGTHS.unpack_from(data)
                full_size += key_length + header_length
                budget -= key_length + header_length + _OBJECT_BYTES
                if key_length > MAX_KEY_BYTES or (budget < 0 and offset > first_offset):
                    break
            if key_bytes != key_length:  # See rule 3.
                break
            if layout.codec:
                # Compression must have saved space, and a small batch must not expand without limit.
                if size <= body_start or size >= full_size or full_size > _SINGLE_BYTES:
                    break
                expanded = expand(layout.codec, data[body_start:], full_size - body_start)
                data = data[:body_start] + expanded
            elif size != full_size:
                break
            if key_bytes:
                keys[offset - first_offset] = data[key_start : key_start + key_bytes]
            if layout.has_headers:
                headers[offset - first_offset] = data[key_start + key_bytes :]
            bodies.append(data[body_start:key_start])
            times.append(time or log_time)  # A time of 0 means that the producer gave none.
            log_times.append(log_time)
            sizes.append(full_size)
            offset += 1
    except KeyError, struct_error, RaftqError:
        pass  # Rule 1: an unknown shape, too few bytes, or an invalid batch.
    if not bodies:
        return None
    run = SinglesRun(array("q", times), array("q", log_times), array("I", sizes), keys, headers)
    return run, bodies


def verify_singles(rows: Sequence[Row], start: int, queue: int) -> int:
    """Return the length of the run that begins at `rows[start]`.

    Like `verify`, it does not decompress: the checksum covers the compressed bytes.
    """
    result = read_singles(rows, start, queue, _skip_decompression)
    if result is None:
        return 0
    _run, bodies = result
    return len(bodies)


def _skip_decompression(_codec: int, _compressed: bytes, _size: int) -> bytes:
    return b""
