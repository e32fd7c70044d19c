"""Runs Python functions as Spark tasks, and raises their errors on the driver with their type.

Audits, exports and replays schedule their work through `TaskRunner`. Without a session, `run` and `stream` work
in this process, which lets a small audit do without Java.

Those are the two *engines* of `raftq audit`. The user's `--engine` and Spark master choose one, and
`raftq.spark.run` decides `auto` by the size of the logs.
"""

import asyncio
import re
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar, cast

from raftq.base.env.loop import loop_factory
from raftq.base.text.parsing import parse_choice
from raftq.errors import InvalidArgument, RaftqError, Reason, from_code
from raftq.spark.session import is_local, names_local, session, submitted_master
from raftq.spark.task_errors import outcome_of, results_of
from raftq.spark.task_errors import task_errors as task_errors  # noqa: PLC0414 - it is exported.

if TYPE_CHECKING:
    from pyspark import RDD
    from pyspark.sql import SparkSession

Result = TypeVar("Result")
Item = TypeVar("Item")
Task = Callable[[Item], Coroutine[Any, Any, Result]]
Progress = Callable[[str, int, int | None], None]
"""Reports progress: what is being done, how much is done, and out of how much if that is known."""

DEFAULT_MASTER: Final = "local[*,3]"
"""Every core, and three attempts for each task."""

_CONNECT_SLOTS: Final = 16
WINDOW_PER_SLOT: Final = 16
_FAILURE: Final = re.compile(
    r"^\S*TaskFailed: code=(?P<code>\d+) reason=(?P<reason>\w*) (?P<message>.*)$", re.MULTILINE
)

Engine = Literal["auto", "spark", "in-process"]
ENGINES: Final = ("auto", "spark", "in-process")


class TaskFailed(Exception):
    """Carries an error's code, reason and message through Spark, which keeps only text."""


