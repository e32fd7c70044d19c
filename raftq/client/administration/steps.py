"""Keeps the outcome of an administrative call true when the call takes several requests."""

from collections.abc import Iterator
from contextlib import contextmanager

from raftq.errors import RaftqError
from raftq.outcomes import combined


@contextmanager
def later_step(*, has_effect: bool = True) -> Iterator[None]:
    """Give the block's error an unknown outcome if an earlier request of the call `has_effect`, or may have."""
    try:
        yield
    except RaftqError as error:
        if not has_effect:
            raise
        raise combined([error, RaftqError(outcome="unknown")]) from error
