"""Provides the shuffle of `raftq audit`: it brings together the items to which tasks give one key.

Each function given to `map` adds items to a `ShuffleOutput`, and returns a result. `reduce` then passes on all
items, grouped by key. With a Spark session, blocks of pickled items are the values of a `Dataset`. Without one,
`SortedBlocks` sorts them on disk, in bounded memory.

When an executor is lost, Spark runs its functions again for their blocks, and nobody sees the new results.
A function whose input has changed or gone would then leave items out unnoticed. So each block has the number
of its function, the *sender*, and `reduce` checks that as many items arrive as each had sent.
"""

import pickle
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial, reduce
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeVar

from raftq.errors import Busy
from raftq.spark.datasets import Dataset, Keyed, kept_by_driver, yielded_by
from raftq.spark.task_errors import outcome_of, results_of, task_errors
from raftq.spark.task_runner import TaskRunner

__all__ = ["Key", "Shuffle", "ShuffleOutput"]

Key = tuple[int, int, int]
"""What a shuffle groups and sorts by. Each caller gives the parts a meaning; none may be negative."""

_CACHE_KIB: Final = 16 * 1024

Result = TypeVar("Result")
_Reducer = Callable[[Iterable[tuple[Key, list[Any]]]], Result]

_REPORT: Final = -1
"""The key of a `_TaskReport`."""
_ITEMS_UNPACKED: Final = 20_000
"""A task pickles its items whenever it has this many, because objects take far more memory than pickles."""
_TASK_ITEMS_MIN: Final = 20_000
_TASK_ITEMS_MAX: Final = 200_000


class ShuffleBlock(NamedTuple):
    """Some of the items of one key."""

    key: Key
    data: bytes
    """A pickled list of the items."""


class SortedBlocks:
    """Blocks in a temporary SQLite database.

    SQLite creates its file only when the cache is full, and unlinks it at once. So a small audit
    writes nothing, and a killed one leaves nothing behind.
    """

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.executescript(
            f"""
            PRAGMA cache_size = -{_CACHE_KIB};
            PRAGMA journal_mode = OFF;
            CREATE TABLE blocks (a INTEGER, b INTEGER, c INTEGER, data BLOB);
            CREATE INDEX by_key ON blocks (a, b, c);
            """
        )

    def extend(self, blocks: Iterable[ShuffleBlock]) -> None:
        """Store the blocks. Raises OSError if the temporary file cannot be written."""
        rows = ((*block.key, block.data) for block in blocks)
        with _file_errors():
            self._database.executemany("INSERT INTO blocks VALUES (?, ?, ?, ?)", rows)

    def __iter__(self) -> Iterator[ShuffleBlock]:
        """All blocks, by key. Raises: OSError."""
        with _file_errors():
            cursor = self._database.execute("SELECT a, b, c, data FROM blocks ORDER BY a, b, c")
            # `yield from` would close the cursor of an abandoned read, which fails once the
            # database is closed.
            while row := cursor.fetchone():
                a, b, c, data = row
                yield ShuffleBlock(key=(a, b, c), data=data)

    def close(self) -> None:
        self._database.close()


@contextmanager
def _file_errors() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        raise OSError(
            f"the audit cannot use its temporary file: {error}; set TMPDIR to a directory with free space"
        ) from error


class _TaskReport(NamedTuple):
    """What a task tells the driver."""

    outcome: Any
    items: Mapping[int, int]
    """By sender, how many items the task has sent or received."""


class ShuffleOutput:
    """The items of one task."""

    def __init__(self) -> None:
        self.count = 0
        self._items = defaultdict[Key, list[Any]](list)
        self._blocks: list[ShuffleBlock] = []

    def add(self, key: Key, item: object) -> None:
        self._items[key].append(item)
        self.count += 1
        if self.count % _ITEMS_UNPACKED == 0:
            self.pack()

    def pack(self) -> list[ShuffleBlock]:
        """Pickle the items that were added since the last call, and return all blocks so far."""
        for key, items in self._items.items():
            self._blocks.append(ShuffleBlock(key=key, data=pickle.dumps(items)))
        self._items.clear()
        return self._blocks


