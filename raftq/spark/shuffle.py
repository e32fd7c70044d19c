"""Brings together the items to which the tasks of an audit give the same key.

Each function given to `map` adds items to an `Output`, and returns a result. `reduce` then passes on all
items, grouped by key. With a Spark session both steps run as Spark tasks. Without one they run in this
process, and `sorted_blocks.py` does the sorting.

Spark never sees single items, which would be slow. It sees *blocks*: rows with the three parts of a key in
the columns a, b and c, and a pickled list of items in `data`. A task can return nothing but rows,
so it adds one *result row*, which is told from a block by its negative a:

                 a     b                 c     data
    block        the parts of the key          the items
    result row   -1    number of items   0     the task's result, or its RaftqError

An error travels as data because Spark would wrap a raised one, and the caller could not catch it by type.
"""

import pickle
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial, reduce
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, TypeVar

import pyarrow as pa

from raftq.errors import RaftqError
from raftq.spark.sorted_blocks import Block, Key, SortedBlocks
from raftq.spark.tasks import Tasks, task_errors, task_frame

if TYPE_CHECKING:
    from pyspark import StorageLevel
    from pyspark.sql import DataFrame

__all__ = ["Key", "Output", "Shuffle"]

Result = TypeVar("Result")
_Reducer = Callable[[Iterable[tuple[Key, list[Any]]]], Result]

_KEY_COLUMNS: Final = ("a", "b", "c")
_COLUMNS: Final = "a long, b long, c long, data binary"
_SCHEMA: Final = pa.schema([*((name, pa.int64()) for name in _KEY_COLUMNS), ("data", pa.binary())])
_IS_BLOCK: Final = "a >= 0"
_IS_RESULT_ROW: Final = "a < 0"
_ITEMS_UNPACKED: Final = 20_000
"""A task pickles its items whenever it has this many, because objects take far more memory than pickles."""
_ITEMS_PER_TASK: Final = 200_000
"""`reduce` starts one more task for each such number of items."""


class Output:
    """The items of one task."""

    def __init__(self) -> None:
        self.count = 0
        self._items = defaultdict[Key, list[Any]](list)
        self._blocks: list[Block] = []

    def add(self, key: Key, item: object) -> None:
        self._items[key].append(item)
        self.count += 1
        if self.count % _ITEMS_UNPACKED == 0:
            self.pack()

    def pack(self) -> list[Block]:
        """Pickle the items that were added since the last call, and return all blocks so far."""
        for key, items in self._items.items():
            self._blocks.append(Block(key=key, data=pickle.dumps(items)))
        self._items.clear()
        return self._blocks


class Shuffle:
    """Keeps the items on disk until it is closed: on the executors, or without a session on this machine."""

    def __init__(self, tasks: Tasks) -> None:
        self._spark = tasks.spark
        self._windows = tasks.windows
        self._frames: list[DataFrame] = []
        """The rows, if there is a session."""
        self._blocks = SortedBlocks()
        """The blocks, if there is none."""
        self._item_count = 0

    def map(self, work: Sequence[Callable[[Output], Result]]) -> list[Result]:
        """Run each function as a task. A RaftqError in one is raised here with its type."""
        if self._spark is None or not work:
            return list(map(self.map_here, work))
        tasks = [partial(_map_task, function) for function in work]
        frame = task_frame(self._spark, tasks, _COLUMNS)
        # Without `persist`, `reduce` would make Spark run every task a second time.
        self._frames.append(frame.persist(_disk_only()))
        result_rows = frame.where(_IS_RESULT_ROW).collect()
        self._item_count += sum(row.b for row in result_rows)
        return _results(result_rows)

    def stream(self, work: Iterable[Callable[[Output], Result]]) -> Iterator[Result]:
        """Do what `map` does, but for a few functions at a time, so that few results are in memory."""
        for window in self._windows(work):
            yield from self.map(window)

    def map_here(self, work: Callable[[Output], Result]) -> Result:
        """Run a function in this process. With a session, its items join those on the executors."""
        output = Output()
        with task_errors():
            result = work(output)
        self._item_count += output.count
        if self._spark is None:
            self._blocks.extend(output.pack())
        elif output.count:
            table = pa.Table.from_batches([_record_batch(output.pack())])
            frame = self._spark.createDataFrame(table)
            # The checkpoint moves the rows to the executors, so that the driver need not keep them.
            self._frames.append(frame.localCheckpoint(storageLevel=_disk_only()))
        return result

    def reduce(self, work: _Reducer[Result], tasks_min: int = 1) -> list[Result]:
        """Call `work` in each of several tasks, with some of the keys, ascending, and all of their items."""
        if not self._frames:
            return [work(_grouped(self._blocks))]
        rows = reduce(lambda one, other: one.union(other), self._frames)
        task_count = max(tasks_min, 1 + self._item_count // _ITEMS_PER_TASK)
        spread = rows.where(_IS_BLOCK).repartition(task_count, *_KEY_COLUMNS)

        def reduce_task(batches: Any) -> Any:
            groups = _grouped(_blocks_in(batches))
            yield pa.record_batch({"data": [_pickled_outcome(partial(work, groups))]})

        in_order = spread.sortWithinPartitions(*_KEY_COLUMNS)
        return _results(in_order.mapInArrow(reduce_task, "data binary").collect())

    def close(self) -> None:
        self._blocks.close()
        for frame in self._frames:
            frame.unpersist()


def _disk_only() -> "StorageLevel":
    from pyspark import StorageLevel  # noqa: PLC0415 - the engine in-process needs no pyspark.

    return StorageLevel.DISK_ONLY


def _loads(data: bytes) -> Any:
    return pickle.loads(data)  # noqa: S301 - from our tasks.


def _record_batch(blocks: Sequence[Block]) -> pa.RecordBatch:
    rows = [(*block.key, block.data) for block in blocks]
    columns = [list(column) for column in zip(*rows, strict=True)]
    return pa.record_batch(columns, schema=_SCHEMA)


def _blocks_in(batches: Iterable[pa.RecordBatch]) -> Iterator[Block]:
    for batch in batches:
        for row in batch.to_pylist():
            yield Block(key=(row["a"], row["b"], row["c"]), data=row["data"])


def _map_task(work: Callable[[Output], object]) -> Iterator[pa.RecordBatch]:
    output = Output()
    outcome = _pickled_outcome(partial(work, output))
    result_row = Block(key=(-1, output.count, 0), data=outcome)
    yield _record_batch([*output.pack(), result_row])


def _pickled_outcome(work: Callable[[], object]) -> bytes:
    try:
        with task_errors():
            return pickle.dumps(work())
    except RaftqError as error:
        return pickle.dumps(error)


def _results(rows: Iterable[Any]) -> list[Any]:
    results = [_loads(row.data) for row in rows]
    for result in results:
        if isinstance(result, RaftqError):
            raise result
    return results


def _grouped(blocks: Iterable[Block]) -> Iterator[tuple[Key, list[Any]]]:
    """Yield each key with all of its items. The blocks must be sorted by key."""
    for key, blocks_of_key in groupby(blocks, key=attrgetter("key")):
        yield key, [item for block in blocks_of_key for item in _loads(block.data)]
