"""Runs scans of data directories as tasks of bounded size, in this process or on Spark executors.

One task for a whole replica could need more memory than an executor has. But only the work itself can
tell how large it is, once it has listed the files. So a job is a function that returns a `JobStep`:
either its result, or a `Divided` with the tasks to run next, and a join that makes the next step from
what they return.

    job() -> Divided(tasks, join) -> join(items of the tasks) -> Divided(...) -> ... -> result

Jobs, tasks, joins and results are all sent to and from executors, so they must be picklable: use `partial`
and module-level functions, and hold no open file.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final, Generic, NamedTuple, TypeVar

from raftq.base.limits import MIB
from raftq.errors import Busy

TASK_BYTES: Final = 256 * MIB
TASK_ROWS: Final = 200_000

Item = TypeVar("Item")
Result = TypeVar("Result")
RunTasks = Callable[[Sequence[Callable[[], Any]]], Iterable[Any]]
"""A function that runs tasks somewhere, and returns their results in order."""


@dataclass(frozen=True)
class Divided(Generic[Result]):
    """Unfinished work. `join` receives the items of all tasks, in order, and need not take them all."""

    tasks: Sequence[Callable[[], Iterable[Any]]]
    join: Callable[[Iterable[Any]], "Result | Divided[Result]"]

    def run_here(self) -> "Result | Divided[Result]":
        return self.join(item for task in self.tasks for item in task())


type JobStep[Result] = Result | Divided[Result]


@dataclass(frozen=True)
class Interrupted:
    """The outcome of a job that needed a file which a running node has deleted or no longer serves.

    It is returned instead of raised, so that the other jobs finish and only this one is repeated.
    """

    error: Busy | FileNotFoundError


class Load(NamedTuple):
    """The cost of one item of work: the bytes to read, and the entries or batches among them."""

    size: int
    rows: int


def portions(items: Iterable[Item], measure: Callable[[Item], Load], limit: Load | None = None) -> list[list[Item]]:
    """Split the items, in order, into one list for each task. An oversized item gets its own task."""
    limit = limit or Load(size=TASK_BYTES, rows=TASK_ROWS)
    tasks: list[list[Item]] = []
    filled = 0.0  # The last task is full at 1.
    for item in items:
        load = measure(item)
        share = max(load.size / limit.size, load.rows / limit.rows)
        if not tasks or filled + share > 1:
            tasks.append([])
            filled = 0.0
        tasks[-1].append(item)
        filled += share
    return tasks


def then(step: JobStep[Item], following: Callable[[Item], Result]) -> JobStep[Result]:
    """Pass the final result of `step` to `following`."""
    if isinstance(step, Divided):
        return Divided(step.tasks, partial(_join_then, step.join, following))
    return following(step)


def _join_then(join: Callable[[Any], Any], following: Callable[[Any], Any], items: Any) -> Any:
    return then(join(items), following)


def run_here(tasks: Sequence[Callable[[], Result]]) -> list[Result]:
    """The `RunTasks` that uses this process."""
    return [task() for task in tasks]


def attempt_all(jobs: Sequence[Callable[[], JobStep[Result]]], run: RunTasks) -> list[Result | Interrupted]:
    """Run each job to its result or its interruption.

    A call of `run` is expensive on Spark, so all jobs share them: each round has one call for the tasks
    of all unfinished jobs, and one for their joins. A small job is finished by the very first call.
    """
    is_local = run is run_here
    steps = list(run([partial(_advance, job, to_the_end=is_local) for job in jobs]))
    while True:
        unfinished = {job: step for job, step in enumerate(steps) if isinstance(step, Divided)}
        if not unfinished:
            return steps
        tasks = [partial(_collect, task) for step in unfinished.values() for task in step.tasks]
        results = iter(run(tasks))
        joins = {}
        for job, step in unfinished.items():
            job_results = list(islice(results, len(step.tasks)))
            interruptions = [result for result in job_results if isinstance(result, Interrupted)]
            if interruptions:
                steps[job] = interruptions[0]
            else:
                items = [item for result in job_results for item in result]
                joins[job] = partial(_advance, partial(step.join, items))
        for job, next_step in zip(joins, run(list(joins.values())), strict=True):
            steps[job] = next_step


def finish_all(jobs: Sequence[Callable[[], JobStep[Result]]], run: RunTasks = run_here) -> list[Result]:
    """Like `attempt_all`, but an interruption is an error. Raises: Busy, FileNotFoundError."""
    results: list[Result] = []
    for outcome in attempt_all(jobs, run):
        if isinstance(outcome, Interrupted):
            raise outcome.error
        results.append(outcome)
    return results


def _advance(job: Callable[[], object], *, to_the_end: bool = False) -> object:
    """Run a job until it is finished, is interrupted, or has several tasks to spread over executors.

    With `to_the_end`, it runs those tasks too.
    """
    try:
        step = job()
        while isinstance(step, Divided) and (to_the_end or len(step.tasks) <= 1):
            step = step.run_here()
    except (Busy, FileNotFoundError) as error:
        return Interrupted(error)
    return step


def _collect(task: Callable[[], Iterable[object]]) -> object:
    """A task's items as a list, which unlike a generator can be pickled, or else `Interrupted`."""
    return _advance(lambda: list(task()))
