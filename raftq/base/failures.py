"""Counts how often a dead letter has failed, and declares the error text of an overdue attempt.

A dead letter stores only its number of deliveries and the outcomes of the last ones, so the count is an estimate.
"""

from collections.abc import Sequence
from typing import Final, Protocol

OVERDUE: Final = "handled for more than "
"""Is in the error of an attempt that has reached its `max_handling_time`."""


class EndedDelivery(Protocol):
    """An attempt, as a node or a client has it."""

    @property
    def outcome(self) -> str: ...

    @property
    def error(self) -> str: ...


def is_failure(attempt: EndedDelivery) -> bool:
    """Whether an attempt counts as a failure.

    A consumer gives an error with each failure, and none when it requeues a message that it has only prefetched.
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