class Shuffle:
    """One shuffle. Its items stay on disk until it is closed: on the executors, or on this machine."""

    def __init__(self, tasks: TaskRunner) -> None:
        self._tasks = tasks
        self._datasets: list[Dataset] = []
        """The blocks, if there is a session."""
        self._blocks = SortedBlocks()
        """The blocks, if there is none."""
        self._lifetime = ExitStack()
        self._lifetime.callback(self._blocks.close)
        self._senders = 0
        self._sent: dict[int, int] = {}
        """The number of items of each function that ran with a session, unless it has been replaced."""
        self._substitutes: dict[int, Callable[[ShuffleOutput], object]] = {}

    def map(
        self,
        work: Sequence[Callable[[ShuffleOutput], Result]],
        substitutes: Mapping[int, Callable[[ShuffleOutput], object]] | None = None,
    ) -> list[Result]:
        """Run each function as a task. A RaftqError in one is raised here with its type.

        `substitutes` are by position in `work`. One runs in this process if the items of its function were
        lost with an executor, and another executor did not yield them again.
        """
        if self._tasks.spark is None or not work:
            return list(map(self.map_here, work))
        senders = self._new_senders(len(work))
        for position, substitute in (substitutes or {}).items():
            self._substitutes[senders[position]] = substitute
        tasks = [partial(_map_task, *numbered) for numbered in zip(senders, work, strict=True)]
        # Without the cache, `reduce` would make Spark run every task a second time.
        sent = yielded_by(self._tasks.spark, tasks).cached(self._lifetime)
        self._datasets.append(sent.without_key(_REPORT))
        reports: list[_TaskReport] = sent.with_key(_REPORT).collect()
        for report in reports:
            self._sent |= report.items
        return results_of(report.outcome for report in reports)

    def _new_senders(self, count: int) -> range:
        self._senders += count
        return range(self._senders - count, self._senders)

    def stream(self, work: Iterable[Callable[[ShuffleOutput], Result]]) -> Iterator[Result]:
        """Do what `map` does, but for a few functions at a time, so that few results are in memory."""
        for window in self._tasks.windows(work):
            yield from self.map(window)

    def map_here(self, work: Callable[[ShuffleOutput], Result]) -> Result:
        """Run a function in this process. With a session, its items join those of the executors."""
        output = ShuffleOutput()
        with task_errors():
            result = work(output)
        if self._tasks.spark is None:
            self._blocks.extend(output.pack())
        elif output.count:
            [sender] = self._new_senders(1)
            self._sent[sender] = output.count
            self._datasets.append(kept_by_driver(self._tasks.spark, _keyed_blocks(sender, output)))
        return result

    def reduce(self, work: _Reducer[Result], tasks_min: int = 1) -> list[Result]:
        """Call `work` in each of several tasks, with some of the keys, ascending, and all of their items.

        Raises: Busy if items were lost with an executor, and their input has changed since.
        """
        if not self._datasets:
            return [work(_grouped((block.key, _loads(block.data)) for block in self._blocks))]
        items = sum(self._sent.values())
        tasks = self._tasks.task_count(items, size_min=_TASK_ITEMS_MIN, size_max=_TASK_ITEMS_MAX)
        while True:
            blocks = reduce(Dataset.union, self._datasets).shuffled(max(tasks, tasks_min))
            reports = blocks.map_tasks(partial(_reduce_task, work, set(self._sent))).collect()
            arrived = Counter[int]()
            for report in reports:
                arrived.update(report.items)
            changed = [sender for sender, count in self._sent.items() if arrived[sender] != count]
            if not changed:
                return results_of(report.outcome for report in reports)
            for sender in changed:
                self._replace(sender)

    def _replace(self, sender: int) -> None:
        if sender not in self._substitutes:
            raise Busy(
                "an executor was lost, and what it had read has since changed or become unreadable; "
                "try again. Audit a running cluster with --url, so that its nodes keep their files"
            )
        del self._sent[sender]
        self.map_here(self._substitutes.pop(sender))

    def close(self) -> None:
        self._lifetime.close()


def _loads(data: bytes) -> Any:
    return pickle.loads(data)  # noqa: S301 - from our tasks.


def _keyed_blocks(sender: int, output: ShuffleOutput) -> list[tuple[tuple[int, ...], bytes]]:
    """Extend each key, or the order of its items would depend on which executor has which."""
    return [((*block.key, sender, place), block.data) for place, block in enumerate(output.pack())]


def _map_task(sender: int, work: Callable[[ShuffleOutput], object]) -> Keyed:
    output = ShuffleOutput()
    outcome = outcome_of(partial(work, output))
    yield from _keyed_blocks(sender, output)
    yield _REPORT, _TaskReport(outcome, items={sender: output.count})


def _reduce_task(work: _Reducer[object], senders: Collection[int], rows: Keyed) -> Keyed:
    """Pass on the items of these senders. The others have been replaced."""
    arrived = Counter[int]()

    def unpack() -> Iterator[tuple[Key, list[Any]]]:
        for (a, b, c, sender, _), data in rows:
            if sender in senders:
                items = _loads(data)
                arrived[sender] += len(items)
                yield (a, b, c), items

    blocks = unpack()
    outcome = outcome_of(partial(work, _grouped(blocks)))
    for _ in blocks:  # Those that `work` has not read count too.
        pass
    yield _REPORT, _TaskReport(outcome, items=arrived)


def _grouped(blocks: Iterable[tuple[Key, list[Any]]]) -> Iterator[tuple[Key, list[Any]]]:
    """Yield each key with all of its items. The unpickled blocks must be sorted by key."""
    for key, blocks_of_key in groupby(blocks, key=itemgetter(0)):
        yield key, [item for _, items in blocks_of_key for item in items]
