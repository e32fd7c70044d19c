"""Lets a job that runs in steps, as a generator, wait for the disk without blocking the node."""

from collections.abc import Callable, Iterator

Done = Callable[[OSError | None], None]
"""Is called once when a disk operation ends, with its error or None."""


def wait_for(begin: Callable[[Done], None]) -> Iterator[int]:
    """Start a disk operation, and yield 0 until it has ended. Raises: OSError."""
    outcomes: list[OSError | None] = []
    begin(outcomes.append)
    while not outcomes:
        yield 0
    if (error := outcomes[0]) is not None:
        raise error
