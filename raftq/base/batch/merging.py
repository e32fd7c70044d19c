"""Merges a run of *singles*, which are batches of one message, into one ordinary batch for a response.

Producers that send one message at a time fill a log with singles, and reading a batch costs a client dozens of
calls, whatever its size. A run is a series of singles with consecutive offsets. `format.py` has their layout.

Rules:

1. The caller has verified each single. The merged batch gets a new checksum, which would hide any damage.
2. A merged batch keeps what consumers and readers use: bodies, keys, headers, times, priorities and dedup hashes.
   It drops the producer, delays and expiries, so it is never stored or copied to another queue.
3. It takes its queue and partition from the singles, which must agree. Otherwise a client could not tell
   that an intact batch is another partition's.
4. A reader decides from a batch's timers whether a message with a dedup id can be a duplicate. So a single
   that has both is not merged.
5. Compressed and large singles are not merged, because that would cost the leader more than it saves the client.
"""

from collections.abc import Sequence
from itertools import repeat
from struct import Struct, pack
from typing import Any, Final, NamedTuple

from raftq.base.batch.builder import encode
from raftq.base.batch.codecs import NOT_COMPRESSED
from raftq.base.batch.format import (
    ALL_FLAGS,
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
    column,
    columns_bytes,
    read_header,
)
from raftq.base.batch.headers import EncodedHeaders
from raftq.base.limits import FORMAT_VERSION, KIB

_SINGLE_BYTES_MAX: Final = 8 * KIB
_RUN_BYTES_MAX: Final = 64 * KIB
"""A run is short, because a client that holds one of its messages keeps the whole merged batch in memory."""

_SHAPE: Final = slice(12)
"""A header's magic, version, codec, flags and count."""
_FIELDS: Final = Struct(
    "<"
    "12s4x"  # The shape.
    "Q12x"  # The address: queue and partition.
    "I8x"  # body_bytes
    "q56x"  # base_time
    "I"  # key_bytes
    "B"  # priority
)
_DELAY_AND_TTL: Final = slice(64, 80)
_NO_TIMERS: Final = bytes(16)

_LAYOUTS: Final = {
    pack("<4sBBHI", MAGIC, FORMAT_VERSION, NOT_COMPRESSED, flags, 1): (
        HEADER_BYTES + columns_bytes(flags, 1),
        bool(flags & DEDUP),
    )
    for flags in range(ALL_FLAGS + 1)
    if not (flags & DEDUP and flags & (DUE | EXPIRE))
}
"""For each shape that can be merged: where its body starts, and whether a dedup hash ends there."""


class MergedRun(NamedTuple):
    """A merged batch, and the log time of each of its messages."""

    data: bytes
    log_times: list[int]


def merge_run(rows: Sequence[tuple[int, int, int, Buffer]], start: int) -> MergedRun | None:
    """Merge the run that begins at `rows[start]`. Return None unless it has at least two singles.

    A row is a stored batch: its partition, base offset, log time and bytes.
    The loop runs for every message that is read, so it calls no Python function.
    """
    _, first_offset, _, first = rows[start]
    if bytes(first[_SHAPE]) not in _LAYOUTS:
        return None
    bodies, times, log_times = [], [], []
    keys, headers, priorities, dedup_hashes = {}, {}, {}, {}  # By position, since most messages have none.
    known_shape, first_address, *_ = _FIELDS.unpack_from(first)
    body_start, has_dedup_hash = _LAYOUTS[known_shape]
    room = _RUN_BYTES_MAX
    for position in range(len(rows) - start):
        _, offset, log_time, data = rows[start + position]
        shape, address, body_bytes, time, key_bytes, priority = _FIELDS.unpack_from(data)
        size = len(data)
        room -= size
        if offset != first_offset + position or address != first_address or size > _SINGLE_BYTES_MAX or room < 0:
            break
        if shape != known_shape:
            if shape not in _LAYOUTS:
                break
            body_start, has_dedup_hash = _LAYOUTS[shape]
            known_shape = shape
        if has_dedup_hash:
            digest = bytes(data[body_start - len(NO_DEDUP) : body_start])
            if digest == NO_DEDUP or data[_DELAY_AND_TTL] != _NO_TIMERS:
                break  # Rule 4. A split batch leaves empty hashes, which a reader takes for dedup ids too.
            dedup_hashes[position] = digest
        body_stop = body_start + body_bytes
        key_stop = body_stop + key_bytes
        if key_bytes:
            keys[position] = data[body_stop:key_stop]
        if key_stop < size:
            headers[position] = data[key_stop:]
        if priority:
            priorities[position] = priority
        bodies.append(data[body_start:body_stop])
        times.append(time or log_time)  # A time of 0 means that the producer gave none.
        log_times.append(log_time)
    if len(bodies) < 2:
        return None
    header = read_header(first)
    count = len(bodies)
    merged = encode(
        bodies,
        queue=header.queue,
        partition=header.partition,
        keys=_filled(keys, count, b"") if keys else None,
        headers=EncodedHeaders(_filled(headers, count, b"")) if headers else None,
        times=times,
        priorities=_filled(priorities, count, 0) if priorities else None,
        dedup_hashes=_filled(dedup_hashes, count, NO_DEDUP) if dedup_hashes else None,
    )
    return MergedRun(merged, log_times)


def _filled(by_position: dict[int, Any], count: int, missing: object) -> list[Any]:
    if len(by_position) == count:
        return list(by_position.values())
    return list(map(by_position.get, range(count), repeat(missing)))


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
