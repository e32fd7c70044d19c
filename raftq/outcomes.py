"""Combines the errors of a call's parts into one error that is true of the whole call."""

from collections.abc import Sequence
from copy import copy

from raftq.errors import RaftqError


def combined(errors: Sequence[RaftqError]) -> RaftqError:
    """Return a copy of the first error that speaks for all of them. Its `failed` joins theirs.

    Its outcome is unknown if that of any part is. Otherwise a caller who repeats the failed parts after
    "not_applied" would apply one twice.
    """
    first = errors[0]
    whole = copy(first)
    whole.__cause__ = first.__cause__
    whole.failed = tuple(item for error in errors for item in error.failed)
    whole.retry_after = max(error.retry_after for error in errors)
    if any(error.outcome == "unknown" for error in errors):
        whole.outcome = "unknown"
    return whole
