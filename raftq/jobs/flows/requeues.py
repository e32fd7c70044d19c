"""Decides how long a flow stays in its queue when a worker leaves it to other workers.

Rules:

1. A flow passes several workers in quick succession, or each wrong one would cost a whole pause.
2. A worker spreads out the returns of the flows that it leaves. Requeued messages are delivered first, so
   thousands of flows whose workers are absent would otherwise keep every new flow from starting.
3. A flow's first few deliveries wait only briefly for that. Its own workers are probably there, and the
   spreading would limit how many flows per second they get.
"""

import math
from typing import Final

from raftq.base.backoff import Backoff
from raftq.base.env import ambient

_PAUSE_SECONDS: Final = Backoff(first=0.1, limit=120.0)
_DELIVERIES_PER_ROUND: Final = 8
_RETURNS_PER_SECOND: Final = 50
_SPREAD_SECONDS_MAX: Final = Backoff(first=0.5, limit=math.inf, factor=8)


class LeaveToOthers(Exception):
    """This worker cannot go on with the flow. The text becomes the flow's last error."""

    def __init__(self, problem: str, blocked_seconds: float | None = None) -> None:
        super().__init__(problem)
        self.blocked_seconds = blocked_seconds
        """For how long no worker could send the flow's calls, if its journal tells."""


class RequeueDelays:
    """The delays of the flows that one worker leaves to others."""

    def __init__(self) -> None:
        self._booked_until = -math.inf

    def next(self, deliveries: int, blocked_seconds: float | None) -> float:
        """Return the seconds of delay for a flow with this many deliveries."""
        now = ambient.monotonic_seconds()
        spread = max(self._booked_until - now, 0.0)
        spread_max = _SPREAD_SECONDS_MAX.pause(deliveries - 1)
        if spread <= spread_max:
            self._booked_until = now + spread + 1 / _RETURNS_PER_SECOND
        return max(_pause(deliveries, blocked_seconds), min(spread, spread_max))


def _pause(deliveries: int, blocked_seconds: float | None) -> float:
    """Return a flow's own pause, which backs off after each round of deliveries (rule 1)."""
    rounds, turn = divmod(deliveries, _DELIVERIES_PER_ROUND)
    if turn:
        return _PAUSE_SECONDS.first
    if blocked_seconds is None:
        seconds = _PAUSE_SECONDS.pause(2 * rounds)
    else:
        seconds = _PAUSE_SECONDS.after(blocked_seconds / 4)
    # In step with the workers' long polls, the flow would always reach the same ones.
    return seconds * ambient.uniform(0.5, 1.0)
