"""Counts how often a dead letter has failed, and declares the error texts that mark some kinds of failure.

A dead letter stores only its number of deliveries and the outcomes of the last ones, so the count is an estimate.
"""

from collections.abc import Sequence
from typing import Final, Protocol

from raftq.limits import MAX_REASON_BYTES

UNKNOWN_TASK: Final = "UnknownTask: "
"""Begins the error of a job that waits for a worker that knows its task. Waiting uses up no attempt."""
OVERDUE: Final = "handled for more than "
"""Is in the error of an attempt that has reached its `max_handling_time`."""
HANDLER_DIED: Final = "the handler's process "
"""Begins the error of an attempt whose process ended while its worker lived on."""
WORKER_DIED: Final = "its worker died during its last attempt"
"""The error with which the next worker rejects a job, without running it, when crashes have used up its attempts."""
_GIVEN_UP: Final = ": given up, and its on_failure is enqueued"
"""Ends the error of a job that only waits for its expiry. A run now would follow its own `on_failure`."""


def as_given_up(error: str) -> str:
    """Mark a job's last error. It is cut first, because a nack would cut off the mark."""
    kept = error.encode(errors="backslashreplace")[: MAX_REASON_BYTES - len(_GIVEN_UP)]
    return kept.decode(errors="ignore") + _GIVEN_UP


def without_given_up(error: str) -> str:
    """Return an error as its task has raised it, because programs compare that text."""
    return error.removesuffix(_GIVEN_UP)


def is_given_up(state: str, error: str) -> bool:
    """Whether a message with this state and last error only waits for its expiry."""
    return state == "delayed" and error.endswith(_GIVEN_UP)


class EndedDelivery(Protocol):
    """An attempt, as a node or a client has it."""

    @property
    def outcome(self) -> str: ...

    @property
    def error(self) -> str: ...


def is_failure(attempt: EndedDelivery) -> bool:
    """Whether an attempt counts as a failure.

    A worker gives an error with each failure, and none when it requeues a message that it has only prefetched.
    """
    is_returned = attempt.outcome == "nacked" and not attempt.error
    return not is_returned and attempt.outcome != "released"


def failures_before_death(delivery_count: int, attempts: Sequence[EndedDelivery]) -> int:
    """Count a dead letter's failures since its last redrive. Deliveries too old for `attempts` count too."""
    failures = max(delivery_count - len(attempts), 0)
    previous = ""
    for attempt in attempts:
        if previous == "rejected":  # It was redriven, which gave it all its attempts again.
            failures = 0
        failures += is_failure(attempt)
        previous = attempt.outcome
    return failures
