"""Chooses the rates that a search for the highest one tries. It does no I/O.

The rate doubles until it fails, or halves until it holds, and then the gap between the two is halved.
"""

import math
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

FIRST_RATE: Final = 1_000
LOWEST_RATE: Final = 10
"""Below it, a trial has too few messages for a p99."""
PRECISION: Final = 0.1
"""The search ends when a rate has failed that is at most this part above one that held."""
USUAL_TRIALS: Final = 10
TRIAL_SECONDS_MIN: Final = 1.0
"""The shortest warm-up of a trial, and its shortest measurement."""

Verdict = Literal["held", "too slow", "fell behind"]


class Attempt(NamedTuple):
    """How a rate, in messages per second, has fared."""

    rate: int
    verdict: Verdict


def next_rate(attempts: Sequence[Attempt], first: int) -> int | None:
    """Return the rate to try next, or None if the search is over."""
    if not attempts:
        return first
    last = attempts[-1]
    is_first_try = all(attempt.rate != last.rate for attempt in attempts[:-1])
    if last.verdict == "too slow" and is_first_try:
        return last.rate  # One pause can spoil the p99 of a short trial.
    held, failed = highest_held(attempts), lowest_failed(attempts)
    if failed is None:
        return 2 * last.rate
    if held is None:
        return max(failed // 2, LOWEST_RATE) if failed > LOWEST_RATE else None
    if failed <= max(held * (1 + PRECISION), held + 1):
        return None
    return round(math.sqrt(held * failed))


def highest_held(attempts: Sequence[Attempt]) -> int | None:
    return max((attempt.rate for attempt in attempts if attempt.verdict == "held"), default=None)


def lowest_failed(attempts: Sequence[Attempt]) -> int | None:
    """Return the lowest rate that was tried above the highest that held."""
    held = highest_held(attempts) or 0
    return min((attempt.rate for attempt in attempts if attempt.rate > held), default=None)
