"""Decodes many stored message batches at once into numpy and Arrow arrays, without Python work for each batch.

The data source's tables, the live source and the analysis use it. It reads the format of `raftq.base.batch`
directly, which already stores a batch column by column.
"""

from collections.abc import Sequence
from functools import cached_property
from operator import itemgetter
from typing import Final

import numpy as np
import pyarrow as pa
from xxhash import xxh3_64_intdigest

from raftq.base import batch
from raftq.base.batch import HEADER_BYTES, HEADERS, KEYS, TIMES, Buffer, Header
from raftq.base.limits import (
    DELAY_US_MAX,
    FORMAT_VERSION,
    KIB,
    MAX_BATCH_BYTES,
    MAX_BATCH_MESSAGES,
    TIMESTAMP_US_MAX,
)
from raftq.errors import ProtocolError

_HEADER: Final = np.dtype(list(zip(Header._fields, ["S4", *"BBHIIIIQIIQ", *"Q" * 8, *"IBQ"], strict=True)), align=True)
"""Times are unsigned here, so that a negative one exceeds its limit."""
assert _HEADER.itemsize == HEADER_BYTES
TIMESTAMP: Final = pa.timestamp("us", tz="UTC")
_MANY: Final = 32
_SMALL_BYTES: Final = 2 * KIB
"""For many batches below this mean size, one more copy of all costs less than slicing each."""


