"""Provides `Dataset`, the map-reduce layer on which audits and analyses run, with Spark or in this process.

Spark never sees single messages, which would be slow. It sees each value, such as an Arrow table or a block of
a `shuffle`, as one row of bytes. Only the DataFrame API is used, which Spark Connect has too.

Every step keeps its lineage, so Spark computes again what a lost executor stored. The functions must therefore
give the same values each time.
"""

import copyreg
import io
import pickle
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import count, groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from raftq.base.limits import MIB
from raftq.spark.task_errors import task_errors

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

_ROUTED_PARTS: Final = 3
_PRIME: Final = 1_000_003
_WORD: Final = 1 << 32

Keyed = Iterable[tuple[Any, Any]]
"""Values, each after the key by which it is selected, grouped and sorted: a number, or a tuple of several."""
Step = Callable[[Keyed], Keyed]
type _Rows = "DataFrame | list[tuple[Any, Any]]"

_COLUMNS: Final = "key array<bigint>, route bigint, value binary"
_SCHEMA: Final = pa.schema({"key": pa.list_(pa.int64()), "route": pa.int64(), "value": pa.binary()})
_BATCH_BYTES: Final = MIB
"""Small values go to the JVM together, because each Arrow batch has a fixed cost."""
_ARROW_ROWS_MAX: Final = 1_000
"""A larger table travels as Parquet, which takes twice the CPU but a third of the executors' disks."""


def route_of(key: Sequence[int]) -> int:
    """Keys that count up in one of their first three parts take turns among the tasks. Further parts only sort."""
    route = 0
    for part in key[:_ROUTED_PARTS]:
        route = route * _PRIME + int(part)
    return route % (1 << 63)


def routed(rows: "DataFrame", route: str, tasks: int) -> "DataFrame":
    """Divide the rows among this many tasks, by the SQL expression `route`.

    Spark would hash the keys. Of N numbers hashed into N tasks, over a third collide, and as many tasks stay idle.
    Here each row has a *route*, and goes to the task whose number is the route modulo the number of tasks.
    """
    from pyspark.sql.functions import expr  # noqa: PLC0415 - this process needs no pyspark.

    # Spark 4.0 has no `repartitionById`, so each task gets a label that Spark hashes to it.
    labels: dict[int, int] = {}
    candidates = count()
    while len(labels) < tasks:
        label = next(candidates)
        labels.setdefault(_spark_hash(label) % tasks, label)
    listed = ", ".join(str(labels[task]) for task in range(tasks))
    return rows.repartition(tasks, expr(f"array({listed})[int(pmod({route}, {tasks}))]"))


def _spark_hash(number: int) -> int:
    """Spark's `hash` of an INT, which is 32-bit MurmurHash3 with the seed 42. Stored bucketed tables fix it."""
    block = _rotated(number * 0xCC9E2D51 % _WORD, 15) * 0x1B873593 % _WORD
    state = (_rotated(42 ^ block, 13) * 5 + 0xE6546B64) % _WORD ^ 4
    for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35), (16, 1)):
        state = (state ^ state >> shift) * factor % _WORD
    return state - _WORD if state >= _WORD // 2 else state


def _rotated(word: int, bits: int) -> int:
    return (word << bits | word >> 32 - bits) % _WORD