@dataclass(frozen=True)
class TaskRunner:
    """Runs work in the tasks of a Spark session, or without one in this process."""

    spark: "SparkSession | None" = None

    @property
    def slots(self) -> int:
        """How many tasks run at the same time. Spark Connect does not tell, so there it is a guess."""
        if self.spark is not None and not hasattr(self.spark, "sparkContext"):
            return _CONNECT_SLOTS
        return int(self.spark.sparkContext.defaultParallelism) if self.spark else 1

    def task_count(self, size: int, *, size_min: int, size_max: int) -> int:
        """How many tasks share some work: one for each slot, unless each would get too little or too much."""
        return max(min(self.slots, size // size_min), size // size_max + 1)

    def map(self, task: Task[Item, Result], items: Sequence[Item]) -> list[Result]:
        """Await `task` for each item on an executor. Unlike in `run`, Spark retries a failure.

        This needs no Spark SQL, which takes seconds to start.
        """
        assert self.spark is not None
        if not items:
            return []
        rdd = self.spark.sparkContext.parallelize(items, len(items))
        return _collect(rdd.map(partial(_run, task)))

    def map_with(
        self,
        task: Callable[[Item, Iterable[bytes]], Coroutine[Any, Any, Result]],
        items: Sequence[Item],
        inputs: "RDD[tuple[int, bytes]]",
    ) -> list[Result]:
        """As `map`, but the task for `items[n]` also gets the inputs with the key n, as a stream."""

        def run(number: int, own: Iterable[tuple[int, bytes]]) -> list[Result]:
            return [_run(partial(task, items[number]), (data for _, data in own))]

        return _collect(inputs.partitionBy(len(items), int).mapPartitionsWithIndex(run))

    def run(self, work: Sequence[Callable[[], Result]]) -> list[Result]:
        """The results, in order. A RaftqError in a task is raised here with its type."""
        if self.spark is None or not work:
            with task_errors():
                return [each() for each in work]
        from raftq.spark.datasets import yielded_by  # noqa: PLC0415 - needs the optional pyarrow.

        tasks = [partial(_yield_outcome, each) for each in work]
        return results_of(yielded_by(self.spark, tasks).collect())

    def windows(self, work: Iterable[Item]) -> Iterator[list[Item]]:
        """Divide tasks into jobs. The driver holds all results of a job, and each task all its inputs."""
        rest, size = iter(work), WINDOW_PER_SLOT * self.slots
        return iter(lambda: list(islice(rest, size)), [])

    def stream(self, work: Iterable[Callable[[], Result]]) -> Iterator[Result]:
        """Like `run`, but in several jobs (see `windows`), so that few results are in memory."""
        for window in self.windows(work):
            yield from self.run(window)


IN_PROCESS = TaskRunner()


def _yield_outcome(work: Callable[[], object]) -> Iterator[tuple[int, object]]:
    yield 0, outcome_of(work)


def _collect(results: "RDD[Result]") -> list[Result]:
    try:
        return results.collect()
    except Exception as error:
        if found := _FAILURE.search(str(error)):
            failure = from_code(int(found["code"]), found["message"], outcome="unknown")
            failure.reason = cast("Reason | None", found["reason"] or None)
            raise failure from None
        raise


def _run(task: Task[Item, Result], item: Item) -> Result:
    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            return runner.run(task(item))
    except RaftqError as error:
        raise TaskFailed(f"code={error.code} reason={error.reason or ''} {error}") from error
    except OSError as error:
        raise TaskFailed(f"code={RaftqError.code} reason= on an executor: {error}") from error


def refuse_connect(spark: "SparkSession | None", master: str, job: str) -> None:
    """Raise InvalidArgument under Spark Connect. A job that uses RDDs calls it before it changes anything."""
    if master.startswith("sc://") if spark is None else not hasattr(spark, "sparkContext"):
        raise InvalidArgument(
            f"{job} cannot run through Spark Connect, which has no RDD API: use a classic session, "
            "a master like spark://HOST:7077, or spark-submit"
        )


@contextmanager
def executors(spark: "SparkSession | None", master: str, name: str) -> Iterator[TaskRunner]:
    """The executors of the given session, or of a new one that ends with the block."""
    with nullcontext(spark) if spark else own_session(master, name) as running:
        yield TaskRunner(running)


@contextmanager
def own_session(master: str, name: str) -> Iterator["SparkSession"]:
    """Start a session for an export, a replay, a mirror audit or a usage report."""
    # Messages never enter the JVM, so it can be small. A speculative copy would fence its original.
    settings = {"spark.speculation": "false"}
    memory = "1g" if is_local(master) else None
    with session(app_name=name, master=master, memory=memory, short_job=True, settings=settings) as own:
        if is_local(master):
            # A failure is raised, so its logged stack traces add nothing.
            own.sparkContext.setLogLevel("OFF")
        yield own


def no_progress(_text: str, _done: int, _total: int | None) -> None:
    """A `Progress` that shows nothing."""


def engine_for_master(engine: str, master: str) -> Engine:
    """The engine of an audit that starts its own Spark. It stays `auto` where the size decides.

    Raises: InvalidArgument.
    """
    wanted = _parse(engine)
    if not names_local(master):
        return _on_cluster(wanted, "the master names a Spark cluster")
    submitted = submitted_master()
    if submitted is not None and not names_local(submitted):
        return _on_cluster(wanted, "spark-submit has sent this program to a Spark cluster")
    return wanted


def engine_for_session(engine: str, spark: "SparkSession | None") -> Engine:
    """The engine of an audit in the caller's session.

    `auto` uses the session whatever the size, because its start is already paid for.

    Raises: InvalidArgument.
    """
    wanted = _parse(engine)
    if spark is None:
        if wanted == "spark":
            raise InvalidArgument("the engine spark needs a session; `audit` starts its own")
        return "in-process"
    is_connect = not hasattr(spark, "sparkContext")
    if is_connect or not names_local(str(spark.sparkContext.master)):
        return _on_cluster(wanted, "the session belongs to a Spark cluster")
    return "spark" if wanted == "auto" else wanted


def _parse(engine: str) -> Engine:
    return cast("Engine", parse_choice(engine, ENGINES, "engine"))


def _on_cluster(wanted: Engine, reason: str) -> Engine:
    """The engine of an audit that was given a cluster.

    `reason` must not quote the master, because a Spark Connect URL can hold a token.
    """
    # Obeying either the engine or the cluster would use machines that the other rules out.
    if wanted == "in-process":
        raise InvalidArgument(
            f"the engine in-process runs on this machine, but {reason}: "
            "choose the engine spark or auto, or run without the cluster"
        )
    return "spark"
