"""Spaces the creation of queues while another queue has steady traffic.

A new queue costs three log entries on three nodes. Back to back, those keep the event loops and the
disks busy, and each step of a send waits behind them.
"""

from collections.abc import Callable
from typing import Final

SPACING_US: Final = 20_000

BURST: Final = 64
"""After a pause, this many do not wait, such as the queues of a service that is starting."""

WAIT_US_MAX: Final = 500_000
"""With more concurrent requests the rate rises instead, so that none times out."""


class CreatePacer:
    """Assigns start times to creations, on the metadata leader. `has_steady_traffic` gets the monotonic time."""

    def __init__(self, has_steady_traffic: Callable[[int], bool]) -> None:
        self._has_steady_traffic = has_steady_traffic
        self._next_starts: dict[int, int] = {}
        """Each creating user's next start time. They share the rate, and a newcomer does not wait."""

    def reserve(self, user: int, now: int) -> int:
        """Take the user's next start time, and return the microseconds until it."""
        earliest = now - (BURST - 1) * SPACING_US
        latest = now + WAIT_US_MAX if self._has_steady_traffic(now) else now
        self._next_starts = {each: at for each, at in self._next_starts.items() if at > earliest}
        start = min(self._next_starts.pop(user, earliest), latest)
        self._next_starts[user] = start + (1 + len(self._next_starts)) * SPACING_US
        return max(start - now, 0)