@dataclass(frozen=True)
class Dataset:
    """Keyed values in a DataFrame or, without Spark, in a list.

    Steps wait in `_steps` until they are needed, so that consecutive ones share a Python worker.
    """

    _rows: _Rows
    _steps: tuple[Step, ...] = ()

    def map(self, function: Callable[[Any], Keyed]) -> "Dataset":
        """Replace each value by the keyed values that the function yields for it."""
        return self.map_tasks(partial(_map_values, function))

    def map_tasks(self, step: Step) -> "Dataset":
        """Replace all keyed values of each task by those that the function yields for them."""
        return Dataset(self._rows, (*self._steps, step))

    def reduce(self, function: Callable[[Iterable[Any]], Any], *, tasks: int) -> "Dataset":
        """Call the function with the values of each key."""
        return self.shuffled(tasks).map_tasks(partial(_reduce_values, function))

    def shuffled(self, tasks: int) -> "Dataset":
        """Divide the keys among tasks (see `routed`), and sort them. The order does not depend on timing."""
        rows = self._computed()
        if isinstance(rows, list):
            return Dataset(sorted(rows, key=itemgetter(0)))
        return Dataset(routed(rows, "route", tasks).sortWithinPartitions("key", "value"))

    def with_key(self, key: int) -> "Dataset":
        rows = self._computed()
        if isinstance(rows, list):
            return Dataset([row for row in rows if row[0] == key])
        return Dataset(rows.where(f"key = array({key}L)"))

    def without_key(self, key: int) -> "Dataset":
        rows = self._computed()
        if isinstance(rows, list):
            return Dataset([row for row in rows if row[0] != key])
        return Dataset(rows.where(f"key != array({key}L)"))

    def union(self, other: "Dataset") -> "Dataset":
        rows = self._computed()
        more: Any = other._computed()  # noqa: SLF001 - it is of this class.
        return Dataset(rows + more if isinstance(rows, list) else rows.union(more))

    def cached(self, lifetime: ExitStack) -> "Dataset":
        """The same values, which stay on the executors' disks until `lifetime` closes."""
        rows = self._computed()
        if not isinstance(rows, list):
            from pyspark import StorageLevel  # noqa: PLC0415 - this process needs no pyspark.

            rows.persist(StorageLevel.DISK_ONLY)
            lifetime.callback(rows.unpersist)
        return Dataset(rows)

    def collect(self) -> list[Any]:
        rows = self._computed()
        if isinstance(rows, list):
            return [value for _, value in rows]
        return [_load(row.value) for row in rows.collect()]

    def frame(self, schema: pa.Schema) -> "DataFrame":
        """The rows of the values, which are tables with this schema."""
        from pyspark.sql.pandas.types import from_arrow_schema  # noqa: PLC0415

        assert not isinstance(self._rows, list), "only Spark has DataFrames"
        return self._rows.mapInArrow(partial(_table_rows, self._steps), from_arrow_schema(schema))

    def _computed(self) -> _Rows:
        if isinstance(self._rows, list):
            return list(_apply(self._steps, self._rows))
        if not self._steps:
            return self._rows
        return self._rows.mapInArrow(partial(_value_rows, self._steps), _COLUMNS)


