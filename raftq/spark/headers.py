"""The headers of messages as a column of maps."""

from typing import Final

import pyarrow as pa

from raftq import batch
from raftq.batch import HeaderValue

HEADERS: Final = pa.map_(pa.string(), pa.string())


def header_maps(raw: pa.Array) -> pa.Array:
    """CBOR headers as maps of strings. Equal headers are decoded once."""
    distinct = raw.dictionary_encode(null_encoding="encode")
    maps = [
        [(name, header_text(value)) for name, value in batch.decode_headers(encoded or b"").items()]
        for encoded in distinct.dictionary.to_numpy(zero_copy_only=False)
    ]
    return pa.array(maps, HEADERS).take(distinct.indices)


def header_text(value: HeaderValue) -> str | None:
    if isinstance(value, bytes):
        return value.decode("utf-8", "backslashreplace")
    if isinstance(value, bool):
        return "true" if value else "false"
    return None if value is None else str(value)
