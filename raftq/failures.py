"""Estimates the failures of a dead letter, which stores only its deliveries and the outcomes of the last ones."""

from collections.abc import Sequence


def failures_before_death(delivery_count: int, outcomes: Sequence[str]) -> int:
    """Deliveries that have left the history count as failures."""
    failures = max(delivery_count - len(outcomes), 0)
    previous = ""
    for outcome in outcomes:
        if previous == "rejected":  # It was redriven, which gave it all its attempts again.
            failures = 0
        failures += outcome != "released"
        previous = outcome
    return failures
