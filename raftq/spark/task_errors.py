"""Brings the errors of tasks to the driver with their type. Spark wraps a raised one, and keeps only its text."""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from raftq.errors import Busy, RaftqError

Result = TypeVar("Result")


@contextmanager
def task_errors() -> Iterator[None]:
    """Raise Busy when a log became unavailable during a read, here or in a Spark task."""
    try:
        yield
    except FileNotFoundError as error:
        raise Busy(
            f"{error.filename} is not there. If its node compacted it, try again; if executors do "
            "not share this path, use --url"
        ) from error
    except Exception as error:
        if found := re.search(r"raftq\.errors\.Busy: (.*)", str(error)):
            raise Busy(found[1]) from None
        raise


def outcome_of(work: Callable[[], Result]) -> Result | RaftqError:
    """Call the function in a task, and return its error as a value, for `results_of` to raise."""
    try:
        with task_errors():
            return work()
    except RaftqError as error:
        return error


def results_of(outcomes: Iterable[Result | RaftqError]) -> list[Result]:
    results = []
    for outcome in outcomes:
        if isinstance(outcome, RaftqError):
            raise outcome
        results.append(outcome)
    return results