class BatchArrays:
    """A view of some batches, in any order. `headers` has a row for each, and the methods a value for each message.

    Only `are_plain` may be used before the headers are validated. Bodies, keys and message headers
    need decompressed batches.
    """

    def __init__(self, batches: Sequence[Buffer]) -> None:
        self._batches, count = batches, len(batches)
        self.sizes = np.fromiter(map(len, batches), np.int64, count)
        self._are_small = count >= _MANY and int(self.sizes.sum()) < _SMALL_BYTES * count
        at = np.full(count, HEADER_BYTES)
        if self._are_small and self.sizes.min() >= HEADER_BYTES:
            heads = self._gather(np.zeros_like(at), at)
        else:
            heads = b"".join([bytes(each[:HEADER_BYTES]).ljust(HEADER_BYTES) for each in batches])
        self.headers = np.frombuffer(heads, _HEADER)
        self.counts = self.headers["count"].astype(np.int64)
        self._firsts = self.counts.cumsum() - self.counts
        self._messages = int(self._firsts[-1] + self.counts[-1])
        self._flags = self.headers["flags"].copy()
        self._columns: dict[str, tuple[np.ndarray, np.ndarray]] = {}
        """Where each batch has a column, and its size there; only if some batch has it."""
        present = int(np.bitwise_or.reduce(self._flags))
        for name, (flag, width, _) in batch.COLUMNS.items():
            if present & flag == flag:
                sizes = self.counts * width * self._have(flag)
                self._columns[name] = at, sizes
                at = at + (sizes + 7 & -8)
        self._bodies_at = at
        self._keys_at = at + self.headers["body_bytes"]
        self._headers_at = self._keys_at + self.headers["key_bytes"]

    def are_plain(self) -> np.ndarray:
        """By batch, whether it is known to be uncompressed and to pass `verify_checksum`.

        That function is faster for large batches, so none of those is known.
        """
        batches, header = self._batches, self.headers
        if not self._are_small or header["codec"].all():
            return np.zeros(len(batches), bool)
        seeds = map(xxh3_64_intdigest, map(itemgetter(slice(batch.CHECKED_BYTES)), batches))
        sums = map(xxh3_64_intdigest, map(itemgetter(slice(HEADER_BYTES, None)), batches), seeds)
        earliest, latest = header["base_time"], header["max_time"]
        checks = [
            np.fromiter(sums, np.uint64, len(batches)) == header["checksum"],
            (header["magic"] == batch.MAGIC) & (header["version"] == FORMAT_VERSION),
            (header["codec"] == 0) & (self._flags <= batch.ALL_FLAGS),
            (self.counts >= 1) & (self.counts <= MAX_BATCH_MESSAGES),
            header["payload_bytes"] == self.sizes - HEADER_BYTES,
            (self._headers_at <= self.sizes) & (self.sizes <= MAX_BATCH_BYTES),
            (self._headers_at == self.sizes) | self._have(HEADERS),
            (header["key_bytes"] == 0) | self._have(KEYS),
            (earliest <= latest) & (latest <= TIMESTAMP_US_MAX),
            (earliest == latest) | self._have(TIMES),
            (header["delay"] <= DELAY_US_MAX) & (header["ttl"] <= DELAY_US_MAX),
            *(header[name] == 0 for name in ("min_due", "max_due", "min_expire", "max_expire")),
        ]
        return np.asarray(np.logical_and.reduce(checks))

    def spread(self, values: np.ndarray) -> np.ndarray:
        """Each batch's value, once for each of its messages."""
        return values.repeat(self.counts)

    def numbered(self, firsts: np.ndarray) -> np.ndarray:
        """Consecutive numbers, from each batch's first."""
        return np.asarray(self.spread(firsts - self._firsts) + np.arange(self._messages))

    def column(self, name: str, kind: str, field: str | None = None) -> np.ndarray:
        """A column as numpy type `kind`. A batch without it gives its header's `field`, or 0."""
        stored, total = np.frombuffer(self._stored(name), kind), self._messages
        if len(stored) == total:
            return stored
        values = self.spread(self.headers[field].astype(kind)) if field else np.zeros(total, kind)
        if len(stored):
            values[self.spread(self._have(batch.COLUMNS[name].flag))] = stored
        return values

    def bodies(self) -> pa.Array:
        return self._blobs("body_length", self._bodies_at)

    def keys(self) -> pa.Array:
        return self._blobs("key_length", self._keys_at)

    def raw_headers(self) -> pa.Array:
        return self._blobs("header_length", self._headers_at)

    def priorities(self) -> pa.Array:
        return fixed_array(self.column("priority", "u1", "priority").astype(np.int32), pa.int32())

    def due_times(self, log_times: np.ndarray) -> pa.Array:
        """When each message is due by its own `delay` or `deliver_at`, or null; see rule 7 of the batch format.

        `log_times` has a value for each message.
        """
        own = self.column("due", "<i8")
        due = np.where(own == 0, self.spread(self.headers["delay"].astype(np.int64)), own)
        is_delay = (due > 0) & (due <= DELAY_US_MAX)
        return optional_times(np.where(is_delay, due + log_times, due))

    def dedup_hashes(self) -> pa.Array:
        if not (data := self._stored("dedup_hash")):
            return self._nulls
        return binary_array(self.spread(self._have(batch.DEDUP) * len(batch.NO_DEDUP)), data)

    def _have(self, flag: int) -> np.ndarray:
        return np.asarray(self._flags & flag == flag)

    def _stored(self, name: str) -> Buffer:
        return self._gather(*self._columns[name]) if name in self._columns else b""

    def _blobs(self, name: str, starts: np.ndarray) -> pa.Array:
        """Slice out variable-length values. Sizes come from the column, so a wrong one cannot shift other batches."""
        if name not in self._columns:
            return self._nulls
        lengths = self.column(name, "<i4")
        sizes = np.add.reduceat(lengths.view("<u4").astype(np.int64), self._firsts)
        if (starts + sizes > self.sizes).any():
            raise ProtocolError(f"the column {name} of a batch claims more bytes than it has")
        data = self._gather(starts, sizes)
        return binary_array(lengths, data, empty_is_null=name != "body_length")

    @cached_property
    def _nulls(self) -> pa.Array:
        return pa.nulls(self._messages, pa.binary())

    @cached_property
    def _joined(self) -> tuple[pa.Buffer, np.ndarray]:
        return pa.py_buffer(b"".join(self._batches)), self.sizes.cumsum() - self.sizes

    def _gather(self, starts: np.ndarray, sizes: np.ndarray) -> Buffer:
        """One slice of each batch, joined."""
        if not self._are_small:
            slices = zip(self._batches, starts.tolist(), sizes.tolist(), strict=True)
            return b"".join([memoryview(data)[at : at + size] for data, at, size in slices])
        data, positions = self._joined
        # To Arrow, the slices and the spaces between them are the values of one array.
        cuts = (positions + starts).repeat(2)
        cuts[1::2] += sizes
        buffers = [None, pa.py_buffer(cuts), data]
        values = pa.Array.from_buffers(pa.large_binary(), len(cuts) - 1, buffers)
        taken = values.take(fixed_array(np.arange(0, len(cuts), 2, dtype=np.int64), pa.int64()))
        return memoryview(taken.buffers()[2] or b"")[: int(sizes.sum())]


def fixed_array(values: np.ndarray, kind: pa.DataType) -> pa.Array:
    return pa.Array.from_buffers(kind, len(values), [None, pa.py_buffer(values)])


def optional_times(values: np.ndarray) -> pa.Array:
    """Convert microseconds, of which 0 stands for null."""
    valid = pa.py_buffer(np.packbits(values != 0, bitorder="little"))
    return pa.Array.from_buffers(TIMESTAMP, len(values), [valid, pa.py_buffer(values)])


def binary_array(lengths: np.ndarray, data: Buffer, *, empty_is_null: bool = True) -> pa.Array:
    """The values of these lengths that lie back to back in `data`, without a copy."""
    ends = np.zeros(len(lengths) + 1, np.int32)
    np.cumsum(lengths, out=ends[1:])
    valid = pa.py_buffer(np.packbits(lengths > 0, bitorder="little")) if empty_is_null else None
    buffers = [valid, pa.py_buffer(ends), pa.py_buffer(data)]
    return pa.Array.from_buffers(pa.binary(), len(lengths), buffers)
