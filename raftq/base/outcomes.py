"""Combines the errors of a call's parts into one that is true of the whole call, and copies shared errors."""

from collections.abc import Sequence
from copy import copy
from typing import TypeVar

from raftq.errors import RaftqError

Error = TypeVar("Error", bound=Exception)


def own_copy(error: Error) -> Error:
    """Copy an error that several calls have. Callers change errors, and each needs its own traceback."""
    if not isinstance(error, RaftqError):
        return error  # It may be impossible to copy.
    copied = copy(error)
    copied.__cause__ = error.__cause__
    return copied


def combined(errors: Sequence[RaftqError]) -> RaftqError:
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
