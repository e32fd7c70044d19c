"""Serializes the analysis's Arrow tables as compact Parquet, for Spark's shuffles and for `--tables`.

Offsets and times rise in small steps, so they are stored as differences. Texts repeat, and get a dictionary.
"""

import io
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

_ZERO: Final = pa.scalar(0, pa.int64())


def encode(table: pa.Table, *, with_statistics: bool = False) -> bytes:
    """The table as a Parquet file. Statistics let a query skip a file, but would be much of a small one's bytes."""
    numbers = [field.name for field in table.schema if _is_whole_number(field.type)]
    sink = io.BytesIO()
    pq.write_table(
        table,
        sink,
        compression="zstd",
        use_dictionary=[name for name in table.column_names if name not in numbers],
        column_encoding=dict.fromkeys(numbers, "DELTA_BINARY_PACKED"),
        write_statistics=with_statistics,
    )
    return sink.getvalue()


def decode(data: bytes) -> pa.Table:
    return pq.ParquetFile(pa.BufferReader(data)).read(use_threads=False)


def pack(table: pa.Table) -> bytes:
    """Serialize a table into fewer bytes than `encode` does, in a form that only `unpack` can read.

    The times in a row are close together or equal, so each is stored relative to the one before it.
    """
    previous = _ZERO
    for place in _time_columns(table):
        times = table.column(place).cast(pa.int64())
        table = _with_times(table, place, pc.subtract(times, previous))
        previous = pc.coalesce(times, previous)
    return encode(table)


def unpack(data: bytes) -> pa.Table:
    table = decode(data)
    previous = _ZERO
    for place in _time_columns(table):
        times = pc.add(table.column(place).cast(pa.int64()), previous)
        table = _with_times(table, place, times)
        previous = pc.coalesce(times, previous)
    return table


def _time_columns(table: pa.Table) -> list[int]:
    return [place for place, kind in enumerate(table.schema.types) if pa.types.is_timestamp(kind)]


def _with_times(table: pa.Table, place: int, times: pa.ChunkedArray) -> pa.Table:
    field = table.field(place)
    return table.set_column(place, field, times.cast(field.type))


def _is_whole_number(kind: pa.DataType) -> bool:
    return bool(pa.types.is_integer(kind) or pa.types.is_timestamp(kind))
