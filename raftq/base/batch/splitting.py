"""Encodes one message of a batch as a batch of its own, a *single*.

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

from collections.abc import Collection
from typing import Final

from raftq.base.batch.format import (
    ALL_FLAGS,
    CHECKED_BYTES,
    COLUMNS,
    HEADER_BYTES,
    HEADER_STRUCT,
    Buffer,
    Header,
    checksum,
    column,
    columns_bytes,
)

_SEQUENCE_MASK: Final = (1 << 64) - 1
_LENGTH_COLUMNS: Final = ("body_length", "key_length", "header_length")
_COLUMNS_BY_FLAGS: Final = tuple(
    tuple((name, layout.width) for name, layout in COLUMNS.items() if not layout.flag or layout.flag & flags)
    for flags in range(ALL_FLAGS + 1)
)
"""The name and width of each column that a batch with these flags has, in their order."""


def encode_single(data: Buffer, header: Header, position: int, *, body: bytes, key: bytes, headers: bytes) -> bytes:
    """Encode the single at `position` of an unpacked batch, given that message's parts."""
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
