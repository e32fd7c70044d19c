"""Brings together the items that tasks give the same key. Spark sees only blocks of pickled items."""

import pickle
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial, reduce
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final, TypeVar

import pyarrow as pa

from raftq.errors import RaftqError
from raftq.spark.sorted_blocks import Block, SortedBlocks
from raftq.spark.tasks import Tasks, task_errors, task_frame

if TYPE_CHECKING:
    from pyspark import StorageLevel
    from pyspark.sql import DataFrame

Result = TypeVar("Result")
Key = tuple[int, int, int]
"""No part is negative."""
_Reducer = Callable[[Iterable[tuple[Key, list[Any]]]], Result]

_KEY: Final = ("a", "b", "c")
_COLUMNS: Final = "a long, b long, c long, data binary"
_SCHEMA: Final = pa.schema([*((name, pa.int64()) for name in _KEY), ("data", pa.binary())])
_ITEMS_UNPACKED: Final = 20_000
_ITEMS_PER_TASK: Final = 200_000


class Output:
    """The items of one task."""

    def __init__(self) -> None:
        self.count = 0
        self._items = defaultdict[Key, list[Any]](list)
        self._blocks: list[Block] = []

    def add(self, key: Key, item: object) -> None:
        self._items[key].append(item)
        self.count += 1
        if not self.count % _ITEMS_UNPACKED:
            self.pack()

    def pack(self) -> list[Block]:
        """All items so far."""
        self._blocks += [(*key, pickle.dumps(items)) for key, items in self._items.items()]
        self._items.clear()
        return self._blocks


class Shuffle:
    """Keeps the items on the executors' disks until it is closed; without a session, on this machine's."""

    def __init__(self, tasks: Tasks) -> None:
        self._spark = tasks.spark
        self._windows = tasks.windows
        self._frames: list[DataFrame] = []
        self._blocks = SortedBlocks()
        self._count = 0

    def map(self, work: Sequence[Callable[[Output], Result]]) -> list[Result]:
        """Run each function as a task. A RaftqError in one is raised here with its type."""
        if self._spark is None or not work:
            return list(map(self.map_here, work))
        frame = task_frame(self._spark, [partial(_mapped, each) for each in work], _COLUMNS)
        self._frames.append(frame.persist(_disk_only()))
        rows = frame.where("a < 0").collect()
        self._count += sum(row.b for row in rows)
        return _results(rows)

    def stream(self, work: Iterable[Callable[[Output], Result]]) -> Iterator[Result]:
        """Like `map`, a window at a time."""
        for window in self._windows(work):
            yield from self.map(window)

    def map_here(self, work: Callable[[Output], Result]) -> Result:
        """Run a function in this process, and hand its items to the executors."""
        output = Output()
        with task_errors():
            result = work(output)
        self._count += output.count
        if self._spark is None:
            self._blocks.extend(output.pack())
        elif output.count:
            frame = self._spark.createDataFrame(pa.Table.from_batches([_batch(output.pack())]))
            self._frames.append(frame.localCheckpoint(storageLevel=_disk_only()))
        return result

    def reduce(self, work: _Reducer[Result], tasks_min: int = 1) -> list[Result]:
        """Call `work` in each of several tasks, with some of the keys and all of their items."""
        if not self._frames:
            return [work(_grouped(self._blocks))]
        blocks = reduce(lambda one, other: one.union(other), self._frames).where("a >= 0")
        spread = blocks.repartition(max(tasks_min, 1 + self._count // _ITEMS_PER_TASK), *_KEY)

        def run(batches: Any) -> Any:
            rows = (tuple(row.values()) for batch in batches for row in batch.to_pylist())
            yield pa.record_batch({"data": [_outcome(partial(work, _grouped(rows)))]})

        results = spread.sortWithinPartitions(*_KEY).mapInArrow(run, "data binary").collect()
        return _results(results)

    def close(self) -> None:
        self._blocks.close()
        for frame in self._frames:
            frame.unpersist()


def _disk_only() -> "StorageLevel":
    from pyspark import StorageLevel  # noqa: PLC0415 - the engine in-process needs no pyspark.

    return StorageLevel.DISK_ONLY


def _loads(data: bytes) -> Any:
    return pickle.loads(data)  # noqa: S301 - from our tasks.


def _batch(blocks: Sequence[Block]) -> pa.RecordBatch:
    return pa.record_batch(list(map(list, zip(*blocks, strict=True))), schema=_SCHEMA)


def _mapped(work: Callable[[Output], object]) -> Iterator[pa.RecordBatch]:
    output = Output()
    outcome = _outcome(partial(work, output))
    yield _batch([*output.pack(), (-1, output.count, 0, outcome)])


def _outcome(work: Callable[[], object]) -> bytes:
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
    for key, same in groupby(blocks, key=lambda block: block[:3]):
        yield key, [item for block in same for item in _loads(block[3])]
