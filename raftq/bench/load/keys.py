"""Chooses the keys of a load's messages, by number, and says how often the most frequent one comes up."""

import math
import random
from typing import Final

KEY_CHOICES: Final = ("round-robin", "random", "zipf")

_EXACT_TERMS: Final = 1_000
"""Of a harmonic number. An integral gives the others."""


def choose_key(choice: str, keys: int, turn: int) -> int:
    """Return a number below `keys`. `turn` rises by one with each message of a producer."""
    if choice == "random":
        return random.randrange(keys)
    if choice == "zipf":
        return _zipf_rank(keys) - 1
    return turn % keys


def hottest_share(choice: str, keys: int) -> float:
    """Return the part of the messages that have the most frequent key."""
    if choice != "zipf":
        return 1 / keys
    exact = min(keys, _EXACT_TERMS)
    head = sum(1 / rank for rank in range(1, exact + 1))
    tail = math.log((keys + 0.5) / (exact + 0.5))
    return 1 / (head + tail)


def _zipf_rank(keys: int) -> int:
    """Draw a rank from 1 to `keys`, with a weight of 1 / rank. Rejection sampling needs no table of the keys."""
    while True:
        rank = int(math.pow(keys + 1, random.random()))  # It has a weight of log(1 + 1 / rank).
        acceptance = math.log(2) / (rank * math.log1p(1 / rank))
        if rank <= keys and random.random() < acceptance:
            return rank
