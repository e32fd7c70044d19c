"""Keeps an error's outcome true of a call whose earlier steps have already had an effect."""

from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy

from raftq.errors import RaftqError


@contextmanager
def after_effect(*, has_effect: bool = True) -> Iterator[None]:
    """Give the block's errors an unknown outcome, because "not_applied" would deny the earlier steps."""
    try:
        yield
    except RaftqError as error:
        if not has_effect or error.outcome == "unknown":
            raise
        partly = copy(error)  # Other calls may have the same error.
        partly.outcome = "unknown"
        raise partly from error
