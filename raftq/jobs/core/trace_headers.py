"""Lets an error tracker pass the sender's trace to the worker, in the headers of a job."""

from collections.abc import Callable
from typing import Final

sources: Final[list[Callable[[], dict[str, str]]]] = []
"""Each is called where the application enqueues a job."""


def trace_headers() -> dict[str, str] | None:
    """Return the headers for a call that the current thread or task makes."""
    headers: dict[str, str] = {}
    for source in sources:
        headers |= source()
    return headers or None
