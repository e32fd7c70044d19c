"""The names that the simulator's workloads and checkers of subscription filters share.

`raftq.past.accounting.filters` is the matcher with which they judge the state machine's.
"""

from collections.abc import Mapping
from typing import Final

FILTERED_PREFIX: Final = "matching-"
"""A subscription whose name begins with this must never exist without a filter."""
LASTING: Final = (f"{FILTERED_PREFIX}billing", f"{FILTERED_PREFIX}shipping")
"""No workload deletes these subscriptions, so every later copy must have them."""
WANTED_BY_ALL: Final = {"type": "all", "region": "all"}
"""These headers match every filter that a workload draws."""
FAILED_IN: Final = "failed-in"
"""In this header of a redriven dead letter, the workload notes the only subscription that may get it."""


def is_foreign(subscription: str, headers: Mapping[str, object]) -> bool:
    """Whether the message is a dead letter that was redriven for another subscription."""
    return headers.get(FAILED_IN, subscription) != subscription
