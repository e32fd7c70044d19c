"""Keeps the error of a call with several parts true of the whole call.

It combines the errors of the parts into one, and corrects an error's outcome if the call has already had a part of
its effect. An error that several callers share is copied for each.
"""

import asyncio
from collections.abc import Awaitable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from typing import TypeVar, cast

from raftq.errors import RaftqError

Error = TypeVar("Error", bound=Exception)

Result = TypeVar("Result")


def own_copy(error: Error) -> Error:
    """Copy an error that several calls have. Callers change errors, and each needs its own traceback."""
    if not isinstance(error, RaftqError):
        return error  # It may be impossible to copy.
    copied = copy(error)
    copied.__cause__ = error.__cause__
    return copied


def combined_error(errors: Sequence[RaftqError]) -> RaftqError:
    """Return a copy of the first error that speaks for all of them. Its `failed` joins theirs.

    Its outcome is unknown if that of any part is. Otherwise a caller who repeats the failed parts after
    "not_applied" would apply one twice.
    """
    whole = own_copy(errors[0])
    whole.failed = tuple(item for error in errors for item in error.failed)
    whole.retry_after = max(error.retry_after for error in errors)
    if any(error.outcome == "unknown" for error in errors):
        whole.outcome = "unknown"
    return whole


@contextmanager
def after_effect(*, has_effect: bool = True) -> Iterator[None]:
    """Give the block's errors an unknown outcome, because "not_applied" would deny the earlier steps."""
    try:
        yield
    except RaftqError as error:
        if not has_effect or error.outcome == "unknown":
            raise
        partly = own_copy(error)
        partly.outcome = "unknown"
        raise partly from error


async def apply_all(changes: Iterable[Awaitable[Result]]) -> list[Result]:
    """Run the parts of one change concurrently, each to its end. Raises: as `check_all_applied`."""
    results = await asyncio.gather(*changes, return_exceptions=True)
    check_all_applied(results)
    return cast("list[Result]", results)


def check_all_applied(results: Sequence[object]) -> None:
    """Raise one error if any result is one. It says "not_applied" only if that is true of every part."""
    if errors := errors_in(results):
        with after_effect(has_effect=len(errors) < len(results)):
            raise combined_error(errors)


def errors_in(results: Sequence[object]) -> list[RaftqError]:
    """Return the errors among the results of a call's parts. Any other exception among them is raised."""
    errors: list[RaftqError] = []
    for result in results:
        if isinstance(result, RaftqError):
            errors.append(result)
        elif isinstance(result, BaseException):
            raise result
    return errors