def dataset_of(spark: "SparkSession | None", values: Sequence[Any], *, tasks: int = 1) -> Dataset:
    """The values, divided among at most this many tasks. Without a session, this process does the work.

    They travel as rows, so each task receives only its own, which are consecutive.
    """
    if spark is None:
        return Dataset(list(enumerate(values)))
    tasks = max(min(tasks, len(values)), 1)
    columns = {
        "key": [[number] for number in range(len(values))],
        "route": [number * tasks // len(values) for number in range(len(values))],
        "value": list(map(_dump, values)),
    }
    # Spark Connect takes no schema from an empty table.
    return Dataset(spark.createDataFrame(pa.table(columns, _SCHEMA), _COLUMNS)).shuffled(tasks)


def yielded_by(spark: "SparkSession", work: Sequence[Callable[[], Keyed]]) -> Dataset:
    """What the functions yield, each in a task of its own.

    They are sent to the executors together, so what they share is sent once. That suits a few functions,
    such as one of `TaskRunner.windows`.
    """
    numbers = spark.range(len(work), numPartitions=max(len(work), 1))
    rows = numbers.selectExpr("array(id) AS key", "id AS route", "CAST(NULL AS BINARY) AS value")
    return Dataset(rows, (partial(_call_by_key, work),))


def kept_by_driver(spark: "SparkSession", values: Sequence[tuple[Any, Any]]) -> Dataset:
    """Keyed values that outlive any executor, because no task could compute them again."""
    if not hasattr(spark, "sparkContext"):
        # Spark Connect stores a large table on its server, but sends a function with each query.
        return Dataset(spark.createDataFrame(pa.Table.from_batches(_batches_of(values), _SCHEMA)))
    # Spark broadcasts a large function, which can spill to disk. A table would stay in the driver's heap.
    return yielded_by(spark, [lambda: values])


def stored(rows: "DataFrame") -> "DataFrame":
    """Compute the rows now, and keep them on the executors' disks for as long as a DataFrame uses them.

    Spark frees an RDD that nothing refers to, whereas a cached DataFrame stays until it is told.
    """
    from pyspark import StorageLevel  # noqa: PLC0415

    spark = rows.sparkSession
    if not hasattr(spark, "sparkContext"):
        # Spark Connect has no RDDs. A checkpoint cannot be computed again, so two executors keep it.
        return rows.localCheckpoint(storageLevel=StorageLevel.DISK_ONLY_2)
    tables = rows.mapInArrow(_packed_rows, _COLUMNS).rdd
    tables.persist(StorageLevel.DISK_ONLY).count()
    return spark.createDataFrame(tables, _COLUMNS).mapInArrow(partial(_table_rows, ()), rows.schema)


def _packed_rows(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    return _batches_of((0, pa.table(batch)) for batch in batches)


def _call_by_key(work: Sequence[Callable[[], Keyed]], rows: Keyed) -> Keyed:
    for number, _ in rows:
        yield from work[number]()


def _map_values(function: Callable[[Any], Keyed], rows: Keyed) -> Keyed:
    for _, value in rows:
        yield from function(value)


def _reduce_values(function: Callable[[Iterable[Any]], Any], rows: Keyed) -> Keyed:
    for key, same_key in groupby(rows, itemgetter(0)):
        yield key, function(value for _, value in same_key)


def _apply(steps: Sequence[Step], rows: Keyed) -> Keyed:
    for step in steps:
        rows = step(rows)
    with task_errors():
        yield from rows


def _values_in(batches: Iterable[pa.RecordBatch]) -> Keyed:
    for batch in batches:
        for parts, value in zip(batch["key"].to_pylist(), batch["value"], strict=True):
            key = parts[0] if len(parts) == 1 else tuple(parts)
            yield key, _load(value.as_py()) if value.is_valid else None


def _batches_of(values: Keyed) -> Iterator[pa.RecordBatch]:
    rows = []
    size = 0
    for key, value in values:
        parts = key if isinstance(key, tuple) else (key,)
        data = _dump(value)
        rows.append({"key": parts, "route": route_of(parts), "value": data})
        size += len(data)
        if size >= _BATCH_BYTES:
            yield pa.RecordBatch.from_pylist(rows, _SCHEMA)
            rows = []
            size = 0
    if rows:
        yield pa.RecordBatch.from_pylist(rows, _SCHEMA)


def _value_rows(steps: Sequence[Step], batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    return _batches_of(_apply(steps, _values_in(batches)))


def _table_rows(steps: Sequence[Step], batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    for _, table in _apply(steps, _values_in(batches)):
        yield from table.to_batches()


def _dump(value: Any) -> bytes:
    sink = io.BytesIO()
    pickler = pickle.Pickler(sink)
    pickler.dispatch_table = copyreg.dispatch_table | {pa.Table: _pickle_table}
    pickler.dump(value)
    return sink.getvalue()


def _pickle_table(table: pa.Table) -> tuple[Callable[[bytes], pa.Table], tuple[bytes]]:
    """Arrow's own pickle is not compressed, and that of a slice has the whole table."""
    if len(table) > _ARROW_ROWS_MAX:
        return unpack_tables, (pack_tables(table),)
    sink = io.BytesIO()
    options = pa.ipc.IpcWriteOptions(compression="zstd", use_threads=False)
    with pa.ipc.new_stream(sink, table.schema, options=options) as stream:
        stream.write_table(table.combine_chunks())
    return _read_stream, (sink.getvalue(),)


def _read_stream(data: bytes) -> pa.Table:
    return pa.ipc.open_stream(data).read_all()


def _load(data: bytes) -> Any:
    return pickle.loads(data)  # noqa: S301 - this job made it. Saved tables are never pickles.


def encode_parquet(table: pa.Table, *, with_statistics: bool = False) -> bytes:
    """The table as a Parquet file. Statistics let a query skip a file, but would be much of a small one's bytes.

    Offsets and times rise in small steps, so they are stored as differences. Texts repeat, and get a dictionary.
    """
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


def decode_parquet(data: bytes) -> pa.Table:
    return pq.ParquetFile(pa.BufferReader(data)).read(use_threads=False)


def pack_tables(table: pa.Table) -> bytes:
    """Serialize a table into fewer bytes than `encode_parquet` does, in a form that only `unpack_tables` can read.

    The times in a row are close together or equal, so each is stored relative to the one before it.
    """
    previous = pa.scalar(0, pa.int64())
    for place in _time_columns(table):
        times = table.column(place).cast(pa.int64())
        table = _with_times(table, place, pc.subtract(times, previous))
        previous = pc.coalesce(times, previous)
    return encode_parquet(table)


def unpack_tables(data: bytes) -> pa.Table:
    table = decode_parquet(data)
    previous = pa.scalar(0, pa.int64())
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
