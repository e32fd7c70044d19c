"""Keeps an error's outcome true of a call that has already had a part of its effect."""

import asyncio
from collections.abc import Awaitable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar, cast

from raftq.base.outcomes import combined, own_copy
from raftq.errors import RaftqError

Result = TypeVar("Result")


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
            raise combined(errors)


def errors_in(results: Sequence[object]) -> list[RaftqError]:
    """Return the errors among the results of a call's parts. Any other exception among them is raised."""
    errors: list[RaftqError] = []
    for result in results:
        if isinstance(result, RaftqError):
            errors.append(result)
        elif isinstance(result, BaseException):
            raise result
    return errors
