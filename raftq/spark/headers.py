"""The headers of messages as a column of maps, and the markers of returned dead letters among them."""

from contextlib import suppress
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftq import batch
from raftq.batch.returned import MARKER, addressee_of
from raftq.errors import ProtocolError
from raftq.near_misses import header_text

HEADERS: Final = pa.map_(pa.string(), pa.string())


class Addressee(NamedTuple):
    """The only subscription that a returned letter is for, as long as it is in this queue."""

    queue: str
    subscription: str


def addressees(raw: pa.Array, times_us: np.ndarray) -> dict[int, Addressee]:
    """By row, for the messages with a marker that has their timestamp. No other headers are decoded."""
    found = {}
    for row in pc.indices_nonzero(pc.match_substring(raw, MARKER)).to_pylist():
        with suppress(ProtocolError):
            headers = batch.decode_headers(raw[row].as_py())
            queue, _, _ = str(headers.get(MARKER)).partition(" ")
            if subscription := addressee_of(headers, queue=queue, time_us=int(times_us[row])):
                found[row] = Addressee(queue, subscription)
    return found


def header_maps(raw: pa.Array) -> pa.Array:
    """CBOR headers as maps of strings. Equal headers are decoded once."""
    distinct = raw.dictionary_encode(null_encoding="encode")
    maps = [
        [(name, header_text(value)) for name, value in batch.decode_headers(encoded or b"").items()]
        for encoded in distinct.dictionary.to_numpy(zero_copy_only=False)
    ]
    return pa.array(maps, HEADERS).take(distinct.indices)
