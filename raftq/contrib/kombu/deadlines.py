"""Bounds how long a call of kombu or Celery waits for the cluster, through a context variable.

kombu retries connection errors, in several places without a limit. A call that has run out of time
therefore ends with `Unavailable`, which kombu does not retry.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from amqp.exceptions import RecoverableConnectionError
from kombu.exceptions import OperationalError

from raftq.base.env.clock import monotonic_seconds


class Unavailable(OperationalError):
    """The cluster did not respond in time. A message that was being sent may have been stored."""

    cluster = ""
    """Its URL, without a login."""


class Interrupted(RecoverableConnectionError, Unavailable):
    """The call has time left, so kombu retries this error, with a new connection."""


@dataclass
class _Deadline:
    """The time at which a block of calls gives up, and the limit on each of its requests."""

    until: float
    request_seconds: float


_current: ContextVar[_Deadline | None] = ContextVar("raftq.kombu.deadline", default=None)


@contextmanager
def limit(*, total: float = math.inf, per_request: float = math.inf) -> Iterator[None]:
    """Limit the seconds that this thread or greenlet waits for the cluster in the block."""
    deadline = _Deadline(monotonic_seconds() + total, per_request)
    if outer := _current.get():
        deadline.until = min(deadline.until, outer.until)
        deadline.request_seconds = min(per_request, outer.request_seconds)
    token = _current.set(deadline)
    try:
        yield
    finally:
        _current.reset(token)


def seconds_left() -> float:
    """How long the next request may take."""
    if deadline := _current.get():
        return min(deadline.until - monotonic_seconds(), deadline.request_seconds)
    return math.inf


def expire() -> None:
    """Make the block's remaining requests, such as its cleanup, fail at once."""
    if deadline := _current.get():
        deadline.until = -math.inf
