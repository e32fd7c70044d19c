"""Decodes message headers in bulk for Spark: as a column of maps, and to find redriven dead letters.

A dead letter that returns to its queue has a marker header, which names the one subscription that it is for.
"""

from contextlib import suppress
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftq.base import batch
from raftq.base.batch.returned import addressee_of
from raftq.base.filters.near_misses import header_text
from raftq.base.limits import MAX_HEADERS_BYTES
from raftq.base.reserved_names import RETURNED_HEADER
from raftq.errors import ProtocolError

_UNSIGNED, _NEGATIVE, _BYTES, _TEXT, _MAP, _SIMPLE = 0, 1, 2, 3, 5, 7
_FALSE, _TRUE, _NULL = 0xF4, 0xF5, 0xF6
_ARGUMENT_BYTES: Final = np.array([0] * 24 + [1, 2, 4, 8] + [MAX_HEADERS_BYTES + 1] * 4)
"""By the low bits of an item's first byte. An indefinite length overruns any message."""

HEADERS: Final = pa.map_(pa.string(), pa.string())
_MANY: Final = 100
"""Fewer headers are decoded faster one by one."""


class _Items(NamedTuple):
    """CBOR items. `numbers` are their values or lengths, and `starts` are where their heads end."""

    firsts: np.ndarray
    numbers: np.ndarray
    starts: np.ndarray


def text_maps(raw: pa.Array) -> pa.Array | None:
    """Convert headers to maps of strings, as `header_text` does. Returns None if it cannot do so for all.

    It takes one step for each name and value, in all messages together. Whatever is malformed or rare is left to
    `raftq.base.batch.decode_headers`, which defines the format.
    """
    _, ends_buffer, data_buffer = raw.buffers()
    ends = np.frombuffer(ends_buffer, np.int32, len(raw) + 1, 4 * raw.offset).astype(np.int64)
    rows = np.flatnonzero(np.diff(ends))
    if not len(rows) or np.diff(ends).max() > MAX_HEADERS_BYTES:
        return None
    data = np.frombuffer(data_buffer, np.uint8)
    limits = ends[rows + 1]
    maps = _heads(data, ends[rows])
    if ((maps.firsts >> 5 != _MAP) | (maps.numbers < 0) | (maps.numbers > (limits - maps.starts) // 2)).any():
        return None
    pairs = np.zeros(len(raw) + 1, np.int64)
    pairs[rows + 1] = maps.numbers
    boundaries = pairs.cumsum()
    items = _items(data, maps.starts, limits, 2 * maps.numbers)
    if items is None or (items.firsts[::2] >> 5 != _TEXT).any():
        return None
    try:
        names = _texts(data_buffer, _Items(*(each[::2] for each in items)))
        values = _texts(data_buffer, _Items(*(each[1::2] for each in items)))
    except pa.ArrowInvalid:  # Bytes that are not UTF-8.
        return None
    named = np.arange(len(raw) + 1).repeat(pairs) * len(names) + names.dictionary_encode().indices.to_numpy()
    if (np.diff(np.sort(named, kind="stable")) == 0).any():
        return None
    return pa.MapArray.from_arrays(boundaries.astype(np.int32), names, values)


def _heads(data: np.ndarray, positions: np.ndarray) -> _Items:
    firsts = data.take(positions, mode="clip")
    widths = _ARGUMENT_BYTES[firsts & 31]
    numbers = np.where(widths, 0, firsts & 31).astype(np.int64)
    for byte in range(min(widths.max(), 8)):
        numbers = np.where(widths > byte, numbers << 8 | data.take(positions + 1 + byte, mode="clip"), numbers)
    return _Items(firsts, numbers, positions + 1 + widths)


def _items(data: np.ndarray, positions: np.ndarray, limits: np.ndarray, counts: np.ndarray) -> _Items | None:
    """Read `counts` scalars from each position. They must end at the limits."""
    items = _Items(*(np.empty(counts.sum(), kind) for kind in (np.uint8, np.int64, np.int64)))
    places, positions = counts.cumsum() - counts, positions.copy()
    rows = np.flatnonzero(counts)
    for step in range(counts.max()):
        rows = rows[counts[rows] > step]
        heads = _heads(data, positions[rows])
        majors = heads.firsts >> 5
        lengths = np.where((majors == _BYTES) | (majors == _TEXT), heads.numbers, 0)
        is_scalar = (majors <= _TEXT) | ((heads.firsts >= _FALSE) & (heads.firsts <= _NULL))
        if not (is_scalar & (heads.numbers >= 0) & (lengths <= limits[rows] - heads.starts)).all():
            return None
        positions[rows] = heads.starts + lengths
        for column, values in zip(items, heads, strict=True):
            column[places[rows] + step] = values
    return items if (positions == limits).all() else None


def _texts(data: pa.Buffer, items: _Items) -> pa.Array:
    majors = items.firsts >> 5
    is_string = (majors == _BYTES) | (majors == _TEXT)
    # To Arrow, the strings and the spaces between them are the values of one array.
    cuts = np.append(np.column_stack([items.starts, items.starts + items.numbers * is_string]), data.size)
    spans = pa.Array.from_buffers(pa.large_binary(), len(cuts) - 1, [None, pa.py_buffer(cuts), data])
    texts = spans.take(np.arange(0, len(spans), 2)).cast(pa.string())
    if (majors <= _NEGATIVE).any():
        numbers = np.where(majors == _UNSIGNED, items.numbers, -1 - items.numbers)
        texts = pc.if_else(majors <= _NEGATIVE, pa.array(numbers).cast(pa.string()), texts)
    if (majors == _SIMPLE).any():
        flags = pa.array(items.firsts == _TRUE, mask=items.firsts == _NULL)
        texts = pc.if_else(majors == _SIMPLE, flags.cast(pa.string()), texts)
    return texts


class Addressee(NamedTuple):
    """The only subscription that a redriven dead letter is for, as long as it is in this queue."""

    queue: str
    subscription: str


def addressees(raw: pa.Array, times_us: np.ndarray) -> dict[int, Addressee]:
    """Find the redriven dead letters, by row. A marker counts only if it has its message's timestamp.

    The headers of messages without a marker are not decoded.
    """
    found = {}
    for row in pc.indices_nonzero(pc.match_substring(raw, RETURNED_HEADER)).to_pylist():
        with suppress(ProtocolError):
            headers = batch.decode_headers(raw[row].as_py())
            queue, _, _ = str(headers.get(RETURNED_HEADER)).partition(" ")
            if subscription := addressee_of(headers, queue=queue, time_us=int(times_us[row])):
                found[row] = Addressee(queue, subscription)
    return found


def header_maps(raw: pa.Array) -> pa.Array:
    """Convert CBOR headers to maps of strings. Equal headers are decoded once."""
    distinct = raw.dictionary_encode(null_encoding="encode")
    if len(distinct.dictionary) >= _MANY and (in_bulk := text_maps(distinct.dictionary)) is not None:
        return in_bulk.take(distinct.indices)
    maps = [
        [(name, header_text(value)) for name, value in batch.decode_headers(encoded or b"").items()]
        for encoded in distinct.dictionary.to_numpy(zero_copy_only=False)
    ]
    return pa.array(maps, HEADERS).take(distinct.indices)
