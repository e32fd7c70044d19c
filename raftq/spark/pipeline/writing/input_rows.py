"""Converts the columns of a DataFrame to the content and the delivery options of messages, for the Spark sink.

The source gives headers twice: as text in `headers`, which a query may change, and typed in `raw_headers`.
`headers` decides what is written, and each value that is unchanged gets its type back.
"""

from collections.abc import Mapping
from typing import Any, Final

import pyarrow as pa
from pyspark.sql import types

from raftq.base.batch import HeaderValue, decode_headers, encode_headers
from raftq.base.filters.near_misses import header_text
from raftq.errors import InvalidArgument, ProtocolError
from raftq.spark.batch_arrays import TIMESTAMP

_BYTES: Final = (types.BinaryType, types.StringType, types.NullType)
_HEADER_VALUES: Final = (*_BYTES, types.IntegralType, types.BooleanType)


def input_columns(schema: types.StructType) -> dict[str, int]:
    """The positions of the columns that are written. Raises: InvalidArgument."""
    found: dict[str, int] = {}
    for position, column in enumerate(schema.fields):
        name = column.name.lower()
        if _is_written(name, column.dataType) and found.setdefault(name, position) != position:
            raise InvalidArgument(f"there are two columns named {name}; drop one")
    if "body" not in found:
        raise InvalidArgument(
            f"writing to a queue needs a column named body (key and headers are optional), but the "
            f"columns are {schema.names}"
        )
    return found


def _is_written(name: str, kind: types.DataType) -> bool:
    """Whether the sink uses a column. Raises InvalidArgument if it should, but the type is wrong."""
    match name:
        case "body" | "key" if not isinstance(kind, _BYTES):
            raise InvalidArgument(
                f"column {name} must be binary or string, not {kind.simpleString()}; "
                "convert it with cast() or to_json()"
            )
        case "headers" if not _is_headers(kind):
            raise InvalidArgument(
                "column headers must be a map from string to string, binary, integer or boolean, "
                f"not {kind.simpleString()}"
            )
        case "deliver_at" if not isinstance(kind, (types.TimestampType, types.NullType)):
            raise InvalidArgument(f"column deliver_at must be a timestamp, not {kind.simpleString()}; cast or drop it")
        case "priority":
            return isinstance(kind, types.IntegralType)
        case "raw_headers":
            return isinstance(kind, types.BinaryType)
    return name in {"body", "key", "headers", "deliver_at"}


def _is_headers(kind: types.DataType) -> bool:
    """A map, Kafka's array of (key, value) structs, or the source's `raw_headers`."""
    if isinstance(kind, types.MapType):
        key, value = kind.keyType, kind.valueType
    elif isinstance(kind, types.ArrayType) and isinstance(kind.elementType, types.StructType):
        if kind.elementType.names != ["key", "value"]:
            return False
        key, value = (each.dataType for each in kind.elementType)
    else:
        return isinstance(kind, (types.BinaryType, types.NullType))
    return isinstance(key, (types.StringType, types.NullType)) and isinstance(value, _HEADER_VALUES)


def messages_of(rows: pa.RecordBatch, columns: Mapping[str, int], *, has_text_headers: bool) -> pa.RecordBatch:
    """Return the rows with those columns of a block that a sender chooses. Raises: InvalidArgument."""
    given = {name: rows.column(position) for name, position in columns.items()}
    if given["body"].null_count:
        raise InvalidArgument("column body contains null; filter those rows or use coalesce()")
    nothing = pa.nulls(len(rows))
    headers = nothing.cast(pa.binary())
    if "headers" in given:
        headers = _raw_headers(given["headers"], given.get("raw_headers", nothing), as_text=has_text_headers)
    return pa.record_batch(
        {
            "key": given.get("key", nothing).cast(pa.binary()),
            "body": given["body"].cast(pa.binary()),
            "raw_headers": headers,
            "priority": given.get("priority", nothing).cast(pa.int64()).fill_null(0),
            "deliver_at": given.get("deliver_at", nothing).cast(TIMESTAMP),
        }
    )


def _raw_headers(headers: pa.Array, originals: pa.Array, *, as_text: bool) -> pa.Array:
    def encode(value: Any, original: bytes | None) -> bytes:
        found = _read(value)
        if as_text:
            return encode_headers({name: _as_text(each) for name, each in found.items()})
        typed = _read(original) if original else {}
        unchanged = {name: each for name, each in typed.items() if name in found and found[name] == header_text(each)}
        return encode_headers(found | unchanged)

    if pa.types.is_map(headers.type) and not len(headers.keys):
        return pa.nulls(len(headers), pa.binary())
    rows = zip(headers.to_pylist(), originals.to_pylist(), strict=True)
    return pa.array([encode(value, original) if value else None for value, original in rows], pa.binary())


def _read(value: Any) -> dict[str, HeaderValue]:
    if isinstance(value, bytes):
        try:
            return decode_headers(value)
        except ProtocolError as error:
            raise InvalidArgument(f"binary headers must come from the source's raw_headers: {error}") from error
    pairs = [each if isinstance(each, tuple) else tuple(each.values()) for each in value if each]
    found: dict[str, Any] = dict(pairs)
    if len(found) != len(pairs):
        raise InvalidArgument("a row has two headers of the same name")
    return found


def _as_text(value: HeaderValue) -> HeaderValue:
    """Convert a header's value. Bytes that are not UTF-8 stay as they are, so that nothing is lost."""
    if not isinstance(value, bytes):
        return header_text(value)
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value
