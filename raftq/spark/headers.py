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
from raftq.base.reserved_names import RETURNED_HEADER
from raftq.errors import ProtocolError
from raftq.spark.header_arrays import text_maps

HEADERS: Final = pa.map_(pa.string(), pa.string())
_MANY: Final = 100
"""Fewer headers are decoded faster one by one."""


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
